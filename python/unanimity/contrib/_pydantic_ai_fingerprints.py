"""Identifies the operations of an agent by their contents, so that a rerun can recognize them.

Invariants: a fingerprint leaves out whatever differs between two executions of an unchanged agent;
contents that cannot be compared match no others.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import lru_cache
from hashlib import sha256
from operator import is_
from typing import Any

from pydantic import BaseModel
from pydantic_ai import RunContext
from pydantic_ai.durable_exec import ModelRequestParams
from pydantic_ai.models import Model
from pydantic_core import to_jsonable_python

from .._base.ids import mint
from .._workflows.replay.inline_step_fingerprints import digest_of, scalars_in
from ._pydantic_ai_deps import fields_of

# The fields of the framework's own classes that hold times, generated ids and usage.
_VOLATILE = frozenset(
    (
        *("timestamp", "request_timestamp", "duration", "usage", "origin", "history_digest"),
        *("run_id", "conversation_id", "tool_call_id", "tool_call_ids", "record_id", "enqueue_id"),
        *("create_token", "provider_details", "provider_response_id", "metadata"),
    )
)
_PARTS: dict[int, tuple[weakref.ref[Any], tuple[object, ...], str]] = {}
"""The field values and the digest of each live message part, by its `id`."""


def fingerprint_of_operation(params: Any, ctx: RunContext[Any] | None) -> str | None:
    """Return the fingerprint of an operation, or None if only its position identifies it."""
    if isinstance(params, ModelRequestParams):
        return _of_request(params)
    if hasattr(params, "tool_args"):
        contents = [params.name, _contents(params.tool_args)]
    else:
        given = [it for it in vars(params).items() if not isinstance(it[1], RunContext)]
        contents = [(name, _contents(it)) for name, it in given if name not in _VOLATILE]
    schema = getattr(getattr(getattr(params, "tool", None), "call_func", None), "__self__", None)
    if ctx is not None and getattr(schema, "takes_ctx", True):
        # A tool often learns from the deps for whom it is called.
        contents += scalars_in(fields_of(ctx.deps))
    return digest_of(contents) if contents else None


def _of_request(params: ModelRequestParams) -> str:
    instructions = [it.content for it in params.model_request_parameters.instruction_parts or ()]
    model = params.model_id, params.run_context.model.model_name
    parts = "".join([_of_part(part) for message in params.messages for part in message.parts])
    return digest_of((model, _contents(instructions), parts))


def _of_part(part: object) -> str:
    """Hash a part once, because each request repeats the conversation."""
    key, values = id(part), tuple(vars(part).values())
    known = _PARTS.get(key)
    # A history processor may have assigned a field.
    if known is None or len(known[1]) != len(values) or not all(map(is_, known[1], values)):
        reference = weakref.ref(part, lambda _, pop=_PARTS.pop: pop(key, None))  # type: ignore[misc]
        known = _PARTS[key] = reference, values, digest_of(_contents(part))
    return known[2]


def _contents(value: object) -> object:
    try:
        return _described(value)
    except Exception:
        # It contains itself, or its state cannot be read. That must not stop the agent, but the
        # value may differ from that of any other call, so it matches none.
        return "unknown", mint()


def _described(value: Any) -> object:
    """Describe a value in the same way in every process."""
    kind: Any = type(value)
    if value is None or kind in (str, bool, float):
        return value
    if isinstance(value, int):
        # The decimal form has a limit on its length.
        return "int", hex(value)
    if isinstance(value, (bytes, bytearray)):
        return "bytes", sha256(value).hexdigest()
    if isinstance(value, (list, tuple)):
        return [_described(it) for it in value]
    if isinstance(value, (set, frozenset)):
        return sorted(map(_described, value), key=ascii)
    if isinstance(value, BaseModel):
        # A default may be the current time or a new id.
        value = {name: it for name, it in value if name in value.model_fields_set}
    elif isinstance(value, Model):
        return value.model_name
    elif is_dataclass(kind):
        found = ((name, getattr(value, name, None)) for name in _field_names(kind))  # type: ignore[arg-type]
        # A newer release of the framework may add optional fields.
        value = {name: it for name, it in found if it is not None}
    if isinstance(value, Mapping):
        items = [(_described(key), _described(it)) for key, it in value.items()]
        return "map", sorted(items, key=lambda it: ascii(it[0]))
    if isinstance(value, Iterator):
        raise ValueError("reading an iterator would leave nothing for the tool")
    return to_jsonable_python(value, fallback=_state_of)


def _state_of(value: Any) -> str:
    """Identify an object without a JSON form by what `pickle` would store of it."""
    if isinstance(value, type):
        return value.__qualname__
    return digest_of([type(value).__qualname__, _described(value.__reduce_ex__(4)[1:])])


@lru_cache(maxsize=1_000)
def _field_names(kind: Any) -> list[str]:
    """Return the names of the fields that identify a dataclass."""
    is_of_framework = any(it.__module__.startswith("pydantic_ai.") for it in kind.__mro__)
    return [
        it.name
        for it in fields(kind)
        if not (is_of_framework and (it.name in _VOLATILE or it.name.startswith("_")))
    ]
