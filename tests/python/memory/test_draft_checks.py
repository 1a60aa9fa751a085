"""Every store tells a draft which check has failed, regardless of the words in its messages."""

from __future__ import annotations

import pytest

from unanimity import (
    CoordinationService,
    DraftOutdated,
    FileStore,
    MemoryStore,
    MySqlStore,
    PostgresStore,
    RedisStore,
    SqliteStore,
    TransactionAborted,
)
from unanimity.staged import StagedStore

TABLE = "CREATE TABLE notes (id varchar(50) PRIMARY KEY)"


class Shelf(StagedStore):
    def read(self, key):
        return None

    def write(self, key, value):
        raise AssertionError("the draft only checks")

    def delete(self, key):
        raise AssertionError("the draft only checks")


async def approve(store, tmp_path, function):
    stores = {"drafts": SqliteStore(tmp_path / "drafts.db"), "store": store}
    async with CoordinationService(stores, journal="memory:") as service:
        if isinstance(store, SqliteStore):
            async with service.transaction() as tx:
                tx.on(store).execute(TABLE)
        draft = service.draft("A change")
        await draft.add(function)
        await (await draft.propose("editors")).approve(by="bob")


@pytest.mark.parametrize("kind", ["memory", "files", "redis", "staged"])
async def test_only_the_failed_check_of_a_key_is_named(kind, request, tmp_path):
    store = {
        "memory": MemoryStore,
        "files": lambda: FileStore(tmp_path / "files"),
        "redis": lambda: RedisStore(request.getfixturevalue("redis").fresh_url()),
        "staged": lambda: Shelf(tmp_path / "staging.db"),
    }[kind]()

    def check(tx):
        tx.add("store", "check", key="a", exists=False)
        tx.add("store", "check", key="a b", exists=True)

    with pytest.raises(DraftOutdated) as caught:
        await approve(store, tmp_path, check)
    assert caught.value.keys == [("store", "a b")]


@pytest.fixture(params=["sqlite", "postgres", pytest.param("mariadb", marks=pytest.mark.long)])
def rows(request, tmp_path):
    if request.param == "sqlite":
        return SqliteStore(tmp_path / "rows.db")
    kind = PostgresStore if request.param == "postgres" else MySqlStore
    return kind(request.getfixturevalue(request.param).database_with(TABLE))


async def test_an_unexpected_number_of_rows_outdates_a_draft(rows, tmp_path):
    with pytest.raises(DraftOutdated) as caught:
        await approve(
            rows, tmp_path, lambda tx: tx.on(rows).execute("DELETE FROM notes", expect_rows=1)
        )
    assert caught.value.keys == [("store", "DELETE FROM notes")]


async def test_an_error_that_only_mentions_expect_rows_does_not(rows, tmp_path):
    with pytest.raises(TransactionAborted):
        await approve(rows, tmp_path, lambda tx: tx.on(rows).execute("DELETE FROM expect_rows"))
