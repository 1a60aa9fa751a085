"""Records the attributes of an aggregate for a snapshot, or to compare them.

Invariant: restoring a snapshot yields the same state as applying the events. If that cannot be
guaranteed, the state is not recorded, or the snapshot is not used.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from .._exceptions import InvalidRequest
from .compare import is_same
from .kinds.objects import fields_of
from .limits import check_limits, parts_of
from .problems import Problem
from .recording import WORKFLOWS, exact, recording
from .tags import SCALARS, Tagged
from .type_hints.hints import ANY


def record_attributes(attributes: dict[str, Any], what: str) -> Any:
    """Return the record of an object's attributes, or raise `InvalidRequest`."""
    with recording(what, "self"):
        check_limits(attributes)
        _check_unshared(attributes)
    return exact(WORKFLOWS.record(attributes, ANY, what, "attributes"))


def read_attributes(record: Any) -> dict[str, Any] | None:
    """Rebuild attributes. Returns None if an earlier release may have dropped their types."""
    if not isinstance(record, Tagged) and any(map(_may_have_lost_its_class, record.values())):
        return None
    attributes: dict[str, Any] = WORKFLOWS.read(record, ANY, "attributes")
    return attributes


def differing_attributes(saved: dict[str, Any], load: Callable[[], dict[str, Any]]) -> list[str]:
    """Return the names that `load` gives other values.

    Skips what is not state: a value that cannot be recorded, such as an injected collaborator.
    """
    first = _records(load())
    own = _records({name: it for name, it in saved.items() if name in first})
    return [it for it in own if not is_same(own[it], first[it])]


def _records(attributes: dict[str, Any]) -> dict[str, Any]:
    records = {}
    for name, value in attributes.items():
        with suppress(InvalidRequest):
            records[name] = WORKFLOWS.record(value, ANY, "an attribute", name)
    return records


def _may_have_lost_its_class(value: Any) -> bool:
    if isinstance(value, (list, set, frozenset)):
        return any(map(_may_have_lost_its_class, value))
    return isinstance(value, (dict, tuple))


def _check_unshared(attributes: Mapping[str, Any]) -> None:
    """Raise `Problem` if a mutable object is referenced twice. Check the limits first."""
    seen: dict[int, Any] = {}
    for name, root in attributes.items():
        pending = [root]
        while pending:
            value = pending.pop()
            if type(value) in SCALARS:
                continue
            parts = parts_of(value)
            if _is_mutable(value, parts is not None):
                if id(value) in seen:
                    raise Problem(
                        f"contains a {type(value).__name__} that is also referenced elsewhere in "
                        "the value; keep one reference, and replace the others with a key or an "
                        "index"
                    ).inside(f".{name}")
                seen[id(value)] = value
            pending += parts.values() if isinstance(parts, Mapping) else parts or ()


def _is_mutable(value: Any, has_parts: bool) -> bool:
    kind = type(value)
    if isinstance(value, (tuple, frozenset)):
        return False
    if fields_of(kind) is None:
        return has_parts or kind.__hash__ is None
    return not (
        getattr(getattr(kind, "__dataclass_params__", None), "frozen", False)
        or getattr(kind, "model_config", {}).get("frozen", False)
        or getattr(kind.__setattr__, "__name__", "") == "_frozen_setattrs"
    )
