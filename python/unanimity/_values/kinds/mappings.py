"""Mappings that are not dicts: classes such as `UserDict`, and SQLAlchemy rows.

A row refers to its cursor, so it is rebuilt from its items. Any other mapping is restored from its
attributes, without calling its constructor.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from ..names import name_of
from ..problems import MissingClass


def is_row(kind: type) -> bool:
    """Whether this is the class of the rows that `result.mappings()` returns."""
    return name_of(kind) == "sqlalchemy.engine.row:RowMapping"


def row_of(items: Mapping[str, Any]) -> Any:
    """Return a row with these columns."""
    module = sys.modules.get("sqlalchemy.engine.result")
    if module is None:
        raise MissingClass(
            "is a SQLAlchemy row, which cannot be restored until sqlalchemy is imported; import "
            "it before the service starts"
        )
    return module.result_tuple(list(items))(tuple(items.values()))._mapping
