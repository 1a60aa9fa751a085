"""Where a setting or a problem comes from, and the tree of a source before it is checked."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from .. import _engine
from . import ROOT, ConfigProblem, escaped


class Origin(NamedTuple):
    """A source, with the name of its file or variable, and the line; 0 stands for no line."""

    source: Literal["default", "file", "mapping", "environment", "argument"]
    name: str = ""
    line: int = 0

    @property
    def where(self) -> str:
        """The source, for people."""
        return self.name if self.source in ("file", "environment") else self.source

    def at(self, line: int) -> Origin:
        """Return the same source, at another line."""
        return self._replace(line=line)

    def problem(self, key: str, message: str, hint: str) -> ConfigProblem:
        """Describe a problem here; `message` continues a sentence that begins with the key."""
        if self.source == "mapping":
            # As a Python expression.
            subject = "config" + "".join(f"['{part}']" for part in key.split(".") if part)
        elif self.source == "default":
            subject = key or ROOT
        else:
            place = f"{self.where}:{self.line}" if self.line else self.where
            subject = f"{place}: {key}" if key else f"{place}:"
        text = f"{subject} {message}; {hint}"
        return ConfigProblem(self.where, self.line or None, key, message, hint, text)


class Node(NamedTuple):
    """A scalar, a list of nodes, or a dict of nodes; `...` if the reader has reported a problem."""

    value: Any
    # In a section, the line of its key.
    line: int = 0
    # The text of a scalar that comes from the environment: the type of its key decides how to read
    # it.
    text: str | None = None

    @property
    def description(self) -> str:
        """Its type with an article, for users of files and of programs."""
        word = type_name(self.value)
        return word if word in ("nothing", "text", "bytes") else f"a {word}"


def type_name(value: object) -> str:
    """Name the type of a node's value."""
    return _TYPE_NAMES.get(type(value), "nothing")


_TYPE_NAMES: dict[type, str] = {
    bool: "truth value",
    int: "number",
    float: "number",
    str: "text",
    bytes: "bytes",
    list: "list",
    dict: "section",
}


def tree_of(mapping: dict[str, Any], what: str, *, is_literal: bool = False) -> Node:
    """Return the tree of a mapping; `what` names it in the error for a value of a wrong type.

    If it `is_literal`, `${` begins no reference to the environment.
    """
    plain = _engine.plain_value(mapping, what)
    return _node_of(escaped(plain) if is_literal else plain)


def _node_of(value: object) -> Node:
    if isinstance(value, dict):
        return Node({name: _node_of(inner) for name, inner in value.items()})
    return Node([_node_of(inner) for inner in value] if isinstance(value, list) else value)
