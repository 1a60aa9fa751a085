"""`LadybugStore` on the real engine: conformance, refusals, recovery and comparison."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from servers.client_stores import CYPHER
from servers.graph_stores import make_ladybug
from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidRequest,
    PrepareRequest,
    SqliteStore,
    StoreError,
)
from unanimity._stores.clients.ladybug import LadybugStore
from unanimity.testing import check_store

pytestmark = pytest.mark.long("clients")

NAMES = "MATCH (t:Text) RETURN t.name ORDER BY t.name"


def store_in(folder: Path, staging: str = "staging.db") -> LadybugStore:
    return make_ladybug(str(folder), str(folder / staging))


def execute(statement: Any, **parameters: Any) -> dict[str, Any]:
    return {"type": "execute", "statement": statement, "parameters": parameters}


def create(name: str) -> dict[str, Any]:
    return execute("CREATE (:Text {name: $name}); // it's a comment; $none", name=name)


async def prepare(store: LadybugStore, id: str, *operations: dict[str, Any]) -> Any:
    return await store.prepare_transaction(PrepareRequest(id, list(operations), 30))


def test_it_passes_every_conformance_check(tmp_path: Path) -> None:
    report = check_store(make_ladybug, str(tmp_path), str(tmp_path / "staging.db"), words=CYPHER)
    assert {result.state for result in report.duties} == {"kept"}, report


def test_what_cannot_succeed_is_rejected_before_the_vote(tmp_path: Path) -> None:
    cases = [
        (create("a"), "duplicated primary key"),
        (execute("CREATE (:Text {value: 'a'})"), "primary key"),
        (execute("CREATE (:Missing {name: 'a'})"), "does not exist"),
        (execute("MATCH (t:Text) SOT t.value = 1"), "Parser exception"),
        (execute("MATCH (t:Text) RETURN CAST(t.name AS INT64)"), "Conversion exception"),
        (execute("RETURN 1 / 0"), "by zero"),
        (execute("/* MATCH */ commit"), "can be rolled back"),
        (execute("CALL threads=1"), "can be rolled back"),
        (execute("RETURN ';'; COMMIT"), "several statements"),
        (execute(None), "non-empty Cypher string"),
        (execute("RETURN $a"), "$a has no value"),
        (execute("RETURN $a", a=["01", 2]), "mixes int and str"),
        (execute("RETURN $a", a=[{"x": 1}, {"y": 1}]), "the same keys"),
        (execute("RETURN $a", a=2**63), "exceeds 64 bits"),
        (execute("RETURN $a", a=float("nan")), "JSON cannot represent"),
        ({"type": "put"}, "unknown operation"),
        ({"type": "check", "statement": NAMES}, "returned no rows"),
        ({"type": "check", "statement": "RETURN 1", "exists": False}, "returned a row"),
        ({**create("b"), "type": "check"}, "read-only"),
    ]

    async def work() -> None:
        store = store_in(tmp_path)
        for number, (operation, reason) in enumerate(cases):
            answer = await prepare(store, str(number), create("a"), operation)
            assert answer.vote == "ABORT" and reason in answer.reason, operation
        with pytest.raises(InvalidRequest, match="read-only"):
            await store.fetch("CREATE (:Text {name: 'a'})")
        assert await store.fetch(NAMES) == [] == await store.list_prepared_transactions()
        await store.close()

    asyncio.run(work())


def test_a_commit_is_atomic_and_applied_once(tmp_path: Path) -> None:
    async def work() -> None:
        store = store_in(tmp_path)
        await prepare(store, "first", create("a"))
        await prepare(store, "second", create("b"), create("a"))
        # As if the process had been killed before it recorded the commit.
        store._apply(store._staging.changes("first"))
        await store.close()
        assert (await store.commit_transaction("first")).status == "SUCCESS"
        assert "is held" in str((await store.commit_transaction("second")).error_message)
        assert await store.fetch(NAMES) == [["a"]]
        await store.settle_held("second", "abort")
        assert await store.fetch("MATCH (d:UnanimityDone) RETURN d") == []
        await store.close()

    asyncio.run(work())


def test_a_commit_that_was_killed_while_writing_the_log_is_completed(tmp_path: Path) -> None:
    names = sorted(f"name {number}" for number in range(200))

    async def work() -> None:
        store, log = store_in(tmp_path), tmp_path / "graph.lbug.wal"
        await prepare(store, "t", *map(create, names))
        await store.close()
        changes = store._staging.changes("t")
        store._apply(changes)
        data, written = (tmp_path / "graph.lbug").read_bytes(), log.read_bytes()
        await store.close()
        for length in (0, 9, 100, *range(4096, len(written), 4096), len(written) - 1):
            (tmp_path / "graph.lbug").write_bytes(data)
            log.write_bytes(written[:length])
            store._apply(changes)
            assert await store.fetch(NAMES) == [[name] for name in names]
            await store.close()

    asyncio.run(work())


def test_a_database_is_shared_within_a_process_but_not_between_processes(tmp_path: Path) -> None:
    path = tmp_path / "graph.lbug"
    hold = "import ladybug, sys; it = ladybug.Database(sys.argv[1]); print(); sys.stdin.read()"

    async def work() -> None:
        first = LadybugStore(path, staging=tmp_path / "first.db")
        command = [sys.executable, "-uc", hold, str(path)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
            assert other.stdout is not None and other.stdout.readline()
            with pytest.raises(StoreError, match=r"another process has .*graph\.lbug open"):
                await first.fetch("RETURN 1")
        second = store_in(tmp_path)
        third = LadybugStore(first.database, staging=tmp_path / "third.db")
        assert first.database is second.database
        for store in (third, second, first):
            assert await store.fetch(NAMES) == []
            await store.close()

    asyncio.run(work())


@pytest.mark.parametrize("database", [None, "", ":memory:", "bolt://graph", "staging.db"])
def test_it_requires_a_file_of_its_own(database: Any) -> None:
    with pytest.raises(ConfigError, match="database"):
        LadybugStore(database, staging="staging.db")


@pytest.mark.parametrize("kind", ["STRING", "INT64"])
def test_any_node_table_is_compared_repaired_and_erased(tmp_path: Path, kind: str) -> None:
    async def work() -> None:
        rows, graph = SqliteStore(tmp_path / "rows.db"), store_in(tmp_path)
        keys = {"rows": "notes.id", "graph": "Note.id"}
        async with CoordinationService(
            {"rows": rows, "graph": graph}, journal="memory:"
        ) as service:
            async with service.transaction() as tx:
                tx.on(rows).execute("CREATE TABLE notes (id INTEGER PRIMARY KEY, subject)")
                tx.on(rows).execute("INSERT INTO notes VALUES (1, 'ann'), (2, 'ben')")
                tx.on(graph).execute(f"CREATE NODE TABLE Note (id {kind} PRIMARY KEY, who STRING)")
                tx.on(graph).execute(
                    f"UNWIND [1, 2, 3] AS i CREATE (:Note {{id: CAST(i AS {kind})}})"
                )
                tx.on(graph).execute("MATCH (n:Note) SET n.who = 'ann'")
            contents = {"rows": "subject", "graph": "who"}
            await service.compare(keys, truth="rows", contents=contents, repair=True)
            receipt = await service.erase("ann", keys)
            assert await graph.fetch("MATCH (n:Note) RETURN n.who") == [["ben"]]
            assert any("Ladybug does not overwrite" in left for left in receipt.left)

    asyncio.run(work())


def test_a_process_can_open_many_databases(tmp_path: Path) -> None:
    stores = [LadybugStore(tmp_path / f"{n}.lbug", staging=tmp_path / f"{n}.db") for n in range(20)]
    try:
        assert [asyncio.run(store.fetch("RETURN 1")) for store in stores] == [[[1]]] * 20
    finally:
        for store in stores:
            store._close_all()
