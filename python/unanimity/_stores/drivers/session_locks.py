"""Locks the rows that a SQLAlchemy session will change.

Invariant: nothing is flushed, because the session's objects may be incomplete until its commit.
"""

from __future__ import annotations

import sys
from typing import Any

_ROWS_PER_STATEMENT = 500


def lock_changed_rows(session: Any) -> None:
    """Take the row locks of the session's pending updates and deletes."""
    sqlalchemy = sys.modules["sqlalchemy"]
    updated = [it for it in session.dirty if session.is_modified(it, include_collections=False)]
    by_mapper: dict[Any, list[Any]] = {}
    for state in map(sqlalchemy.inspect, [*updated, *session.deleted]):
        by_mapper.setdefault(state.mapper, []).append(state.identity)
    # A fixed order keeps two sessions from deadlocking.
    for mapper in sorted(by_mapper, key=lambda it: str(it.primary_key[0])):
        columns = mapper.primary_key
        identities = sorted(by_mapper[mapper], key=repr)
        connection = session.connection(bind_arguments={"mapper": mapper})
        # Like an UPDATE, this lets other transactions insert rows that refer to these.
        query = sqlalchemy.select(*columns).order_by(*columns).with_for_update(key_share=True)
        for first in range(0, len(identities), _ROWS_PER_STATEMENT):
            matches = (
                sqlalchemy.and_(*(column == part for column, part in zip(columns, it, strict=True)))
                for it in identities[first : first + _ROWS_PER_STATEMENT]
            )
            connection.execute(query.where(sqlalchemy.or_(*matches))).all()
