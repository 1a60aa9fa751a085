"""Recognizes values whose state is not in their attributes: ORM objects, iterators and proxies.

Invariants: an object that a database loads on access is read completely, or is rejected with advice
that works; no ORM is imported here.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Iterator, MappingView
from io import IOBase
from typing import Any

from ..problems import Problem

PASS_THE_KEY = "pass the primary key instead, and load the object where it is needed"
_CONVERSIONS = {
    ("django", "Model"): PASS_THE_KEY,
    ("django", "QuerySet"): "pass a list of primary keys, or list(queryset.values())",
    ("django", "LazyObject"): "pass the value that it wraps, or the primary key of a model",
    ("django", "Promise"): "convert it with str()",
    ("pandas", "DataFrame"): 'convert it with to_dict("records")',
    ("pandas", "NAType"): "use None instead",
    ("pandas", "Series"): "convert it with tolist() or to_dict()",
    ("peewee", "Model"): PASS_THE_KEY,
    ("sqlalchemy", "Query"): "pass a list of primary keys",
    ("sqlalchemy", "Result"): "convert it with [dict(row) for row in result.mappings()]",
    ("sqlalchemy", "Row"): "convert it with tuple(row) or row._asdict()",
    ("sqlalchemy", "ScalarResult"): "convert it with list()",
    ("tortoise", "Model"): PASS_THE_KEY,
}


def _classes(kind: type) -> list[tuple[str, str]]:
    return [(str(it.__module__).partition(".")[0], it.__name__) for it in kind.__mro__]


def advice_for(kind: type) -> str | None:
    """Return how to replace a value of an unsupported class that produces its data on demand."""
    for name in _classes(kind):
        if name in _CONVERSIONS:
            return _CONVERSIONS[name]
    if is_mapped(kind):
        return PASS_THE_KEY
    if issubclass(kind, IOBase):
        return "pass its content, from read()"
    if issubclass(kind, AsyncIterator):
        return "collect it in a list, with [item async for item in ...]"
    return "convert it with list(...)" if issubclass(kind, (Iterator, MappingView)) else None


def is_lazy_text(value: object) -> bool:
    """Whether this is a string that Django translates when it is used."""
    return "django" in sys.modules and ("django", "Promise") in _classes(type(value))


def is_mapped(kind: type) -> bool:
    """Whether SQLAlchemy maps this class to a table, as it does for SQLModel too."""
    return "sqlalchemy" in sys.modules and hasattr(kind, "__mapper__")


def mapped_names(kind: Any) -> list[str]:
    """Return the names of the columns and relationships of a class, if it is mapped."""
    if not is_mapped(kind):
        return []
    return [it.key for it in (*kind.__mapper__.column_attrs, *kind.__mapper__.relationships)]


def load_columns(value: Any) -> None:
    """Load the expired and deferred columns of a mapped object, as an access to them would."""
    state = sys.modules["sqlalchemy"].inspect(value)
    if not state.has_identity:
        return
    for name in state.unloaded.intersection(state.mapper.column_attrs.keys()):
        try:
            getattr(value, name)
        except Exception as error:
            raise Problem(
                f"is a database object ({type(value).__name__}) whose column '{name}' is not "
                f"loaded, and loading it raised {type(error).__name__}; {PASS_THE_KEY}"
            ) from error


def without_relationships(value: Any, attributes: dict[str, Any]) -> dict[str, Any]:
    """Remove the empty collections of a mapped object. Rejects one that may have related objects.

    Loading them could reach the entire database, and a copy could not track them.
    """
    state = sys.modules["sqlalchemy"].inspect(value)
    for relationship in state.mapper.relationships:
        related = attributes.get(relationship.key)
        if related is None:
            is_empty = relationship.key in attributes or not state.has_identity
        else:
            is_empty = relationship.uselist and not attributes.pop(relationship.key)
        if not is_empty:
            raise Problem(
                f"is a database object ({type(value).__name__}) with the relationship "
                f"'{relationship.key}', which cannot be recorded; {PASS_THE_KEY}"
            )
    return attributes
