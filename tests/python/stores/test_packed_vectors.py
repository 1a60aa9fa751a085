"""Long vectors are packed in the journal and the staging area, which changes no result."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy
import pytest

import suite
from clusters.cluster_service import ClusterService
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Saga,
    TransactionAborted,
    UnanimityError,
)
from unanimity.stores import ChromaStore, LanceStore, QdrantStore, SqliteStore
from waiting import eventually

SIZE = 256
CLIENTS = pytest.mark.long("clients")
Serve = Callable[[dict[str, Any]], CoordinationService]


def make(kind: Any, folder: Path, size: int = SIZE) -> Any:
    store = kind(folder / "data", "texts", staging=folder / "staging.db")
    if isinstance(store, QdrantStore):
        store.client.create_collection(
            "texts", store._models.VectorParams(size=size, distance="Dot")
        )
    return store


@cache
def doubles() -> list[float]:
    return list(numpy.random.default_rng(suite.seed()).standard_normal(SIZE).tolist())


def rounded(vector: Any) -> list[float]:
    return list(numpy.array(vector, "f4").tolist())


def by_hand(id: str, vector: list[float]) -> CoordinationRequest:
    value = {"vector": vector, "payload": {"by": "ann"}}
    put = {"store": "texts", "type": "put", "key": "a", "value": value}
    return CoordinationRequest(id, CoordinationType.TWO_PHASE_COMMIT, ["texts"], [put])


async def put(service: CoordinationService, id: str, vector: Any) -> None:
    async with service.transaction(id) as tx:
        tx.on("texts").put("a", vector, {"by": "ann"})


async def recorded(service: CoordinationService, id: str) -> Any:
    record = await service.describe(id)
    assert record.metadata == {}
    return record.operations[0]["value"]["vector"]


@pytest.fixture(params=["file", "postgres", pytest.param("cluster", marks=CLIENTS)])
def serve(request: pytest.FixtureRequest, tmp_path: Path) -> Serve:
    if request.param == "cluster":
        return lambda stores: ClusterService(stores, tmp_path, free_ports(1)[0])
    journal: Any = tmp_path / "journal.db"
    if request.param == "postgres":
        journal = journal_dsn(request.getfixturevalue("postgres"))
    return lambda stores: CoordinationService(stores, journal=journal)


@pytest.mark.parametrize(
    "kind", [QdrantStore, *(pytest.param(it, marks=CLIENTS) for it in (ChromaStore, LanceStore))]
)
async def test_every_form_is_stored_alike_and_an_invalid_number_aborts(
    kind: Any, tmp_path: Path
) -> None:
    vector = [0.0, 1e-50, *doubles()[2:]]
    forms = [vector, tuple(vector), rounded(vector), [0, *vector[1:]], list(numpy.array(vector))]
    forms += [numpy.array(vector, it) for it in ("f2", "f4", ">f4", "f8", ">f8", "i8")]
    forms.append(numpy.repeat(vector, 2)[::2])
    store = make(kind, tmp_path)
    async with CoordinationService({"texts": store}, journal=tmp_path / "journal.db") as service:
        async with service.transaction() as tx:
            for number, form in enumerate(forms):
                tx.on(store).put(str(number), form)
                tx.on(store).check(str(number), {"vector": form})
        for number, form in enumerate(forms):
            assert (await store.get(str(number)))["vector"] == rounded(form), number
        for last, message in (
            ([float("nan")], "is nan"),
            ([-1e39], "too large for a 32-bit float"),
            ([True], "only numbers"),
            ([], f"{SIZE - 1} dimensions"),
        ):
            with pytest.raises(TransactionAborted, match=message):
                await put(service, message, vector[1:] + last)


@pytest.mark.parametrize("kind", [QdrantStore, pytest.param(ChromaStore, marks=CLIENTS)])
async def test_a_request_matches_its_repeat_and_its_tombstone_in_either_form(
    kind: Any, serve: Serve, tmp_path: Path
) -> None:
    stores = {"texts": make(kind, tmp_path), "rows": SqliteStore(tmp_path / "rows.db")}
    vectors = {"doubles": doubles(), "singles": rounded(doubles())}
    async with serve(stores) as service:
        for name, vector in vectors.items():
            assert (await service.coordinate_transaction(by_hand(f"plain-{name}", vector))).success
            await put(service, f"plain-{name}", vector)
            assert await recorded(service, f"plain-{name}") == vector
            await put(service, name, vector)
            assert (await service.coordinate_transaction(by_hand(name, vector))).success
            assert await recorded(service, name) == (
                rounded(vector) if kind is ChromaStore else vector
            )
            other = by_hand(name, [vector[0] + 1e-14, *vector[1:]])
            assert (await service.coordinate_transaction(other)).code == "request.conflict"

        async with service.transaction() as tx:
            tx.on("rows").execute("CREATE TABLE notes AS SELECT 'a' AS id, 'ann' AS subject")
        await service.erase("ann", {"rows": "notes.id", "texts": "{}"})
        for name, vector in vectors.items():
            repeat = await service.coordinate_transaction(by_hand(name, vector))
            assert repeat.code == "request.erased"
            with pytest.raises(UnanimityError, match="erased"):
                await put(service, f"plain-{name}", vector)


def stored_operations(journal: Path) -> dict[str, str]:
    select = "SELECT coordination_id, operation_data FROM coordination_operations"
    with closing(sqlite3.connect(journal)) as connection:
        return dict(connection.execute(select))


async def test_only_a_hand_built_request_keeps_its_numbers_as_text(tmp_path: Path) -> None:
    store = make(QdrantStore, tmp_path)
    async with CoordinationService({"texts": store}, journal=tmp_path / "journal.db") as service:
        await service.coordinate_transaction(by_hand("plain", doubles()))
        await put(service, "transaction", doubles())
        saga = Saga("saga")
        saga.on(store, compensation=lambda it: it.put("a", doubles())).put("a", doubles())
        await saga.run(service, check=True)
    stored = stored_operations(tmp_path / "journal.db")
    assert json.loads(stored["plain"]) == by_hand("plain", doubles()).operations[0]
    assert max(len(stored["transaction"]), len(stored["saga"])) < 4 * SIZE


async def test_a_slow_batch_takes_less_than_three_times_its_size(tmp_path: Path) -> None:
    journal = tmp_path / "journal.db"
    vector = doubles() * 64

    def is_in_the_tables() -> bool:
        select = "SELECT 1 FROM coordination_transactions WHERE state = 'committing'"
        with closing(sqlite3.connect(journal)) as connection:
            return bool(connection.execute(select).fetchall())

    class Slow(QdrantStore):
        def _apply(self, changes: Any) -> None:
            eventually(is_in_the_tables)
            super()._apply(changes)

    store = make(Slow, tmp_path, len(vector))
    async with CoordinationService({"texts": store}, journal=journal) as service:
        async with service.transaction("slow") as tx:
            for number in range(6):
                tx.on(store).put(str(number), vector)
        assert tx.result.success
    assert journal.stat().st_size < 3 * 6 * 8 * len(vector)
    async with CoordinationService({"texts": store}, journal=journal) as service:
        assert await recorded(service, "slow") == vector


async def test_a_subclass_gets_the_exact_list(tmp_path: Path) -> None:
    written = []

    class Mirrored(QdrantStore):
        def write_many(self, values: dict[str, Any]) -> None:
            written.append(json.dumps(values["a"]["vector"]))
            super().write_many(values)

    stores = {"texts": make(Mirrored, tmp_path)}
    async with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
        await put(service, "exact", doubles())
        assert await recorded(service, "exact") == doubles()
    assert written == [json.dumps(doubles())]


async def test_local_qdrant_saves_what_its_client_would(tmp_path: Path) -> None:
    store = make(QdrantStore, tmp_path)
    store.client.upsert("texts", [store._models.PointStruct(id=1, vector=doubles())])
    async with CoordinationService({"texts": store}, journal="memory:") as service:
        await put(service, "saved", doubles())
    assert (await store.get("a"))["vector"] == (await store.get("1"))["vector"]
    await store.close()


@CLIENTS
async def test_a_column_of_doubles_keeps_every_digit(tmp_path: Path) -> None:
    import lancedb
    import pyarrow

    columns = {
        "id": "string",
        "vector": pyarrow.list_(pyarrow.float64(), SIZE),
        "payload": "string",
    }
    lancedb.connect(tmp_path / "data").create_table("texts", schema=pyarrow.schema(columns))
    store = make(LanceStore, tmp_path)
    async with CoordinationService({"texts": store}, journal="memory:") as service:
        await put(service, "exact", doubles())
        assert (await store.get("a"))["vector"] == await recorded(service, "exact") == doubles()


async def test_named_vectors_of_each_kind_are_kept(tmp_path: Path) -> None:
    store = QdrantStore(tmp_path / "data", "texts", staging=tmp_path / "staging.db")
    dense = partial(store._models.VectorParams, size=SIZE, distance="Dot")
    config = {"one": dense(), "many": dense(multivector_config={"comparator": "max_sim"})}
    store.client.create_collection("texts", config, {"words": store._models.SparseVectorParams()})
    numbers = rounded(doubles())
    words = {"indices": list(range(SIZE)), "values": numbers}
    vector = {"one": numbers, "many": [numbers, numbers], "words": words}
    async with CoordinationService({"texts": store}, journal=tmp_path / "journal.db") as service:
        await put(service, "named", vector)
        assert (await store.get("a"))["vector"] == await recorded(service, "named") == vector
