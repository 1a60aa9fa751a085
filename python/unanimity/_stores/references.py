"""References to the results of steps, in values that the engine does not see."""

from __future__ import annotations

import json
from enum import Enum
from typing import Any

from .._engine import values_from_json, values_to_json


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
    # In the encoded form, the contents of every type are dicts and lists.
    encoded, original = (json.loads(values_to_json(it, "the operation")) for it in (value, written))
    restored = _restored(step, encoded, original)
    return value if restored == encoded else values_from_json(json.dumps(restored))


def _restored(step: str, value: Any, written: Any) -> Any:
    if value is None and isinstance(written, dict):
        return written if _referred_step(values_from_json(json.dumps(written))) == step else None
    if isinstance(value, dict) and isinstance(written, dict):
        return {name: _restored(step, it, written.get(name)) for name, it in value.items()}
    if isinstance(value, list) and isinstance(written, list):
        pairs = zip(value, written, strict=False)
        return [_restored(step, *it) for it in pairs] + value[len(written) :]
    return value
