"""The text of a statement that SQLAlchemy has compiled."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class CompiledSql(str):
    """A statement that knows how to convert the rows that it returns. It is stored as a str."""

    converters: dict[str, Callable[[Any], Any]]
    """For each returned column, the function from its recorded value to SQLAlchemy's."""

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)
