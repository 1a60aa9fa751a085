"""The values of settings: their origins, and their validation against types and limits.

Invariant: error messages never contain a secret or a value from the environment.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Any, Literal, NamedTuple

from .. import _engine
from .._base.paths import PLACEHOLDER, with_home
from . import ROOT, ConfigProblem
from .keys import Key, Kind
from .variables import substituted, written_part

_MASK = "***"
BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
NUMBER = r"[-+]?([0-9][0-9_]*(\.[0-9_]*)?|\.[0-9][0-9_]*)([eE][-+]?[0-9]+)?"


class InvalidValue(Exception):
    """An invalid value. The arguments are the problem and how to fix it."""


def value_of(key: Key, node: Node, environment: dict[str, str] | None) -> Any:
    """Return a node's value for a key. Raises InvalidValue.

    `${NAME}` is expanded, unless `environment` is None.
    """
    if isinstance(node.value, dict) or (isinstance(node.value, list) and key.kind.type != "array"):
        raise InvalidValue(f"is {node.description}", _valid_values(key.kind))
    if isinstance(node.value, list):
        return [_item(key, item, environment) for item in node.value]
    try:
        value = _scalar(key, node, _expanded(key.kind, node, environment))
        if not value or key.kind.path_in != "files":
            return value
        if "-----BEGIN" in value:
            raise InvalidValue("is the content of a PEM file", "specify the path of that file")
        return with_home(value)
    except ValueError as error:
        raise InvalidValue(*error.args) from None


def _expanded(kind: Kind, node: Node, environment: dict[str, str] | None) -> str | None:
    """Return a node's text if it comes from the environment, even in part."""
    if node.text is not None or not isinstance(node.value, str):
        return node.text
    text, written = None, node.value
    if environment is not None and "${" in written:
        text, written = substituted(written, environment), written_part(written, environment)
    find = PLACEHOLDER.match if kind.path_in else PLACEHOLDER.fullmatch
    # A secret in an argument may well come from a variable.
    is_checked = kind.is_strict and (environment is not None or kind.secrecy != "secret")
    if is_checked and find(written.strip()):
        raise InvalidValue(
            f"{'begins with' if kind.path_in else 'is'} a placeholder that is not expanded",
            "write ${NAME} to insert an environment variable; $NAME, $(NAME), {{ NAME }} and "
            "%NAME% are not supported",
        )
    return text


def _scalar(key: Key, node: Node, text: str | None) -> Any:
    is_text = key.kind.type in ("string", "array")
    if text is not None:
        value = text if is_text else _engine.yaml_scalar(text.strip())
    elif is_text and node.value is not None and node.spelling is not None:
        value = node.spelling
    else:
        value = node.value
    if text is not None or node.spelling is not None:
        value = _converted(key, value)
    elif key.path == "node_id" and type(value) is int:
        value = str(value)
    return _checked(key, value, can_show=text is None)


def _converted(key: Key, value: Any) -> Any:
    """Convert a value that is written as YAML 1.1 allows, or in quotes, to its key's type."""
    if isinstance(value, str) and key.kind.type == "boolean":
        return BOOLEANS.get(value.strip().lower(), value)
    if isinstance(value, str) and key.kind.type in ("integer", "number"):
        is_number = re.fullmatch(NUMBER, value.strip())
        return _engine.yaml_scalar(value.strip().replace("_", "")) if is_number else value
    return value


def _item(key: Key, node: Node, environment: dict[str, str] | None) -> Any:
    if isinstance(node.value, (dict, list)):
        raise InvalidValue(f"contains {node.description}", _valid_values(key.kind))
    # Give the key a default, so that the item cannot be null.
    return value_of(
        key._replace(kind=key.kind._replace(type="string"), initial=""), node, environment
    )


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
    is_text = isinstance(value, str) and "\0" not in value
    is_text = is_text and bool(str(value).strip() if kind.is_strict else value)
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


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Return the closest known word, if it is similar enough to suggest a typo."""
    return next(iter(get_close_matches(word, list(known), n=1, cutoff=0.75)), None)


class Origin(NamedTuple):
    """A source, the name of its file or variable, and a line number (0 if there is none)."""

    source: Literal["default", "file", "mapping", "environment", "argument"]
    name: str = ""
    line: int = 0

    @property
    def where(self) -> str:
        """A human-readable name of the source."""
        return self.name if self.source in ("file", "environment") else self.source

    @property
    def place(self) -> str:
        """The source with its line number."""
        return f"{self.where}:{self.line}" if self.line else self.where

    def at(self, line: int) -> Origin:
        """Return the same source with a different line number."""
        return self._replace(line=line)

    def problem(self, key: str, message: str, hint: str) -> ConfigProblem:
        """Create a problem here. `message` continues a sentence that starts with the key."""
        if self.source == "mapping":
            # Format the key as a Python expression.
            subject = "config" + "".join(f"['{part}']" for part in key.split(".") if part)
        elif self.source == "default":
            subject = key or ROOT
        else:
            subject = f"{self.place}: {key}" if key else f"{self.place}:"
        text = f"{subject} {message}; {hint}"
        return ConfigProblem(self.where, self.line or None, key, message, hint, text)


class Node(NamedTuple):
    """A scalar, a list of nodes or a dict of nodes."""

    value: Any
    # For an entry of a section, the line of its key.
    line: int = 0
    # The text of a scalar in a file, such as "1.10" for the number 1.1.
    spelling: str | None = None
    # The raw text of a scalar from the environment. The key's type determines how it is parsed.
    text: str | None = None

    @property
    def description(self) -> str:
        """The value's type with an article, in terms that suit both YAML and Python users."""
        word = type_name(self.value)
        return word if word in ("null", "bytes") else f"a {word}"


def type_name(value: object) -> str:
    """Return the name of a node value's type."""
    return _TYPE_NAMES.get(type(value), "null")


_TYPE_NAMES: dict[type, str] = {
    bool: "boolean",
    int: "number",
    float: "number",
    str: "string",
    bytes: "bytes",
    list: "list",
    dict: "section",
}


def tree_of(mapping: dict[str, Any], what: str) -> Node:
    """Return the tree of a mapping. `what` names it in the error for an unsupported value."""
    return _node_of(_engine.plain_value(mapping, what))


def _node_of(value: object) -> Node:
    if isinstance(value, dict):
        return Node({name: _node_of(inner) for name, inner in value.items()})
    return Node([_node_of(inner) for inner in value] if isinstance(value, list) else value)
