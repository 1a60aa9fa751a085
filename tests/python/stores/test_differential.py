"""Random statements, values and migrations, through a store and through the usual driver.

Each has its own database. After every statement both hold the same data and have returned the
same rows, or the store has raised an error and changed nothing. A value that belongs in its column
is never rejected.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from psycopg.types.json import Jsonb

from servers.sql_databases import DRIVER_ERRORS, KINDS, ROUTES, Database, Served
from suite import budgeted, seed, sized
from unanimity import SqliteStore, StoreError, TransactionAborted

VALUES: dict[str, Callable[[random.Random], Any]] = {
    "none": lambda _: None,
    "bool": lambda rng: rng.random() < 0.5,
    "int": lambda rng: rng.choice([0, 7, 731, -5, rng.randrange(2**31)]),
    "large": lambda rng: rng.choice([2**53 + 1, 2**63 - 1, -(2**63)]),
    "float": lambda rng: rng.choice([0.1, -2.5, 52.520008123456, rng.uniform(1, 1000)]),
    "decimal": lambda rng: Decimal(rng.choice(["1.10", "9", "10", "12345678901234567.891"])),
    "digits": lambda rng: rng.choice(["7", "007", "00731", "1.50", "1e3"]),
    "text": lambda rng: rng.choice(["", "ann", "bob", "it's \\ \"\u4e2d\U0001f600", "?"]),
    "bytes": lambda rng: b"\xff\0" + rng.randbytes(rng.randrange(4)),
    "date": lambda rng: date(2030, 1, rng.randint(1, 3)),
    "datetime": lambda rng: datetime(2030, 1, 2, 15, 30, 1, rng.choice([0, 123456])),
    "moment": lambda rng: datetime(2030, 1, 2, tzinfo=timezone(timedelta(hours=rng.randint(1, 5)))),
    "time": lambda rng: time(rng.randrange(24), 30, 1),
    "timedelta": lambda rng: timedelta(hours=rng.randint(-30, 30), microseconds=5),
    "uuid": lambda rng: UUID(int=rng.randrange(3)),
    "dict": lambda rng: {"a": [rng.randrange(3), 0.5, None], "b": "\u4e2d"},
    "list": lambda rng: [rng.randrange(3), 7],
}
NUMBERS = (int, float, Decimal)
JSON = "bool int large float decimal date uuid dict"
# The types of columns, and the values that belong in each.
COLUMNS = {
    "postgres": {
        **{"integer": "int", "bigint": "int large", "boolean": "bool"},
        **{"real": "float", "float8": "float int", "numeric": "decimal int large"},
        **{"text": "text digits", "bytea": "bytes", "uuid": "uuid"},
        **{"date": "date", "timestamp": "datetime", "timestamptz": "moment datetime"},
        **{"time": "time", "interval": "timedelta", "jsonb": JSON, "int8[]": "list"},
    },
    "mysql": {
        **{"int": "int bool", "bigint": "int large", "double": "float int"},
        **{"decimal(30, 6)": "decimal int large", "varchar(80)": "text digits uuid"},
        **{"text COLLATE utf8mb4_bin": "text digits uuid", "blob": "bytes"},
        **{"varbinary(80)": "bytes text"},
        **{"date": "date", "datetime(6)": "datetime", "time(6)": "time timedelta", "json": JSON},
    },
    "sqlite": {
        **{"integer": "int large bool", "real": "float", "numeric": "decimal int"},
        **{"text": "text digits uuid date datetime moment time", "blob": "bytes"},
    },
}
WRITES = (
    "INSERT INTO t (a, id) VALUES (?, ?)",
    "UPDATE t SET a = ? WHERE id < ?",
    "DELETE FROM t WHERE a = ? AND id < ?",
)
READ = "SELECT * FROM t WHERE a = ? AND id < ? ORDER BY id"
ALL = "SELECT * FROM t ORDER BY id"


class Run:
    """Two databases with the table `t (id, a)`, of which the store writes one."""

    def __init__(self, served: Served, theirs: Database, rng: random.Random) -> None:
        self.served, self.ours, self.theirs, self.rng = served, served.database, theirs, rng
        self.kind, self.column, self.number = theirs.kind, "", 0
        self.is_mysql = self.kind == "mysql" and "MariaDB" not in theirs.driver.get_server_info()
        self.types, self.committed = list(COLUMNS[self.kind]), 0
        self.upcoming: list[str] = []

    def both(self, statement: str) -> None:
        for database in (self.ours, self.theirs):
            database.sql(statement)

    def migrate(self) -> None:
        """Give the column another type, as another client would."""
        # In turns, so that even a short run has every type.
        self.upcoming = self.upcoming or self.rng.sample(self.types, len(self.types))
        self.column = self.upcoming.pop()
        self.both("DELETE FROM t")
        if self.kind == "postgres" and self.rng.random() < 0.7:
            self.both(f"ALTER TABLE t ALTER a TYPE {self.column} USING NULL")
        else:
            # InnoDB would otherwise keep dropped columns, until a row exceeds its maximum size.
            self.both("ALTER TABLE t DROP COLUMN a" + ", ALGORITHM=COPY" * (self.kind == "mysql"))
            self.both(f"ALTER TABLE t ADD COLUMN a {self.column}")
        if self.rng.random() < 0.2:
            self.both(f"ALTER TABLE t ADD COLUMN c{self.number} integer DEFAULT 3")

    def draw(self, chance_to_fit: float = 0.6) -> tuple[Any, bool]:
        """Return a value, and whether it belongs in the column."""
        fitting = [*COLUMNS[self.kind][self.column].split(), "none"]
        while True:
            name = self.rng.choice(fitting if self.rng.random() < chance_to_fit else list(VALUES))
            if name in fitting or not self.differs_by_design(name):
                value = VALUES[name](self.rng)
                if not self.is_unreadable(name, value):
                    return value, name in fitting

    def is_unreadable(self, name: str, value: Any) -> bool:
        """Whether PostgreSQL may take the value for a date after 9999, which Python lacks."""
        is_date = self.kind == "postgres" and self.column.startswith(("date", "timestamp"))
        return is_date and name == "int" and value >= 10**8

    def differs_by_design(self, name: str) -> bool:
        """Whether the page on values describes another conversion than the driver's."""
        if self.column.startswith("json"):
            return name in ("bytes", "timedelta")
        if self.is_mysql and self.column == "time(6)" and name == "uuid":
            # MySQL rejects a literal that only starts like a time, but truncates such a parameter.
            return True
        return (
            name
            in {
                # Times in a text column are in ISO 8601, and a datetime's date is not that in UTC.
                "postgres": {
                    "text": ("datetime", "moment", "timedelta"),
                    **dict.fromkeys(("date", "time"), ("moment",)),
                }.get(self.column, ()),
                # PyMySQL drops the time zone.
                "mysql": ("moment",),
                # sqlite3 has no timedelta, and its SQLite may write fewer digits of a float.
                "sqlite": ("timedelta", "float") if self.column == "text" else ("timedelta",),
            }[self.kind]
        )

    def for_driver(self, value: Any) -> Any:
        """Convert what the driver leaves to its user."""
        if self.kind == "mysql" and not self.is_mysql and type(value) in (int, float):
            # MariaDB's JSON is text, and a number is compared with it as in any text column.
            return value
        if self.kind == "postgres" and self.column == "numeric" and isinstance(value, float):
            # The store keeps every digit, whereas the server rounds a float8 to 15.
            return Decimal(repr(value))
        if self.column.startswith("json") and value is not None and not isinstance(value, str):
            plain = json.loads(json.dumps(value, default=text_of))
            return Jsonb(plain) if self.kind == "postgres" else as_json(plain)
        is_text = self.column.startswith(("var", "text", "blob"))
        if self.kind == "mysql" and is_text and isinstance(value, Decimal):
            # As documented, the store compares it as text, whereas a literal is a number.
            return str(value)
        if self.kind == "mysql" and isinstance(value, (dict, list)):
            return as_json(value)
        if self.kind == "sqlite" and isinstance(value, (Decimal, UUID, date, time)):
            return str(value)
        return value

    def reference(self, statement: str, value: Any, number: int) -> list[dict[str, Any]]:
        if self.is_mysql and self.column == "json" and not isinstance(value, (str, type(None))):
            statement = statement.replace("a = ?", "a = CAST(? AS JSON)")
        if self.kind == "postgres" and self.column == "real" and type(value) in NUMBERS:
            # As documented, the store rounds a number that is compared with a `real` column.
            statement = statement.replace("a = ?", "a = CAST(? AS real)")
        if self.kind == "mysql" and isinstance(value, bytes):
            # PyMySQL writes a hexadecimal literal, which a numeric column would read as a number.
            statement = statement.replace("?", "CAST(? AS BINARY)", 1)
        forms = [self.for_driver(value)]
        if self.kind == "postgres":
            # psycopg declares a type for all but a str. The store leaves that to the column.
            is_array = isinstance(value, list)
            text = str(value).lower() if isinstance(value, bool) else text_of(value)
            forms.append(f"{{{str(value)[1:-1]}}}" if is_array else text)
        for form in forms:
            with contextlib.suppress(*DRIVER_ERRORS):
                return self.theirs.sql(statement, [form, number])
        # What the driver rejects may have found and changed nothing in the store either.
        return []

    def comparable(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Parse JSON, which the drivers of MySQL return as text."""
        if self.column != "json":
            return rows
        return [{**row, "a": row["a"] and json.loads(row["a"])} for row in rows]

    async def write(self) -> None:
        statement, route = self.rng.choice(WRITES + WRITES[:1]), self.rng.choice(ROUTES)
        count = self.rng.choice([1, 1, 1, 1, 2, 17])
        drawn = [self.draw(0.6 ** (1 / count)) for _ in range(count)]
        rows = [[value, self.number + index] for index, (value, _) in enumerate(drawn)]
        self.number += count
        returns = statement == WRITES[0] and not self.is_mysql and self.rng.random() < 0.5
        text = statement + " RETURNING *" * returns
        print(self.column, route, text, rows)
        try:
            returned = await self.served.execute(
                route, text, rows if count > 1 else rows[0], many=count > 1
            )
        except TransactionAborted as error:
            assert not all(fits for _, fits in drawn), error
        else:
            self.committed += 1
            for value, number in rows:
                self.reference(statement, value, number)
            if returns:
                query = "SELECT * FROM t WHERE id >= ? ORDER BY id"
                assert returned == await self.served.fetch(query, [rows[0][1]])
        ours, theirs = self.ours.sql(ALL), self.theirs.sql(ALL)
        assert self.comparable(ours) == self.comparable(theirs), "the databases differ"

    async def read(self) -> None:
        value, fits = self.draw()
        print(self.column, READ, [value])
        try:
            found = await self.served.fetch(READ, [value, self.number], typed=True)
        except StoreError as error:
            assert not fits, error
        else:
            expected = self.reference(READ, value, self.number)
            assert [row["id"] for row in found] == [row["id"] for row in expected], "wrong rows"
        # sqlite3 does not convert by the declared type.
        found = await self.served.fetch(ALL, typed=self.kind != "sqlite")
        parsed = found if self.is_mysql else self.comparable(found)
        assert parsed == self.comparable(self.theirs.sql(ALL)), "wrong values"


def text_of(value: Any) -> str:
    return value.isoformat() if isinstance(value, (date, time)) else str(value)


def as_json(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


@pytest.mark.parametrize("kind", KINDS)
def test_a_store_does_what_the_driver_does(kind: str, request: pytest.FixtureRequest) -> None:
    rng = random.Random(seed())
    ours, theirs = Database(kind, request), Database(kind, request)
    migrations = sized(gate=6, long=60, release=300)

    async def scenario() -> None:
        async with ours.served() as served:
            run = Run(served, theirs, rng)
            run.both("CREATE TABLE t (id integer PRIMARY KEY, a integer)")
            done = 0
            for _ in budgeted(range(migrations), 30):
                done += 1
                run.migrate()
                for _ in range(12):
                    await (run.read() if rng.random() < 0.25 else run.write())
            assert run.committed > 3 * done

    asyncio.run(scenario())


async def test_the_checker_detects_a_planted_conversion_or_rejection(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def binds_a_number(store: SqliteStore, query: str, values: Any) -> Any:
        return await fetch(store, query, [int(it) for it in values])

    async def returns_a_number(store: SqliteStore, query: str, values: Any) -> Any:
        return [{**row, "a": int(row["a"])} for row in await fetch(store, query, values)]

    ours, theirs, fetch = (
        Database("sqlite", request),
        Database("sqlite", request),
        SqliteStore.fetch,
    )
    monkeypatch.setitem(globals(), "WRITES", WRITES[:1])
    monkeypatch.setattr(Run, "draw", lambda *_: ("007", True))
    async with ours.served() as served:
        run = Run(served, theirs, random.Random(1))
        run.column = "text"
        run.both("CREATE TABLE t (id integer PRIMARY KEY, a text)")
        await run.write()
        await run.read()
        for method, fault, finding in (
            ("fetch_typed", binds_a_number, "wrong rows"),
            ("fetch", returns_a_number, "wrong values"),
        ):
            with monkeypatch.context() as patch, pytest.raises(AssertionError, match=finding):
                patch.setattr(SqliteStore, method, fault)
                await run.read()
        for effect, finding in (
            ("SELECT RAISE(ABORT, 'a valid value')", "a valid value"),
            ("UPDATE t SET a = a + 0 WHERE id = 0", "the databases differ"),
        ):
            ours.sql(f"CREATE TRIGGER planted AFTER INSERT ON t BEGIN {effect}; END")
            with pytest.raises(AssertionError, match=finding):
                await run.write()
            ours.sql("DROP TRIGGER planted")
