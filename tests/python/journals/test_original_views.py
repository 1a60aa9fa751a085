"""`migrate --original-views` creates views that answer queries written for the original tables."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

import suite
from operating.cli_journals import run_forked
from servers.journal_databases import journal_dsn
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationService,
    LockType,
    MemoryStore,
    PostgresLockManager,
    UnanimityError,
    durable,
)
from waiting import until

DDL = (suite.ROOT / "tests/python/support/samples/original-tables.sql").read_text("utf-8")
COLUMNS = """
    SELECT table_name, column_name, udt_name, character_maximum_length
    FROM information_schema.columns WHERE table_schema = %s ORDER BY table_name, ordinal_position
"""


@pytest.fixture
def dsn(postgres: PostgresCluster) -> str:
    return journal_dsn(postgres)


@pytest.fixture
def database(dsn: str) -> Iterator[psycopg.Connection[Any]]:
    """A connection that finds the views, which the printed SQL has created."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute(run_forked("migrate", "--print-sql", "--original-views=design").stdout)
        connection.execute("SET search_path = design")
        yield connection


def test_the_views_have_exactly_the_original_columns(dsn: str, database: Any) -> None:
    database.execute(f"CREATE SCHEMA reference; SET search_path = reference; {DDL}")
    expected = database.execute(COLUMNS, ["reference"]).fetchall()
    assert len({row[0] for row in expected}) == 5
    tables = database.execute(COLUMNS, ["public"]).fetchall()
    database.execute("DROP VIEW design.consensus_log")
    for schema in ("design", 'My "odd" \'s\\ $unanimity$ %s'):
        done = run_forked("migrate", "--journal", dsn, "--original-views", schema)
        assert (done.returncode, done.stderr) == (0, "")
        assert database.execute(COLUMNS, [schema]).fetchall() == expected
    assert database.execute(COLUMNS, ["public"]).fetchall() == tables
    for view in {row[0] for row in expected}:
        with pytest.raises(psycopg.Error, match="cannot delete from view"):
            database.execute(f"DELETE FROM design.{view}")


async def test_jsonb_operators_work_whatever_is_stored(dsn: str, database: Any) -> None:
    choices = random.Random(suite.seed()).choices
    pieces = ["\0", "\\", "u0000", "u005c", '"', "\xe9", "\N{GRINNING FACE}"]
    texts = ["\0", "\\u0000", *("".join(choices(pieces, k=6)) for _ in range(60))]
    id = "i" * 128
    async with CoordinationService({"facts": MemoryStore()}, journal=dsn, workflows=[]) as service:
        await service.schedule(durable.remote("tidy"), id="nightly", every_seconds=86_400)
        async with service.transaction(id, metadata={"tenant": "acme", "note": "\0"}) as tx:
            for number, text in enumerate(texts):
                tx.on("facts").put(f"key-{number}", text)
    found = database.execute(
        """SELECT coordination_id, metadata @> '{"tenant": "acme"}', metadata ? 'note',
        operations @> '[{"store": "facts", "key": "key-1"}]', jsonb_array_length(operations)
        FROM coordination_transactions"""
    )
    assert found.fetchall() == [(id, True, True, True, len(texts))]
    rows = database.execute(
        "SELECT operation_id, operation_data ->> 'value' FROM coordination_operations "
        "ORDER BY sequence_number"
    )
    assert list(dict(rows.fetchall()).values()) == [it.replace("\0", "\\u0000") for it in texts]


async def test_waiters_are_numbered_from_one_with_upgrades_first(dsn: str, database: Any) -> None:
    resource = "r" * 200

    def waiters() -> dict[str, int]:
        query = "SELECT requester_id, position_in_queue FROM lock_wait_queue"
        return dict(database.execute(query).fetchall())

    async with PostgresLockManager(dsn) as locks:
        for holder in ("ann", "bob"):
            assert await locks.acquire_lock(resource, LockType.SHARED, holder)
        calls = []
        for waiter in ("eve", "ann"):
            calls.append(
                asyncio.ensure_future(locks.acquire_lock(resource, LockType.EXCLUSIVE, waiter))
            )
            await until(lambda: len(waiters()) == len(calls))
        assert waiters() == {"ann": 1, "eve": 2}
        assert database.execute("SELECT DISTINCT lock_id FROM distributed_locks").rowcount == 2
    await asyncio.gather(*calls, return_exceptions=True)


def test_an_unsuitable_schema_is_rejected_and_nothing_is_created(
    dsn: str, database: Any, tmp_path: Path
) -> None:
    database.execute("CREATE SCHEMA mine; CREATE VIEW mine.consensus_log AS SELECT 1")
    count = "SELECT (SELECT count(*) FROM pg_views), count(*) FROM pg_namespace"
    before = database.execute(count).fetchall()
    for journal, schema, message in (
        (dsn, "public", "already exists"),
        (dsn, "mine", "mine.consensus_log already exists"),
        (f"{dsn}?options=-csearch_path%3Dpublic", "postgres", "named after their role"),
        (f"{dsn}?options=-csearch_path%3Dfirst,public", "first", "search_path"),
        (dsn, "s" * 64, "63 bytes"),
        (str(tmp_path / "journal.db"), "design", "only to a journal in PostgreSQL"),
    ):
        done = run_forked("migrate", "--journal", journal, "--original-views", schema)
        assert done.returncode != 0
        assert message in done.stderr
    assert database.execute(count).fetchall() == before


async def test_an_original_table_with_another_index_is_not_replaced(postgres: Any) -> None:
    dsn = postgres.dsn(postgres.create_database())
    with psycopg.connect(dsn, autocommit=True) as database:
        database.execute(f"{DDL}; CREATE INDEX by_term ON consensus_log (term_number)")
        with pytest.raises(UnanimityError, match="'consensus_log' that unanimity did not create"):
            await CoordinationService({}, journal=dsn).start()
        database.execute("DROP INDEX by_term")
    async with CoordinationService({}, journal=dsn):
        pass
