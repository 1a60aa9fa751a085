"""A store reports a damaged identity, and a file that another store uses."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from suite_rules import integration_if
from unanimity import TransactionAborted, UnanimityError
from unanimity.stores import FileStore, RedisStore, SqliteStore


@pytest.mark.parametrize(
    "damage",
    [
        integration_if("key" in it, it)
        for it in ("file", "unreadable file", "row", "key", "key of a list")
    ],
)
async def test_a_damaged_identity_is_an_error(damage: str, make_service, tmp_path: Path, request):
    make, address = (SqliteStore if damage == "row" else FileStore), tmp_path / "data"
    if "key" in damage:
        redis = request.getfixturevalue("redis")
        make, address = RedisStore, redis.fresh_url()
        request.addfinalizer(lambda: redis.ask("FLUSHDB", url=address))
    change = {"statement": "SELECT 1"} if damage == "row" else {"key": "a", "value": "b"}

    async def write() -> None:
        service = make_service({"data": make(address, "data")})
        async with service, service.transaction() as tx:
            tx.add("data", "execute" if damage == "row" else "put", **change)

    await write()
    if damage == "row":
        with closing(sqlite3.connect(address)) as database, database:
            database.execute("UPDATE unanimity_settings SET value = 'x' WHERE name = 'created_at'")
    elif damage == "key":
        redis.ask("SET", "unanimity:created", "x", url=address)
    elif damage == "key of a list":
        redis.ask("DEL", "unanimity:created", url=address)
        redis.ask("LPUSH", "unanimity:created", "x", url=address)
    else:
        [file] = address.rglob("created")
        file.write_bytes(b"x" if damage == "file" else b"\xff")
    with pytest.raises(UnanimityError, match=r"created|WRONGTYPE"):
        await write()


async def test_two_stores_on_one_file_are_named(make_service, tmp_path: Path):
    (tmp_path / "link").symlink_to(tmp_path)
    stores = {
        "a": SqliteStore(tmp_path / "t.db", "a"),
        "b": SqliteStore(tmp_path / "link/t.db", "b"),
    }
    async with make_service(stores) as service:
        for name in stores:
            async with service.transaction() as tx:
                tx.add(name, "execute", statement=f"CREATE TABLE {name} (n)")
        with pytest.raises(TransactionAborted, match="use the same file"):
            async with service.transaction(timeout_seconds=5) as tx:
                for name in stores:
                    tx.add(name, "execute", statement=f"INSERT INTO {name} VALUES (1)")
        async with service.transaction() as tx:
            tx.add("b", "execute", statement="INSERT INTO a VALUES (2)")
        assert await stores["a"].fetch("SELECT n FROM a UNION SELECT n FROM b") == [{"n": 2}]
