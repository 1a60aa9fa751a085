"""Patterns that map ids to the keys of a key-value store, such as `facts/{}.txt`.

The keys of a `FileStore` are paths. An id that is not a valid path, such as a URL, is
percent-encoded and placed in a dedicated directory. Invariant: two ids never have the same key, and
every key can be mapped back to its id.
"""

from __future__ import annotations

import os
from typing import Any
from urllib.parse import quote, unquote

from .._exceptions import InvalidRequest

# `quote` always escapes this character, so it never appears in an encoded id.
_MARK = "="
_ENCODED_PREFIX = f"{_MARK}/"
_NAME_BYTES_MAX = 255
_SEGMENT_LENGTH = 200
# Characters that are not allowed in file names. Windows forbids more of them.
_FORBIDDEN = '\0<>:"|?*\\' if os.name == "nt" else "\0"


class KeyPattern:
    """A pattern with `{}` as the placeholder for the id."""

    def __init__(self, pattern: str, what: str, store: Any = None) -> None:
        """Validate the pattern. `what` names it in the error."""
        if pattern.count("{}") != 1:
            raise InvalidRequest(
                f"{what} must contain {{}} exactly once as the placeholder for the id, as in "
                f"facts/{{}}.txt, got {pattern!r}"
            )
        self.prefix, _, self._suffix = pattern.partition("{}")
        self._has_paths = getattr(store, "_keys_are_paths", False)

    def key_of(self, id: str) -> str:
        """Return the key for an id."""
        if not self._has_paths or self._is_path(id):
            return f"{self.prefix}{id}{self._suffix}"
        folders, _, name = _encoded(id).rpartition("/")
        if f"{name}{self._suffix}".partition("/")[0] in (".", ".."):
            name = name.replace(".", "%2E")
        return f"{self.prefix}{folders}/{name}{self._suffix}"

    def id_of(self, key: str) -> str | None:
        """Return the id in a key, or None if the key does not match the pattern."""
        if not (key.startswith(self.prefix) and key.endswith(self._suffix)):
            return None
        id = key[len(self.prefix) : len(key) - len(self._suffix)]
        if self._has_paths and id.startswith(_ENCODED_PREFIX):
            id = unquote(id.removeprefix(_ENCODED_PREFIX).replace(f"{_MARK}/", ""))
        return id or None

    def _is_path(self, id: str) -> bool:
        """Whether an id can be used in a path without encoding."""
        names = f"{self.prefix}{id}{self._suffix}".split("/")
        return not id.startswith(_ENCODED_PREFIX) and all(
            name not in ("", ".", "..")
            and len(name.encode(errors="replace")) <= _NAME_BYTES_MAX
            and not any(character in _FORBIDDEN for character in name)
            for name in names
        )


def _encoded(id: str) -> str:
    """Percent-encode an id, splitting it into directories if it is too long for one file name."""
    text = quote(id, safe="")
    parts = [text[at : at + _SEGMENT_LENGTH] for at in range(0, len(text), _SEGMENT_LENGTH)]
    return _ENCODED_PREFIX + f"{_MARK}/".join(parts)
