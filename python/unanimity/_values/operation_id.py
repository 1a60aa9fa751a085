"""The result of adding an operation to a transaction."""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any

_CURSOR_ATTRIBUTES = ("fetchall", "fetchmany", "fetchone", "lastrowid", "rowcount")


class OperationId(str):
    """An id that may be awaited, as the calls of an async driver are. It is stored as a str."""

    __slots__ = ()

    def __await__(self) -> Generator[None, None, str]:
        yield from ()
        return str(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> None:
            """Raise an AttributeError that says where the results of a statement are."""
            advice = (
                "; a statement runs when the block exits, so read with the store's fetch(), check "
                "the count with expect_rows=, or add RETURNING and read tx.result.results[id]"
            )
            raise AttributeError(
                f"an operation id has no attribute {name!r}{advice * (name in _CURSOR_ATTRIBUTES)}"
            )
