"""Substitutes environment variables for `${NAME}` and `${NAME:-default}`, as a shell does.

A default may contain further references, and `$${` is a literal `${`. Substitution is applied to
each value after the file has been parsed, so a variable can never inject another setting.
Invariant: no error contains a variable's value or a default.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

_TOKEN = re.compile(r"\$\$\{|\$\{(?:([A-Za-z_][A-Za-z0-9_]*)(\}|:-))?|[{}]|[^${}]+|\$")
_SYNTAX = "use ${NAME} or ${NAME:-default}, or $${ for a literal ${"


@dataclass
class _Text:
    """The value, or a default inside it."""

    # A default is skipped if its variable is set, and may then refer to variables that are not.
    is_used: bool = True
    parts: list[str] = field(default_factory=list)
    open_braces: int = 0


def substituted(text: str, environment: Mapping[str, str]) -> str:
    """Replace every reference. Raises ValueError with the problem and a hint for fixing it."""
    levels = [_Text()]
    for token in _TOKEN.finditer(text):
        level, (name, ending) = levels[-1], token.groups()
        if token[0] == "${":
            raise ValueError("has a ${ that is not followed by a name and then } or :-", _SYNTAX)
        if name is not None:
            if ending == "}" and level.is_used and name not in environment:
                raise ValueError(
                    f"refers to the environment variable {name}, which is not set",
                    f"set it, or add a default with ${{{name}:-default}}",
                )
            level.parts.append(value := environment.get(name, ""))
            if ending == ":-":
                levels.append(_Text(level.is_used and not value))
        elif token[0] == "}" and len(levels) > 1 and not level.open_braces:
            levels.pop()
            levels[-1].parts += level.parts if level.is_used else ()
        else:
            # A default such as `{{ NAME }}` does not end at its own braces.
            level.open_braces += token[0].endswith("{") - (token[0] == "}")
            level.parts.append("${" if token[0] == "$${" else token[0])
    if len(levels) > 1:
        raise ValueError("has a ${ without a closing }", _SYNTAX)
    return "".join(levels[0].parts)


def written_part(text: str, environment: Mapping[str, str]) -> str:
    """Like `substituted`, but with a NUL character in place of each variable's value."""
    return substituted(text, {name: value and "\0" for name, value in environment.items()})
