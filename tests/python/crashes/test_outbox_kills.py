"""Outbox rows are applied once and in order, whichever process is killed.

The rows omit every column that has a default. The serving processes share one journal and one
SQLite file, whose barrier discards repeated effects. Invariant: every process started here is
killed at the end.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from boundary.programs import line_of, start_forked
from servers.outbox_databases import NAMES, OutboxDatabase, make_database
from suite import sized
from waiting import eventually

KEYS = 4
ROWS = sized(gate=20, long=60)

SERVER = """
from unanimity.stores import MySqlStore, PostgresStore

async def main():
    rows = SqliteStore("effects.db", "effects")
    outbox = {outbox}
    async with CoordinationService({{"effects": rows, "people": outbox}}, journal="journal.db"):
        print("serves", flush=True)
        await asyncio.sleep(3600)

asyncio.run(main())
"""


# Inserts application rows, each in one transaction with an outbox row.
WRITER = """
import itertools
from servers.outbox_databases import {kind}

database = {kind}({place!r})
connection = database.connect()
for number in itertools.count({first}):
    cursor = connection.cursor()
    cursor.execute(f"INSERT INTO orders VALUES ({{number}})")
    cursor.execute({insert!r}.replace("1000000", str(number)))
    connection.commit()
    cursor.close()
"""


def insert(number: int) -> str:
    """Build an outbox row whose effect adds a row each time it is applied."""
    key = f"k{number % KEYS}"
    operation = {
        "store": "effects",
        "type": "execute",
        "key": key,
        "statement": "INSERT INTO effect (number, key) VALUES (?, ?)",
        "parameters": [number, key],
    }
    return (
        "INSERT INTO unanimity_outbox (id, participating_stores, operations) "
        f"VALUES ('r{number}', '[\"effects\"]', '{json.dumps([operation])}')"
    )


@pytest.fixture(params=NAMES)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> OutboxDatabase:
    return make_database(request.param, request, tmp_path)


@pytest.fixture
def effects(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    connection = sqlite3.connect(tmp_path / "effects.db", isolation_level=None)
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute("CREATE TABLE effect (n INTEGER PRIMARY KEY, number INTEGER, key TEXT)")
    yield connection
    connection.close()


def has_done(effects: sqlite3.Connection, count: int) -> Callable[[], bool]:
    return lambda: len(done(effects)) >= count


def done(effects: sqlite3.Connection) -> list[tuple[int, str]]:
    return effects.execute("SELECT number, key FROM effect ORDER BY n").fetchall()


def by_key(rows: list[tuple[int, str]]) -> dict[str, list[int]]:
    return {
        f"k{key}": [number for number, name in rows if name == f"k{key}"] for key in range(KEYS)
    }


@pytest.mark.sampled(every=3)
def test_each_row_is_done_once_and_in_the_order_of_its_key_whatever_is_killed(
    database: OutboxDatabase, effects: sqlite3.Connection, tmp_path: Path
) -> None:
    source, written = SERVER.format(outbox=database.source("people")), 0
    for _ in range(sized(gate=2, long=4)):
        with start_forked(source, tmp_path) as process:
            line_of(process, "serves")
            database.run(*map(insert, range(written, written + ROWS)), each=True)
            written += ROWS
            # This usually kills it in the middle of its work.
            eventually(has_done(effects, written - ROWS // 2), "half of the rows are done")
            process.kill()
            process.wait()
    with start_forked(source, tmp_path):
        eventually(lambda: database.left() == 0, "the outbox is empty")
        eventually(has_done(effects, written), "all is done")
    rows = done(effects)
    assert sorted(number for number, _ in rows) == list(range(written)), "each of them once"
    assert by_key(rows) == {f"k{key}": list(range(key, written, KEYS)) for key in range(KEYS)}


@pytest.mark.sampled(every=3)
def test_two_processes_that_serve_one_outbox_do_each_row_once_though_they_are_killed(
    database: OutboxDatabase, effects: sqlite3.Connection, tmp_path: Path
) -> None:
    source, written = SERVER.format(outbox=database.source("people")), 0
    with start_forked(source, tmp_path) as survivor:
        line_of(survivor, "serves")
        for _ in range(sized(gate=1, long=3)):
            with start_forked(source, tmp_path) as process:
                line_of(process, "serves")
                database.run(*map(insert, range(written, written + ROWS)))
                written += ROWS
                eventually(has_done(effects, written - ROWS // 2), "half of the rows are done")
                process.kill()
                process.wait()
        eventually(has_done(effects, written), "all is done")
        eventually(lambda: database.left() == 0, "the outbox is empty")
    assert sorted(number for number, _ in done(effects)) == list(range(written))


@pytest.mark.sampled(every=3)
def test_a_request_is_done_exactly_if_the_killed_program_had_committed_it(
    database: OutboxDatabase, effects: sqlite3.Connection, tmp_path: Path
) -> None:
    database.run("CREATE TABLE orders (number INT)")
    count = "SELECT count(*) FROM orders"
    with start_forked(SERVER.format(outbox=database.source("people")), tmp_path) as server:
        line_of(server, "serves")
        for turn in range(sized(gate=1, long=3)):
            first, before = turn * 100_000, database.query(count)[0][0]
            # The writer replaces the number in this statement.
            source = WRITER.format(
                kind=type(database).__name__,
                place=database.place,
                first=first,
                insert=insert(1_000_000),
            )

            def has_written(before: int = before) -> bool:
                return bool(database.query(count)[0][0] > before + 20)

            with start_forked(source, tmp_path) as writer:
                eventually(has_written, "the program has written")
                writer.kill()
                writer.wait()
        orders: list[int] = []
        numbers: list[int] = []

        def is_settled() -> bool:
            # The server may still be executing the killed writer's last commit.
            numbers[:] = sorted(number for number, _ in done(effects))
            orders[:] = sorted(number for (number,) in database.query("SELECT number FROM orders"))
            return database.left() == 0 and len(numbers) >= len(orders)

        eventually(is_settled, "all is done")
    assert numbers == orders
