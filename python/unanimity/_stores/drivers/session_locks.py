"""Locks the rows that a SQLAlchemy session will change.

Invariants: nothing is flushed, because the session's objects may be incomplete until its commit;
rows are locked in the order of that flush, so that the locks add no deadlock with other sessions.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from itertools import groupby
from typing import Any

from ..._base.batches import batches

_ROWS_PER_STATEMENT = 500
# MySQL's errors for a missing privilege on a table and on a column.
_DENIED = (1142, 1143)


def lock_changed_rows(session: Any) -> None:
    """Take the row locks of the session's pending updates and deletes."""
    with session.no_autoflush:
        changes = list(_in_flush_order(session))
    for (mapper, is_delete), rows in groupby(changes, lambda it: (it[0].mapper, it[1])):
        connection = session.connection(bind_arguments={"mapper": mapper})
        # An update of a subclass may change only the subclass's table.
        is_known_allowed = not is_delete and len(mapper.tables) == 1
        if is_known_allowed or _may_lock(connection, mapper.primary_key[0].table):
            _lock(connection, mapper.primary_key, [state.identity for state, _ in rows])


@cache
def _plan_class() -> Any:
    class Plan(import_module("sqlalchemy.orm.unitofwork").UOWTransaction):  # type: ignore[misc]
        """A unit of work that is never executed."""

        changed: set[Any]
        loaded: list[tuple[Any, str]]

        def get_attribute_history(self, state: Any, key: str, *args: Any, **kwargs: Any) -> Any:
            # Expiring an attribute would discard the changes that a backref has queued for it.
            if state.has_identity and key not in state.dict and key not in state.committed_state:
                self.loaded.append((state.obj(), key))
            return super().get_attribute_history(state, key, *args, **kwargs)

        def register_object(
            self, state: Any, isdelete: bool = False, listonly: bool = False, **options: Any
        ) -> Any:
            if not listonly:
                self.changed.add(state)
            # Only the flush may warn that an object is not in the session.
            return super().register_object(
                state, isdelete, listonly, **options | {"operation": None}
            )

    return Plan


def _in_flush_order(session: Any) -> Iterator[tuple[Any, bool]]:
    """Yield the state of each stored row that a flush would change, and whether it is deleted.

    The order depends on the relationships and on what is loaded, so only SQLAlchemy can tell it.
    """
    sqlalchemy = sys.modules["sqlalchemy"]
    dirty, deleted = session.dirty, session.deleted
    if not (
        dirty or deleted or any(sqlalchemy.inspect(it).mapper.relationships for it in session.new)
    ):
        return
    plan = _plan_class()(session)
    plan.changed, plan.loaded = set(), []
    for state in map(sqlalchemy.inspect, [*session.new, *dirty]):
        plan.register_object(state, state.has_identity and state.mapper._is_orphan(state))
    for state in map(sqlalchemy.inspect, deleted):
        plan.register_object(state, True)
    modified = (it for it in dirty if session.is_modified(it, include_collections=False))
    # Planning adds the rows whose foreign keys follow a relationship.
    plan.changed = set(map(sqlalchemy.inspect, modified))
    actions = sorted(plan._generate_actions(), key=lambda it: it.sort_key)
    # The flush must load these itself, because the program may still insert related rows.
    for instance, key in plan.loaded:
        if instance in session:
            session.expire(instance, [key])
    topological = import_module("sqlalchemy.util.topological")
    # The flush reports a cycle, unless the program has removed it by then.
    with suppress(sqlalchemy.exc.CircularDependencyError):
        actions = list(topological.sort(plan.dependencies, actions))
    for action in actions:
        kind = type(action).__name__.lstrip("_")
        is_delete = kind.startswith("Delete")
        if kind in ("SaveUpdateAll", "DeleteAll"):
            states = plan.states_for_mapper_hierarchy(action.mapper, is_delete, False)
        elif kind in ("SaveUpdateState", "DeleteState"):
            states = [action.state]
        else:
            continue
        stored = [it for it in states if it.has_identity and (is_delete or it in plan.changed)]
        for state in sorted(stored, key=action.mapper._persistent_sortkey_fn):
            yield state, is_delete


def _may_lock(connection: Any, table: Any) -> bool:
    """Whether the role may lock a table's rows. In PostgreSQL, an error ends the transaction."""
    sqlalchemy = sys.modules["sqlalchemy"]
    if connection.dialect.name != "postgresql" or not isinstance(table, sqlalchemy.Table):
        return True
    names = filter(None, (connection.schema_for_object(table), table.name))
    name = ".".join('"' + it.replace('"', '""') + '"' for it in names)
    query = sqlalchemy.text("SELECT has_any_column_privilege(CAST(:name AS text), 'UPDATE')")
    return bool(connection.scalar(query, {"name": name}))


def _lock(connection: Any, columns: Any, identities: list[tuple[Any, ...]]) -> None:
    """Lock rows in the given order, which need not be that of the server's collation."""
    sqlalchemy = sys.modules["sqlalchemy"]
    is_postgres = connection.dialect.name == "postgresql"
    is_sorted = all(type(part) is int for it in identities for part in it)
    is_sorted = is_sorted and identities == sorted(identities)
    # Like an UPDATE, this lets other transactions insert rows that refer to these.
    query = sqlalchemy.select(*columns).with_for_update(key_share=True)
    # MySQL locks rows as it finds them, before it sorts them.
    for some in batches(identities, _ROWS_PER_STATEMENT if is_postgres or is_sorted else 1):
        matches = [
            sqlalchemy.and_(*(column == part for column, part in zip(columns, it, strict=True)))
            for it in some
        ]
        order = columns
        if len(some) > 1 and not is_sorted:
            order = [sqlalchemy.case(*((it, number) for number, it in enumerate(matches)))]
        try:
            connection.execute(query.where(sqlalchemy.or_(*matches)).order_by(*order)).all()
        except sqlalchemy.exc.DBAPIError as error:
            if is_postgres or next(iter(error.orig.args), None) not in _DENIED:
                raise
            return
