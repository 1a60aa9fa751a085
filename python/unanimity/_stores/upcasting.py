"""Converts the data of old events as they are read. The stored events are never modified.

An event's schema version is in its metadata, and defaults to 1. Invariant: a reader gets either the
data in the latest version, or an exception from one of the registered functions.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, TypeVar

from .._base.arguments import check_synchronous
from .._exceptions import ConfigError
from .._types import Event
from .._values.tags import untagged
from . import is_async

SCHEMA_VERSION = "schema_version"
"""The key of the schema version in an event's metadata."""

AGGREGATE_CLASS = "unanimity.aggregate"
"""The metadata key for the class that has created a stream. `upcasted` removes it."""
_TAGGED_DATA = "_tagged_data"

_Upcaster = TypeVar("_Upcaster", bound=Callable[[dict[str, Any]], dict[str, Any]])

# The upcasters of each event type, in order: the first converts version 1, the next version 2.
_upcasters: dict[str, list[Callable[[dict[str, Any]], dict[str, Any]]]] = {}


def upcast(event_type: str, version: int) -> Callable[[_Upcaster], _Upcaster]:
    """Decorate a function that converts stored events from an old data format to the next one.

    The function is called whenever an event of the type `event_type` with the schema version
    `version` is read. It receives the event's `data`, and returns the data for `version + 1`. An
    event without "schema_version" in its metadata has version 1. All readers then see the latest
    version: `read_stream`, `subscribe_events`, the `apply_event` method of stores, and
    `Aggregates`.

    When you append a new event, put its schema version in its metadata, as in
    `metadata={"schema_version": 2}`. `Aggregates` does that automatically. Register the same
    functions in every process that reads events, before its service starts.

    Examples:
        >>> from unanimity.aggregates import upcast
        >>> @upcast("joined", 1)
        ... def split_name(data):
        ...     first, last = data["name"].split()
        ...     return {"first": first, "last": last}
        >>> class Members:
        ...     def apply_event(self, event):
        ...         print(event.data)
        >>> service = CoordinationService({"members": Members()}, journal="memory:")
        >>> async with service.transaction(coordination_id="join-1",
        ...                                coordination_type=CoordinationType.EVENT_SOURCING) as tx:
        ...     tx.add("members", "joined", stream="ada", data={"name": "Ada Lovelace"})
        ...     tx.add("members", "joined", stream="bob", metadata={"schema_version": 2},
        ...            data={"first": "Bob", "last": "Kahn"})
        'join-1:0'
        'join-1:1'
        {'first': 'Ada', 'last': 'Lovelace'}
        {'first': 'Bob', 'last': 'Kahn'}
    """

    known = _upcasters.setdefault(event_type, [])
    if not 1 <= version <= len(known) + 1:
        raise ConfigError(
            f"upcasters must be registered in order: the next version of {event_type!r} is "
            f"{len(known) + 1}, got {version!r}"
        )

    def register(function: _Upcaster) -> _Upcaster:
        check_synchronous(function, "an upcaster")
        # A module that is reloaded registers its functions again.
        known[version - 1 : version] = [function]
        return function

    return register


def latest_version(event_type: str) -> int:
    """Return the schema version for new events of this type."""
    return len(_upcasters.get(event_type, ())) + 1


def upcasted(event: Event) -> Event:
    """Return the event with its data in the latest version, and without type tags."""
    event = _latest(event)
    data = untagged(event.data)
    if data is event.data and AGGREGATE_CLASS not in event.metadata:
        return event
    plain = replace(event, data=data, metadata=dict(event.metadata))
    plain.metadata.pop(AGGREGATE_CLASS, None)
    if data is not event.data:
        vars(plain)[_TAGGED_DATA] = event.data
    return plain


def tagged_data(event: Event) -> dict[str, Any]:
    """Return an event's data with the type tags that an aggregate needs to rebuild objects."""
    data: dict[str, Any] = vars(event).get(_TAGGED_DATA, event.data)
    return data


def _latest(event: Event) -> Event:
    functions = _upcasters.get(event.event_type)
    if not functions:
        return event
    version = event.metadata.get(SCHEMA_VERSION, 1)
    data = event.data
    for function in functions[version - 1 :]:
        data = function(data)
    metadata = {**event.metadata, SCHEMA_VERSION: max(version, len(functions) + 1)}
    return replace(event, data=data, metadata=metadata)


def with_latest_events(apply: Callable[..., Any] | None) -> Callable[..., Any] | None:
    """Wrap an `apply_event` method so that it receives the latest version of each event."""
    if apply is None:
        return None
    method = apply
    if is_async(method):

        async def apply_async(event: Event) -> Any:
            return await method(upcasted(event))

        return apply_async

    def apply_plain(event: Event) -> Any:
        return method(upcasted(event))

    return apply_plain
