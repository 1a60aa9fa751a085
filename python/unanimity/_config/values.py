"""Checks the value of one key against its type and its limits.

Invariant: no problem contains a secret, or anything that the environment gives.
"""

from __future__ import annotations

from typing import Any

from .. import _engine
from .keys import Key, Kind
from .nearest import nearest
from .sources import Node, type_name

_MASK = "***"


class WrongValue(Exception):
    """Its arguments are the problem, and how to fix it."""


def value_of(key: Key, node: Node, environment: dict[str, str]) -> Any:
    """Return the value that a node gives a key, with `${NAME}` replaced; raises WrongValue."""
    if isinstance(node.value, dict) or (isinstance(node.value, list) and key.kind.type != "array"):
        raise WrongValue(f"is {node.description}", _valid_values(key.kind))
    if isinstance(node.value, list):
        return [_item(key, item, environment) for item in node.value if item.value is not ...]
    text = node.text
    # In a file, the reader has replaced the references, because quotes matter there.
    if text is None and isinstance(node.value, str) and "${" in node.value:
        try:
            text = _engine.substitute(node.value, environment)
        except ValueError as error:
            raise WrongValue(*error.args) from None
    if text is None:
        return _checked(key, node.value, is_shown=True)
    is_text = key.kind.type in ("string", "array")
    return _checked(key, text if is_text else _engine.yaml_scalar(text.strip()), is_shown=False)


def _item(key: Key, node: Node, environment: dict[str, str]) -> Any:
    if isinstance(node.value, (dict, list)):
        raise WrongValue(f"has {node.description} in it", _valid_values(key.kind))
    # With a default, so that it cannot be null.
    return value_of(key._replace(kind=Kind("string"), initial=""), node, environment)


def _checked(key: Key, value: Any, *, is_shown: bool) -> Any:
    kind = key.kind
    # People write `RAFT`, too.
    if isinstance(value, str) and value.strip().lower() in kind.words:
        return value.strip().lower()
    if _fits(kind, value) or (value is None and (kind.takes_null or key.default is None)):
        return value
    hint = _valid_values(kind)
    if kind.type == "string" and not kind.words and isinstance(value, (int, float)):
        hint = "give text; in quotes it is"
    elif is_shown and isinstance(value, str) and (meant := nearest(value, kind.words)):
        hint = f"did you mean {meant}?"
    shown = _quoted(kind, value) if is_shown else "what the environment gives for it"
    raise WrongValue(f"is {shown}", hint)


def _fits(kind: Kind, value: object) -> bool:
    if isinstance(value, bool):
        return kind.type == "boolean"
    if isinstance(value, (int, float)):
        types = ("integer", "number") if isinstance(value, int) else ("number",)
        return kind.type in types and kind.least <= value <= kind.greatest
    is_text = isinstance(value, str) and value != "" and "\0" not in value
    return is_text and kind.type == "string" and not kind.words


def _valid_values(kind: Kind) -> str:
    if kind.words:
        return f"give one of {', '.join(kind.words)}"
    return {
        "boolean": "give true or false",
        "integer": f"give a whole number from {bounds_of(kind)}",
        "number": f"give a number from {bounds_of(kind)}",
        "string": "give text that is not empty",
        "array": "give a list of texts",
    }[kind.type]


def bounds_of(kind: Kind) -> str:
    """Write the limits of a number without exponents, such as "0.000001 to 365000"."""
    return " to ".join(f"{it:f}".rstrip("0").rstrip(".") for it in (kind.least, kind.greatest))


def _quoted(kind: Kind, value: object) -> str:
    if kind.secrecy is not None:
        return f"a secret {type_name(value)}"
    return _engine.quoted(value) if isinstance(value, (str, int, float)) else type_name(value)


def masked(kind: Kind, value: Any) -> Any:
    """Hide the secrets of a value; passwords are searched in every text, expected or not."""
    if isinstance(value, list):
        return [masked(kind, item) for item in value]
    if isinstance(value, str):
        return _MASK if kind.secrecy == "secret" else _engine.without_secrets(value)
    return value
