"""Copies recorded values for display, without their credentials.

Invariant: a known secret is never shown, and a credential shows at most where it applies.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from itertools import islice, pairwise
from math import inf
from typing import Any, NamedTuple

from .._values.masking.credentials import (
    MASK,
    is_descriptive_field,
    is_secret_field,
    is_secret_option,
    masked_message,
    named_fields,
)
from .._values.masking.secret_text import has_secret_name
from .._values.tags import Tagged
from .shortened import CHARACTERS_MAX, ITEMS_MAX

# The rest of a longer string is searched only for known secrets.
_SEARCHED_MAX = 100_000
_NUMBERS = frozenset((int, float, bool, type(None)))
# A string is searched for at least this many characters beyond the visible ones.
_MARGIN = 200
_SPACE = re.compile(r"\s")


class Visible(NamedTuple):
    """How much of each collection and string the caller shows. It must cut off the rest."""

    items: int | None = None
    characters: int = _SEARCHED_MAX
    total: float = inf
    """After strings with this many visible characters, the others become asterisks."""


WHOLE = Visible()
SHORTENED = Visible(ITEMS_MAX, CHARACTERS_MAX)
"""For a value that is passed to `shortened`."""


def masked(
    value: Any,
    secrets: Collection[str] = (),
    visible: Visible = WHOLE,
    known: dict[str, str] | None = None,
) -> Any:
    """Return the plain form of a recorded value, with `***` in place of credentials.

    `known` keeps the masked strings for further calls. Because of erasure, it must not outlive the
    records that they come from.
    """
    return _Masker(secrets, visible, {} if known is None else known).value(value)


class _Masker:
    def __init__(self, secrets: Collection[str], visible: Visible, known: dict[str, str]) -> None:
        self._secrets = sorted(secrets, key=len, reverse=True)
        self._visible = visible
        self._known = known
        self._room = visible.total

    def value(self, value: Any) -> Any:
        # A loop needs one frame for each level, so the deepest allowed value fits into the stack.
        while isinstance(value, Tagged):
            value = value.plain()
        if isinstance(value, str):
            if self._room < 0:
                return "*" * len(value)
            text = self._text(value)
            self._room -= min(len(text), self._visible.characters)
            return text
        if type(value) is dict:
            entries: dict[Any, Any] = dict.fromkeys(value, MASK)
            fields = zip(value, named_fields(value.items()), strict=True)
            for key, (name, it) in islice(fields, self._visible.items):
                entries[key] = self._secret(name, it) if is_secret_field(name) else self.value(it)
            return entries
        if type(value) in (list, tuple) and not _NUMBERS.issuperset(map(type, value)):
            # Headers are often pairs of a name and a value.
            if len(value) == 2 and is_secret_field(value[0]) and isinstance(value[1], (str, bytes)):
                return type(value)((value[0], MASK))
            items = []
            for before, it in pairwise([None, *value[: self._visible.items]]):
                items.append(MASK if is_secret_option(before) else _option(it) or self.value(it))
            return type(value)(items + [MASK] * (len(value) - len(items)))
        return value

    def _secret(self, name: object, value: Any) -> Any:
        """Mask a credential, except for fields such as its region, host or user."""
        while isinstance(value, Tagged):
            value = value.plain()
        if type(value) is dict and (kept := {it for it in value if is_descriptive_field(it, name)}):
            return {key: self.value(it) if key in kept else MASK for key, it in value.items()}
        return MASK if _is_set(value) else value

    def _text(self, text: str) -> str:
        for secret in self._secrets:
            text = text.replace(secret, MASK)
        # Only a credential with a name can depend on text that follows a space.
        if space := _SPACE.search(text, self._visible.characters + _MARGIN, _SEARCHED_MAX):
            start = text[: space.end()]
            if not has_secret_name(start) and self._searched(start) == start:
                return text
        return self._searched(text[:_SEARCHED_MAX]) + text[_SEARCHED_MAX:]

    def _searched(self, text: str) -> str:
        if text not in self._known:
            self._known[text] = masked_message(text)
        return self._known[text]


def _option(item: Any) -> str | None:
    """Return the masked form of a command line's word such as `--password=x`, or else None."""
    if type(item) is str and item.startswith("--"):
        option, _, joined = item.partition("=")
        if joined and is_secret_option(option):
            return f"{option}={MASK}"
    return None


def _is_set(value: Any) -> bool:
    return not (value is None or isinstance(value, bool) or (type(value) is str and not value))
