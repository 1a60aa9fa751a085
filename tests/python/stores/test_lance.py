"""`LanceStore` on the real engine: values, existing tables, processes, durability and erasure."""

from __future__ import annotations

import asyncio
import json
import random
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from suite import budgeted, seed
from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidRequest,
    PrepareRequest,
    TransactionAborted,
)
from unanimity.memory import Memory
from unanimity.stores import LanceStore, SqliteStore

pytestmark = pytest.mark.long("clients")

ODD = ["'", "''", '"', "\\", "\\'", "`", "\0", "\n", "%", "é😀", " ", "==", "') OR ('1'='1", "--"]
WRITER = """
import sys
from unanimity.stores import LanceStore
store = LanceStore("lance", "texts", staging="staging.db")
for number in range(int(sys.argv[2])):
    store.write(f"{sys.argv[1]}-{number}", {"vector": [number, 1]})
store.delete(f"{sys.argv[1]}-0")
"""
COMMITTER = """
import asyncio
from unanimity.stores import LanceStore
asyncio.run(LanceStore("lance", "texts", staging="staging.db").commit_transaction("t"))
"""


def store_in(folder: Path, **options: Any) -> LanceStore:
    return LanceStore(folder / "lance", "texts", staging=folder / "staging.db", **options)


def point(**payload: Any) -> dict[str, Any]:
    return {"vector": [1, 0], "payload": payload}


def put(store: LanceStore, key: str, **payload: Any) -> None:
    async def work() -> None:
        service = CoordinationService({"texts": store}, journal="memory:")
        async with service, service.transaction() as tx:
            tx.on(store).put(key, [1, 0], payload)

    asyncio.run(work())


def vote(store: LanceStore, id: str, key: str, value: Any) -> Any:
    operations = [{"type": "put", "key": key, "value": value, "operation_id": "put"}]
    request = PrepareRequest(transaction_id=id, operations=operations, timeout_seconds=300)
    return asyncio.run(store.prepare_transaction(request)).vote


def files_with(folder: Path, text: bytes) -> list[Path]:
    files = (folder / "lance").rglob("*")
    return [file for file in files if file.is_file() and text in file.read_bytes()]


@pytest.mark.parametrize("rows", [0, 2100], ids=["scanned", "indexed"])
def test_reads_and_searches_agree_with_a_dict(rows: int, tmp_path: Path) -> None:
    chance = random.Random(seed())
    columns = {"key": "Order", "vector": "myVector", "payload": "select"}
    store, reader = store_in(tmp_path, columns=columns), store_in(tmp_path, columns=columns)
    keys = [*ODD, *("".join(chance.choices(ODD, k=3)) for _ in range(20)), "k" * 4096]
    values = [None, True, 1, "1", 0.1, 1 << 70, {"a": [None]}, *ODD[:4]]
    model = {f"{number}": point(other=1) for number in range(rows)}
    assert asyncio.run(reader.nearest([0, 0])) == []
    assert list(reader.read_keys("")) == []
    store.write_many(model)
    for _ in budgeted(range(80)):
        key = chance.choice(keys)
        if chance.random() < 0.25:
            model.pop(key, None)
            store.delete(key)
        else:
            vector = [chance.randrange(99), 0]
            model[key] = {"vector": vector, "payload": {"it's": chance.choice(values)}}
            store.write(key, model[key])
        assert reader.read(key) == model.get(key)
        among = chance.choice([None, chance.choices(keys, k=chance.randrange(30))])
        where = chance.choice([None, {"it's": chance.sample(values, 3)}])
        expected = sorted(
            one["vector"][0] ** 2
            for key, one in model.items()
            if among is None or key in among
            if not where or json.dumps(one["payload"].get("it's")) in map(json.dumps, where["it's"])
        )
        found = asyncio.run(reader.nearest([0, 0], 3, where, among=among))
        assert [match.score for match in found] == expected[:3]
        assert all(match.payload == model[match.key]["payload"] for match in found)
    assert sorted(reader.read_keys("")) == sorted(model)
    assert reader._read_each(list(model)) == model
    assert len(store.table.list_indices()) == bool(rows)


def test_the_largest_row_fits_into_an_indexed_table(tmp_path: Path) -> None:
    store, large = store_in(tmp_path), point(text="a" * ((24 << 20) - 100))
    store.write_many({f"{number}": point() for number in range(2100)})
    for _ in range(2):
        store.write("1", large)
    assert store._clean_traces([]) == []
    assert store.read("1") == large


def existing_table(folder: Path, is_note_required: bool = False) -> Any:
    """A table with a typed payload, as cognee creates it, and one more column."""
    arrow = import_module("pyarrow")
    fields = [
        arrow.field("text", arrow.string(), nullable=False),
        ("version", arrow.int32()),
        ("weight", arrow.float32()),
        ("at", arrow.timestamp("us")),
        ("sets", arrow.list_(arrow.field("item", arrow.string(), nullable=False))),
    ]
    schema = arrow.schema(
        [
            arrow.field("id", arrow.string(), nullable=False),
            arrow.field("note", arrow.binary(), nullable=not is_note_required),
            ("vector", arrow.list_(arrow.float32(), 2)),
            ("payload", arrow.struct(fields)),
        ]
    )
    payload = {"text": "salt", "weight": 0.1, "at": datetime(2020, 1, 2), "sets": ["a"]}
    rows = [{"id": "sea", "note": b"\xff", "vector": [1, 0], "payload": payload}]
    database = import_module("lancedb").connect(folder / "lance")
    return database.create_table("texts", arrow.Table.from_pylist(rows, schema))


def test_an_existing_table_keeps_its_schema_and_other_columns(tmp_path: Path) -> None:
    table, store = existing_table(tmp_path), store_in(tmp_path)
    [before] = table.to_arrow().to_pylist()
    put(store, "sea", **store.read("sea")["payload"], version=2)
    before["payload"]["version"] = 2
    assert store.table.to_arrow().to_pylist() == [before]
    put(store, "tea", text="green")
    assert store.read("tea") == point(text="green")
    assert [one.key for one in asyncio.run(store.nearest([0, 1], where={"version": 2}))] == ["sea"]
    assert store.table.schema == table.schema
    store.table.add_columns({"unanimity_payload": "CAST(NULL AS string)"})
    put(store, "sea", text="salt", version=None, subject="ann")
    assert store.read("sea") == point(text="salt", version=None, subject="ann")


@pytest.mark.parametrize(
    ("key", "payload", "reason"),
    [
        ("new", {}, "'note' requires a value"),
        ("sea", {"text": None}, "requires the payload field 'text'"),
        ("sea", {"subject": "ann"}, "add_columns"),
        ("sea", {"version": None}, "cannot store None"),
        *(("sea", {"version": one}, "cannot hold") for one in (1.5, 1 << 40, "1", True)),
        *(("sea", {"weight": one}, "cannot hold") for one in (0.1, True)),
        *(("sea", {"sets": one}, "cannot hold") for one in ("ab", [None])),
        ("sea", {"at": "2020-01-02T00:00:00+02:00"}, "cannot hold"),
    ],
)
def test_what_an_existing_table_cannot_hold_aborts(
    key: str, payload: dict[str, Any], reason: str, tmp_path: Path
) -> None:
    table, store = existing_table(tmp_path, is_note_required=True), store_in(tmp_path)
    with pytest.raises(TransactionAborted, match=reason):
        put(store, key, **{"text": "salt", **payload})
    assert store.table.version == table.version


def test_invalid_arguments_are_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    valid: dict[str, Any] = {"path": tmp_path, "table": "t", "staging": tmp_path / "staging.db"}
    for name, value in (
        ("path", "memory://"),
        ("table", "a/b"),
        ("distance", "near"),
        ("columns", {"id": "key"}),
        ("columns", {"key": "vector"}),
        ("keep_versions_seconds", 0),
    ):
        with pytest.raises(ConfigError, match=f"{name} must"):
            LanceStore(**{**valid, name: value})
    existing_table(tmp_path)
    with pytest.raises(TransactionAborted, match="'note' must be a string, but is binary"):
        put(store_in(tmp_path, columns={"key": "note"}), "sea")
    with pytest.raises(InvalidRequest, match="has 3 dimensions"):
        asyncio.run(store_in(tmp_path).nearest([1, 2, 3]))
    monkeypatch.setattr("lancedb.__version__", "0.25.0")
    with pytest.raises(ConfigError, match="--upgrade lancedb"):
        store_in(tmp_path)


def test_only_a_commit_fixes_the_dimensions_of_a_new_table(tmp_path: Path) -> None:
    store = store_in(tmp_path)
    assert vote(store, "a", "a", point()) == "COMMIT"
    assert vote(store, "b", "b", {"vector": [1, 2, 3]}) == "ABORT"
    asyncio.run(store.abort_transaction("a"))
    assert vote(store, "c", "c", {"vector": [1, 2, 3]}) == "COMMIT"


def test_processes_write_while_another_reads_and_purges(tmp_path: Path) -> None:
    store = store_in(tmp_path)
    commands = [[sys.executable, "-c", WRITER, name, "40"] for name in "ab"]
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(subprocess.check_call, one, cwd=tmp_path) for one in commands]
        seen: set[str] = set()
        while not all(writer.done() for writer in writers):
            purge = pool.submit(store_in(tmp_path)._clean_traces, [])
            for _ in range(20):
                now = {one.key for one in asyncio.run(store.nearest([1, 0], 99))}
                assert seen <= now
                seen = now - {"a-0", "b-0"}
            assert purge.result() == []
        assert [writer.result() for writer in writers] == [0, 0]
    assert sorted(store.read_keys("")) == sorted(f"{a}-{n}" for a in "ab" for n in range(1, 40))


def test_every_file_is_synced_before_it_is_published(tmp_path: Path) -> None:
    trace = ["strace", "-fy", "--seccomp-bpf", "-o", "trace", "-e", "fsync,/^rename,linkat"]
    subprocess.check_call([*trace, sys.executable, "-c", WRITER, "a", "40"], cwd=tmp_path)
    synced, unsynced_folders, published = set(), set(), 0
    for line in (tmp_path / "trace").read_text().splitlines():
        if found := re.search(r"fsync\(\d+<(.*?)>", line):
            synced.add(found[1])
            unsynced_folders.discard(found[1])
        elif paths := re.findall(r'"([^"]*texts\.lance/[^"]*)"', line):
            assert paths[0] in synced, line
            assert not (paths[1].endswith(".manifest") and unsynced_folders), line
            unsynced_folders.add(str(Path(paths[1]).parent))
            published += 1
    assert published > 80 and not unsynced_folders
    # Forty writes include a compaction.
    assert store_in(tmp_path).table.stats()["fragment_stats"]["num_fragments"] < 20


@pytest.mark.parametrize("call", ["/^rename", "linkat", "/^unlink"])
@pytest.mark.parametrize("is_new", [True, False], ids=["new-table", "old-table"])
def test_a_commit_killed_inside_lance_is_repeated_and_can_be_erased(
    call: str, is_new: bool, tmp_path: Path
) -> None:
    store = store_in(tmp_path)
    if not is_new:
        store.write("old", point())
    assert vote(store, "t", "SECRET", point(text="SECRET")) == "COMMIT"
    kill = ["strace", "-fo", "trace", "-e", call, "-e", f"inject={call}:signal=KILL"]
    assert subprocess.call([*kill, sys.executable, "-Bc", COMMITTER], cwd=tmp_path) == -9
    assert "texts.lance" in (tmp_path / "trace").read_text()
    assert asyncio.run(store.commit_transaction("t")).status == "SUCCESS"
    assert sorted(store.read_keys("")) == (["SECRET"] if is_new else ["SECRET", "old"])
    store.delete("SECRET")
    assert store._clean_traces(["SECRET"]) == []
    assert files_with(tmp_path, b"SECRET") == []


@pytest.mark.parametrize("rows", [0, 50, 2100])
@pytest.mark.parametrize("is_merged", [False, True])
def test_erase_removes_the_bytes_from_every_file(
    rows: int, is_merged: bool, tmp_path: Path
) -> None:
    store = store_in(tmp_path)
    others = {f"{number}": point() for number in range(rows)}
    vector = list(memoryview(b"VECTORS?").cast("f"))

    async def work() -> None:
        async with Memory(SqliteStore(tmp_path / "rows.db"), store, journal="memory:") as memory:
            await memory.remember("SECRET", "ill", vector, subject="ann", metadata={"a": "EARLIER"})
            await memory.revise("SECRET", metadata={"a": "CURRENT"})
            store.write_many(others)
            if is_merged:
                store.table.optimize()
            secrets = (b"SECRET", b"EARLIER", b"CURRENT", b"VECTORS?")
            assert all(files_with(tmp_path, secret) for secret in secrets)
            assert (await memory.erase("ann")).left == []
            assert [file for one in secrets for file in files_with(tmp_path, one)] == []
            # Compression could hide the bytes from the search.
            assert store.table.stats()["num_deleted_rows"] == 0
            assert store._read_each(list(store.read_keys(""))) == others

    asyncio.run(work())


def test_neither_erasure_nor_compaction_splits_a_large_fragment(tmp_path: Path) -> None:
    database = import_module("lancedb").connect(tmp_path / "lance")
    rows = [{"id": f"{number}", "vector": [1.0, 0.0], "payload": "{}"} for number in range(20_000)]
    database.create_table("texts", rows)
    store = store_in(tmp_path)

    def fragments() -> int:
        return int(store.table.stats()["fragment_stats"]["num_fragments"])

    store.delete("0")
    assert store._clean_traces(["0"]) == []
    assert fragments() == 1 and store.table.stats()["num_deleted_rows"] == 0
    # A change of this size is followed by a compaction.
    store._delete_each([f"{number}" for number in range(4000)])
    assert fragments() == 1 and store.table.count_rows() == 16_000


def test_erase_reports_the_tags_and_indexes_of_the_user(tmp_path: Path) -> None:
    store = store_in(tmp_path)
    store.write_many({"a": point(text="SECRET"), "b": point()})
    store.table.create_index("id", config=import_module("lancedb.index").BTree(), name="mine")
    store.table.tags.create("release", store.table.version)
    store.delete("a")
    [tag, index] = store._clean_traces(["a"])
    assert "release" in tag and "'mine'" in index
    store.table.tags.delete("release")
    assert store._clean_traces([]) == []
    assert files_with(tmp_path, b"SECRET") == []
