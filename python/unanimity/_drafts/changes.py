"""The changes that a reviewer sees."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from .._views.model import Section, Table

__all__ = ["KeyChange", "diff_of"]


@dataclass(frozen=True)
class KeyChange:
    """The value of a key or a fact before and after a change. None means that it does not exist.

    If the values are unknown, as for a statement, `operation` has the operation's fields. It also
    has any further fields of a `put`, such as `ttl_seconds`.

    Examples:
        >>> from unanimity.durable import KeyChange
        >>> KeyChange("stock", "lamp", 2, 3).after
        3
    """

    store: str
    key: str | None
    before: Any = None
    after: Any = None
    is_checked: bool = True
    operation: dict[str, Any] | None = None


def diff_of(changes: Sequence[KeyChange]) -> Section:
    """Return the section of a view that shows these changes."""
    rows = [(it.store, it.key, it.before, it.operation or it.after) for it in changes]
    return Table("changes", ("store", "key", "before", "after"), rows, "no changes")
