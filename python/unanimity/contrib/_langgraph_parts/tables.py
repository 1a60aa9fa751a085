"""The checkpointer's tables, which are in the same database as the memory's rows."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from ..._base.batches import batches, marks
from ..._governance.erasure.conversations import CREATE_ERASURES, ERASURES, THREAD_OWNERS
from ..._governance.facts.owners import owner_of
from ..._tables import Operation, Table
from ...stores import SqlStore

_CHECKPOINTS, _VALUES, _WRITES = (
    "memory_checkpoints",
    "memory_checkpoint_values",
    "memory_checkpoint_writes",
)
_COLUMNS = {
    _CHECKPOINTS: "thread namespace id parent run kind content metadata_kind metadata",
    _VALUES: "thread namespace channel version kind content",
    _WRITES: "thread namespace checkpoint task position path channel kind content",
    THREAD_OWNERS: "thread owner",
}
# The number of leading columns that form the primary key.
_KEYS = {_CHECKPOINTS: 3, _VALUES: 4, _WRITES: 5, THREAD_OWNERS: 2}
TABLES = {
    name: (columns.split(), columns.split()[: _KEYS[name]]) for name, columns in _COLUMNS.items()
}
"""The columns and the primary key of each table."""
_BLOBS = ("content", "metadata")
_ROWS_PER_STATEMENT = 100


class CheckpointTables:
    """Reads checkpoints, and builds the statements that change them."""

    def __init__(self, store: SqlStore) -> None:
        """Use the tables in `store`."""
        self._sql = Table(store, f"{THREAD_OWNERS}.thread")
        self._tables = dict(TABLES)

    async def exist(self) -> bool:
        """Whether the newest table that `create` makes exists."""
        return await self._sql.exists()

    async def do_without_owners(self) -> bool:
        """Use only the tables of earlier releases. Returns whether they exist."""
        if exists := await Table(self._sql.store, f"{ERASURES}.digest").exists():
            self._tables.pop(THREAD_OWNERS, None)
        return exists

    def create(self) -> list[Operation]:
        """Create the tables."""
        statements, options = [], self._sql.without_rowid
        for name, (columns, key) in TABLES.items():
            described = ", ".join(f"{column} {self._type(column)}" for column in columns)
            described += f", PRIMARY KEY ({', '.join(key)})"
            statements.append(f"CREATE TABLE IF NOT EXISTS {name} ({described}){options}")
        run = f"CREATE INDEX IF NOT EXISTS {_CHECKPOINTS}_run ON {_CHECKPOINTS} (run)"
        return [self._sql.execute(it) for it in (*statements, run, CREATE_ERASURES + options)]

    def _type(self, column: str) -> str:
        if column in _BLOBS:
            return "BYTEA" if self._sql.is_postgres else "BLOB"
        if column == "position":
            return "INTEGER"
        # Checkpoint ids sort chronologically when they are compared by code point.
        return self._sql.sorted_text

    # ---- writing --------------------------------------------------------------------------------

    def put_checkpoint(self, row: Sequence[Any]) -> list[Operation]:
        """Insert or replace a checkpoint."""
        return self._put(_CHECKPOINTS, [row], is_replaced=True)

    def put_owner(self, thread: str, subject: str | None) -> list[Operation]:
        """Record an owner of a conversation. An empty one means that it needs none."""
        if THREAD_OWNERS not in self._tables:
            return []
        owner = "" if subject is None else owner_of(subject)
        return self._put(THREAD_OWNERS, [[thread, owner]], is_replaced=False)

    def put_values(self, rows: Sequence[Sequence[Any]]) -> list[Operation]:
        """Insert or replace channel values."""
        return self._put(_VALUES, rows, is_replaced=True)

    def put_writes(self, rows: Sequence[Sequence[Any]]) -> list[Operation]:
        """Insert a task's writes. Only status writes (negative positions) replace rows."""
        position = TABLES[_WRITES][0].index("position")
        states = [row for row in rows if row[position] < 0]
        results = [row for row in rows if row[position] >= 0]
        return [
            *self._put(_WRITES, states, is_replaced=True),
            *self._put(_WRITES, results, is_replaced=False),
        ]

    def _put(
        self, table: str, rows: Sequence[Sequence[Any]], *, is_replaced: bool
    ) -> list[Operation]:
        columns, key = TABLES[table]
        changes = ", ".join(f"{one} = excluded.{one}" for one in columns if one not in key)
        then = f"({', '.join(key)}) DO UPDATE SET {changes}" if is_replaced else "DO NOTHING"
        made = []
        for some in batches(list(rows), _ROWS_PER_STATEMENT):
            places = ", ".join([f"({marks(columns)})"] * len(some))
            statement = (
                f"INSERT INTO {table} ({', '.join(columns)}) VALUES {places} ON CONFLICT {then}"
            )
            made.append(self._sql.execute(statement, *(value for row in some for value in row)))
        return made

    def copy(self, source: str, target: str) -> list[Operation]:
        """Copy all checkpoints of a conversation to another one."""
        made = []
        for table, (columns, _) in self._tables.items():
            others = ", ".join(columns[1:])
            statement = (
                f"INSERT INTO {table} (thread, {others}) SELECT ?, {others} FROM {table} "
                "WHERE thread = ? ON CONFLICT DO NOTHING"
            )
            made.append(self._sql.execute(statement, target, source))
        return made

    def delete_thread(self, thread: str) -> list[Operation]:
        """Delete a conversation."""
        return [
            self._sql.execute(f"DELETE FROM {table} WHERE thread = ?", thread)
            for table in self._tables
        ]

    def delete_checkpoints(
        self, thread: str, namespace: str, ids: Iterable[str], unused: Iterable[Sequence[str]]
    ) -> list[Operation]:
        """Delete checkpoints with their writes, and the values that no other checkpoint uses."""
        where = "thread = ? AND namespace = ? AND"
        made = []
        for some in batches(list(ids), _ROWS_PER_STATEMENT):
            for table, column in ((_CHECKPOINTS, "id"), (_WRITES, "checkpoint")):
                statement = f"DELETE FROM {table} WHERE {where} {column} IN ({marks(some)})"
                made.append(self._sql.execute(statement, thread, namespace, *some))
        statement = f"DELETE FROM {_VALUES} WHERE {where} channel = ? AND version = ?"
        return made + [self._sql.execute(statement, thread, namespace, *one) for one in unused]

    # ---- reading --------------------------------------------------------------------------------

    async def checkpoints(
        self,
        *,
        limit: int | None = None,
        before: str | None = None,
        runs: Sequence[str] = (),
        **wanted: str | None,
    ) -> list[dict[str, Any]]:
        """Read checkpoints, newest first. `wanted` filters by column value."""
        given = {name: value for name, value in wanted.items() if value is not None}
        conditions = ["1 = 1", *(f"{name} = ?" for name in given)]
        parameters: list[Any] = list(given.values())
        if before is not None:
            conditions.append("id < ?")
            parameters.append(before)
        if runs:
            conditions.append(f"run IN ({marks(runs)})")
            parameters += runs
        ending = "" if limit is None else f" LIMIT {limit}"
        return await self._sql.fetch(
            f"SELECT * FROM {_CHECKPOINTS} WHERE {' AND '.join(conditions)} "
            f"ORDER BY id DESC, thread, namespace{ending}",
            *parameters,
        )

    async def have_all(self, thread: str, namespace: str, ids: Sequence[str]) -> bool:
        """Whether all of these checkpoints exist."""
        select = f"SELECT id FROM {_CHECKPOINTS} WHERE thread = ? AND namespace = ? AND id IN"
        for some in batches(list(ids), _ROWS_PER_STATEMENT):
            found = await self._sql.fetch(f"{select} ({marks(some)})", thread, namespace, *some)
            if len(found) < len(some):
                return False
        return True

    async def values(
        self, thread: str, namespace: str, versions: Sequence[str] | None
    ) -> dict[tuple[str, str], tuple[str, bytes]]:
        """Read channel values, keyed by channel and version. `versions=None` reads all of them."""
        statement = f"SELECT * FROM {_VALUES} WHERE thread = ? AND namespace = ?"
        groups = [[]] if versions is None else batches(sorted(set(versions)), _ROWS_PER_STATEMENT)
        found = {}
        for some in groups:
            more = f" AND version IN ({marks(some)})" if some else ""
            for row in await self._sql.fetch(statement + more, thread, namespace, *some):
                found[row["channel"], row["version"]] = (row["kind"], bytes(row["content"]))
        return found

    async def writes(self, thread: str, namespace: str, checkpoint: str) -> list[dict[str, Any]]:
        """Read the writes of a checkpoint's tasks, in the order in which they are applied."""
        return await self._sql.fetch(
            f"SELECT * FROM {_WRITES} WHERE thread = ? AND namespace = ? AND checkpoint = ? "
            "ORDER BY path, task, position",
            *(thread, namespace, checkpoint),
        )
