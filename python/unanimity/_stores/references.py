"""References to the results of steps, in values that the engine does not see."""

from __future__ import annotations

from enum import Enum
from typing import Any


class Resolved(dict[str, Any]):
    """An operation that has results in place of its references, so that all of it is data."""


def _referred_step(value: object) -> str | None:
    """The id in `{"$result": id}`, by the rule of the engine's `referred_step`."""
    if not (isinstance(value, dict) and value.keys() <= {"$result", "path"}):
        return None
    id = value.get("$result")
    id = id.value if isinstance(id, Enum) else id
    return id if isinstance(id, str) else None


def has_reference(value: object) -> bool:
    """Whether a value contains a reference."""
    if isinstance(value, dict):
        return _referred_step(value) is not None or any(map(has_reference, value.values()))
    return isinstance(value, (list, tuple)) and any(map(has_reference, value))


def with_references_to(step: str, value: Any, written: Any) -> Any:
    """Put back the references to a step that became None. Returns `value` itself if it has none.

    `written` is the value before it was resolved, and before a subclass may have changed it.
    """
    if value is None and _referred_step(written) == step:
        return written
    if isinstance(value, dict) and isinstance(written, dict):
        new = {name: with_references_to(step, it, written.get(name)) for name, it in value.items()}
        return value if all(new[name] is it for name, it in value.items()) else new
    if isinstance(value, (list, tuple)) and isinstance(written, (list, tuple)):
        pairs = zip(value, written, strict=False)
        items = [with_references_to(step, *it) for it in pairs] + list(value[len(written) :])
        is_same = all(new is old for new, old in zip(items, value, strict=True))
        return value if is_same else getattr(value, "_make", type(value))(items)
    return value
