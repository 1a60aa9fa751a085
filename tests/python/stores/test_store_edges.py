"""Values and failures at the edges of what stores accept are reported as they are."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import date, datetime, timedelta

import psycopg
import pytest

from servers.postgres_cluster import PostgresCluster
from unanimity import FileStore, InvalidRequest, PostgresStore, SqliteStore, StoreError
from unanimity._stores.key_pattern import KeyPattern


async def test_text_in_a_boolean_column_stays_text(tmp_path):
    values = [0, 1, "false", "f", 2, None]
    with closing(sqlite3.connect(tmp_path / "rows.db")) as rows, rows:
        rows.execute("CREATE TABLE flags (flag BOOLEAN)")
        rows.executemany("INSERT INTO flags VALUES (?)", [(value,) for value in values])
    store = SqliteStore(tmp_path / "rows.db")
    found = await store.fetch_typed("SELECT flag FROM flags ORDER BY rowid")
    await store.close()
    assert repr([row["flag"] for row in found]) == repr([False, True, "false", "f", 2, None])


@pytest.mark.parametrize("id", [".", "..", "/" * 60 + "a" * 20 + "."])
@pytest.mark.parametrize("pattern", ["facts/{}", "facts/{}/text", "facts/{}.txt"])
def test_an_id_of_dots_has_a_valid_key(id, pattern, tmp_path):
    keys = KeyPattern(pattern, "the keys", FileStore(tmp_path))
    assert keys.id_of(keys.key_of(id)) == id
    assert {"", ".", ".."}.isdisjoint(keys.key_of(id).split("/"))


async def test_an_id_is_not_called_unknown_while_an_outbox_cannot_be_read(make_service):
    with PostgresCluster() as postgres:
        store = PostgresStore(postgres.dsn(postgres.create_database()), serves_outbox=True)
        async with make_service({"rows": store}) as service:
            with pytest.raises(InvalidRequest) as unknown:
                await service.wait_for("order-7")
            assert unknown.value.code == "request.not_found"
            postgres.kill()
            with pytest.raises(StoreError):
                await service.wait_for("order-7")


@pytest.mark.parametrize("style", ["SQL,DMY sql_standard", "German iso_8601", "Postgres postgres"])
async def test_typed_values_do_not_depend_on_the_styles_of_the_server(postgres, style):
    dates, intervals = style.split()
    dsn = postgres.dsn(name := postgres.create_database())
    with psycopg.connect(dsn, autocommit=True) as db:
        db.execute(f"ALTER DATABASE {name} SET DateStyle = '{dates}'")
        db.execute(f"ALTER DATABASE {name} SET IntervalStyle = '{intervals}'")
    store = PostgresStore(dsn)
    found = await store.fetch_typed(
        "SELECT date '2030-02-03' a, ARRAY[timestamp '2030-02-03 04:05'] b, "
        "make_interval(months => -1, days => 2, hours => 1) c, interval '-1.5 s' d"
    )
    await store.close()
    expected = [date(2030, 2, 3), [datetime(2030, 2, 3, 4, 5)], timedelta(days=-28, hours=1)]
    assert list(found[0].values()) == [*expected, timedelta(seconds=-1.5)]


async def test_a_connection_that_breaks_during_a_query_is_an_outage(postgres):
    store = PostgresStore(postgres.dsn(postgres.create_database()))
    with pytest.raises(StoreError) as broken:
        await store.fetch("SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(5)::text")
    with pytest.raises(StoreError) as wrong:
        await store.fetch("SELECT 1 / 0")
    await store.close()
    assert (broken.value.retryable, wrong.value.retryable) == (True, False)
