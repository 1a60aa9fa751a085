"""Validates the value of one key against its type and its limits.

Invariant: error messages never contain a secret or a value from the environment.
"""

from __future__ import annotations

from typing import Any

from .. import _engine
from .keys import Key, Kind
from .nearest import nearest
from .sources import Node, type_name

_MASK = "***"


class InvalidValue(Exception):
    """An invalid value. The arguments are the problem and how to fix it."""


def value_of(key: Key, node: Node, environment: dict[str, str]) -> Any:
    """Return a node's value for a key, with `${NAME}` expanded. Raises InvalidValue."""
    if isinstance(node.value, dict) or (isinstance(node.value, list) and key.kind.type != "array"):
        raise InvalidValue(f"is {node.description}", _valid_values(key.kind))
    if isinstance(node.value, list):
        return [_item(key, item, environment) for item in node.value if item.value is not ...]
    text = node.text
    # For a file, the reader has already expanded the references, because quoting matters there.
    if text is None and isinstance(node.value, str) and "${" in node.value:
        try:
            text = _engine.substitute(node.value, environment)
        except ValueError as error:
            raise InvalidValue(*error.args) from None
    if text is None:
        return _checked(key, node.value, can_show=True)
    is_text = key.kind.type in ("string", "array")
    return _checked(key, text if is_text else _engine.yaml_scalar(text.strip()), can_show=False)


def _item(key: Key, node: Node, environment: dict[str, str]) -> Any:
    if isinstance(node.value, (dict, list)):
        raise InvalidValue(f"contains {node.description}", _valid_values(key.kind))
    # Give the key a default, so that the item cannot be null.
    return value_of(key._replace(kind=Kind("string"), initial=""), node, environment)


def _checked(key: Key, value: Any, *, can_show: bool) -> Any:
    kind = key.kind
    # Accept any case, such as `RAFT`.
    if isinstance(value, str) and value.strip().lower() in kind.words:
        return value.strip().lower()
    if _is_valid(kind, value) or (value is None and (kind.takes_null or key.default is None)):
        return value
    hint = _valid_values(kind)
    if kind.type == "string" and not kind.words and isinstance(value, (int, float)):
        hint = "expected a string (put the value in quotes)"
    elif can_show and isinstance(value, str) and (meant := nearest(value, kind.words)):
        hint = f"did you mean {meant}?"
    shown = _quoted(kind, value) if can_show else "set to an invalid value from the environment"
    raise InvalidValue(f"is {shown}", hint)


def _is_valid(kind: Kind, value: object) -> bool:
    if isinstance(value, bool):
        return kind.type == "boolean"
    if isinstance(value, (int, float)):
        types = ("integer", "number") if isinstance(value, int) else ("number",)
        return kind.type in types and kind.least <= value <= kind.greatest
    is_text = isinstance(value, str) and value != "" and "\0" not in value
    return is_text and kind.type == "string" and not kind.words


def _valid_values(kind: Kind) -> str:
    if kind.words:
        return f"expected one of {', '.join(kind.words)}"
    return {
        "boolean": "expected true or false",
        "integer": f"expected an integer from {bounds_of(kind)}",
        "number": f"expected a number from {bounds_of(kind)}",
        "string": "expected a non-empty string",
        "array": "expected a list of strings",
    }[kind.type]


def bounds_of(kind: Kind) -> str:
    """Format the limits of a number without exponents, such as "0.000001 to 365000"."""
    return " to ".join(f"{it:f}".rstrip("0").rstrip(".") for it in (kind.least, kind.greatest))


def _quoted(kind: Kind, value: object) -> str:
    if kind.secrecy is not None:
        return f"a secret {type_name(value)}"
    return _engine.quoted(value) if isinstance(value, (str, int, float)) else type_name(value)


def masked(kind: Kind, value: Any) -> Any:
    """Mask the secrets in a value. Every string is searched for passwords, whatever its key."""
    if isinstance(value, list):
        return [masked(kind, item) for item in value]
    if isinstance(value, str):
        return _MASK if kind.secrecy == "secret" else _engine.without_secrets(value)
    return value
