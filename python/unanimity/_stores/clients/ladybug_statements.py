"""Rejects the statements that Ladybug cannot roll back, and the parameters that it would alter."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ..vectors import plain_json

_TEXT_OR_COMMENT = re.compile(
    r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|`[^`]*`|/\*.*?\*/|//[^\r\n]*""", re.DOTALL
)
_TRANSACTIONAL = re.compile(
    r"(MATCH|OPTIONAL|MERGE|UNWIND|WITH|RETURN|ALTER|COMMENT|(CREATE|DROP)(?!\s+GRAPH\b)"
    r"|CALL\b.*\bRETURN)\b",
    re.IGNORECASE | re.DOTALL,
)


def checked_parameters(statement: object, parameters: object) -> dict[str, Any]:
    """Validate a statement, and return its parameters as JSON values. Raises ValueError."""
    if not isinstance(statement, str) or not statement.strip():
        raise ValueError("statement must be a non-empty Cypher string")
    code = _TEXT_OR_COMMENT.sub(" ", plain_json(statement)).strip().rstrip(";")
    if ";" in code:
        raise ValueError("it contains several statements; pass each one separately")
    if not _TRANSACTIONAL.match(code):
        raise ValueError(
            "only queries and schema changes can be rolled back; run commands such as COPY, "
            "COMMIT and CHECKPOINT on your own connection to the store's `database`"
        )
    if parameters is not None and not isinstance(parameters, Mapping):
        raise ValueError(f"parameters must be a dict, got {type(parameters).__name__}")
    values: dict[str, Any] = plain_json(dict(parameters or {}))
    for name in re.findall(r"\$(\w+)", code):
        # Ladybug treats it as NULL if the statement has no parameters at all.
        if name not in values:
            raise ValueError(f"${name} has no value; add it to parameters")
    for name, value in values.items():
        _check_column(name, [value])
    return values


def _check_column(name: str, values: list[Any]) -> None:
    """Check values that Ladybug casts to one type: it would turn ["01", 2] into [1, 2]."""
    values = [value for value in values if value is not None]
    kinds = set(map(type, values))
    if any(type(value) is int and not -(2**63) <= value < 2**63 for value in values):
        raise ValueError(f"${name} has an integer that exceeds 64 bits; pass it as a string")
    if kinds == {int, float} and all(float(value) == value for value in values):
        return
    if len(kinds) > 1:
        found = " and ".join(sorted(kind.__name__ for kind in kinds))
        raise ValueError(f"a list in ${name} mixes {found}; convert its items to one type")
    if kinds == {list}:
        _check_column(name, [item for value in values for item in value])
    elif kinds == {dict}:
        if len(set(map(tuple, values))) > 1:
            raise ValueError(f"the dicts in ${name} must have the same keys, in the same order")
        for key in values[0]:
            _check_column(name, [value[key] for value in values])
