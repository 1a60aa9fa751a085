"""Recognizes references to the results of steps, in values that the engine has not seen."""

from __future__ import annotations

from enum import Enum


def has_reference(value: object) -> bool:
    """Whether a value contains `{"$result": id}`, by the rule of the engine's `referred_step`."""
    if isinstance(value, dict):
        id = value.get("$result")
        is_id = isinstance(id.value if isinstance(id, Enum) else id, str)
        is_reference = is_id and value.keys() <= {"$result", "path"}
        return is_reference or any(map(has_reference, value.values()))
    return isinstance(value, (list, tuple)) and any(map(has_reference, value))
