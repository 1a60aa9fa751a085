"""Stores built on third-party clients pass the conformance checks and explain their rejections.

Only Qdrant is in the gate, with the duties that depend on the client, since `StagedStore` is tested
elsewhere. `make long-clients` installs the other clients and checks every duty.
"""

from __future__ import annotations

import asyncio
import gc
import os
import struct
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from operating.page_programs import programs_of, run_program
from oracles.memory_filters import check_filters
from servers.client_stores import (
    CYPHER,
    POINTS,
    VECTOR_STORES,
    VECTORS,
    FalkorServer,
    chroma_at,
    make_chroma,
    make_falkor,
    make_lance,
    make_pgvector,
    make_qdrant,
    make_s3,
    pgvector_cluster,
    s3_client,
    s3_server,
)
from servers.postgres_cluster import PostgresCluster
from servers.server_places import closed_address, free_port
from suite import ROOT, sized
from suite_rules import with_client
from unanimity import (
    ConfigError,
    CoordinationService,
    InvalidRequest,
    Outcome,
    PrepareRequest,
    TransactionAborted,
)
from unanimity.memory import Memory
from unanimity.stores import (
    ChromaStore,
    FileStore,
    Match,
    PostgresStore,
    QdrantStore,
    S3Store,
    SqliteStore,
)
from unanimity.testing import StoreWords, check_store, duty_names, faults

SOME = "commit hidden whole abort any-id same-key-at-once seen step undo kill-then-commit"
PAGE = ROOT / "docs" / "how-to" / "vector-stores.md"
DUTIES = sized(gate=SOME.split(), long=duty_names())


@dataclass(frozen=True)
class Subject:
    """A store under test: its client module, its factory and its operations."""

    client: str
    make: Callable[..., Any]
    words: StoreWords
    server: str = ""
    """The fixture of the server that it needs."""


SUBJECTS = (
    Subject("qdrant_client", make_qdrant, POINTS),
    Subject("chromadb", make_chroma, POINTS),
    Subject("lancedb", make_lance, POINTS),
    Subject("boto3", make_s3, StoreWords(), server="s3"),
    Subject("falkordb", make_falkor, CYPHER, server="falkor"),
    Subject("pgvector", make_pgvector, VECTORS, server="pgvector"),
)


@pytest.fixture(scope="module")
def s3() -> Iterator[str]:
    """The URL of a server with the bucket `texts`."""
    with s3_server() as url:
        s3_client(url).create_bucket(Bucket="texts")
        yield url


@pytest.fixture(scope="module")
def falkor() -> Iterator[str]:
    pytest.importorskip("falkordb_bin")
    with FalkorServer() as server:
        yield server.url()


@pytest.fixture(scope="module")
def pgvector_server() -> Iterator[PostgresCluster]:
    """A server with the extension installed, but not yet created in any database."""
    with pgvector_cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def pgvector(pgvector_server: PostgresCluster) -> str:
    """A database with the table `texts (id, by, embedding)`."""
    return pgvector_server.database_with(
        "CREATE EXTENSION vector; "
        "CREATE TABLE texts (id text PRIMARY KEY, by text, embedding vector(2))"
    )


@pytest.mark.long
@pytest.mark.parametrize("subject", [with_client(subject, subject.client) for subject in SUBJECTS])
def test_it_keeps_every_duty(
    subject: Subject, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if subject.client != "pgvector":
        pytest.importorskip(subject.client)
    report = check_store(
        subject.make,
        request.getfixturevalue(subject.server) if subject.server else str(tmp_path),
        str(tmp_path / "staging.db"),
        words=subject.words,
        only=DUTIES,
    )
    assert {result.state for result in report.duties} == {"kept"}, report


def test_any_process_with_the_staging_area_completes_uploads(s3: str, pgvector: str) -> None:
    duties = [name for name in duty_names() if name.startswith("kill")]
    report = check_store(make_s3, s3, pgvector, only=duties)
    assert {result.state for result in report.duties} == {"kept"}, report
    assert uploads(s3) == []


def test_without_its_client_a_store_says_which_extra_has_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "qdrant_client", None)
    with pytest.raises(ImportError, match=r"QdrantStore requires .* 'unanimity\[qdrant\]'"):
        QdrantStore(f"http://{closed_address()}", "texts", staging="staging.db")


@pytest.mark.long
def test_the_program_of_the_page_prints_what_it_shows(tmp_path: Path) -> None:
    pytest.importorskip("qdrant_client")
    for program, shown in programs_of(PAGE.read_text()):
        done = run_program(program, tmp_path)
        assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)


# --- Qdrant ------------------------------------------------------------------------------------


async def refusal(store: Any, value: Any) -> str:
    operation = {"type": "put", "key": "a", "value": value}
    answer = await store.prepare_transaction(PrepareRequest("t", [operation], 5))
    assert answer.vote == "ABORT" and await store.list_prepared_transactions() == []
    return str(answer.reason)


def test_qdrant_finds_what_was_put_by_key_vector_and_payload(tmp_path: Path) -> None:
    numpy = pytest.importorskip("numpy")
    pytest.importorskip("qdrant_client")
    uuid = "6f9619ff-8b86-d011-b42d-00cf4fc964ff"

    async def work() -> None:
        store = make_qdrant(str(tmp_path), str(tmp_path / "staging.db"))
        values = {
            "sea": {"vector": numpy.array([1, 0], dtype="float32"), "payload": {"by": "ann"}},
            "7": {"vector": [0, 1], "payload": {"by": "ben", "at": UUID(uuid)}},
            "007": {"vector": [0.5, 0]},
            uuid: {"vector": [0.25, 0], "payload": {"by": "cid"}},
        }
        async with CoordinationService({"texts": store}, journal="memory:") as service:
            async with service.transaction() as tx:
                for key, value in values.items():
                    tx.add("texts", "put", key=key, value=value)
            assert await store.get("sea") == {"vector": [1, 0], "payload": {"by": "ann"}}
            assert await store.get("7") == {"vector": [0, 1], "payload": {"by": "ben", "at": uuid}}
            assert await store.nearest(numpy.array([1, 0]), 2) == [
                Match("sea", 1, {"by": "ann"}),
                Match("007", 0.5, {}),
            ]
            found = await store.nearest([1, 0], where={"by": ["ben", "cid"]})
            assert [match.key for match in found] == [uuid, "7"]
            assert sorted(store.read_keys("")) == sorted(values)
            # Other programs see integer and UUID keys unchanged.
            seen = {point.id for point in store.client.scroll("texts")[0]}
            assert {7, uuid} < seen and len(seen) == 4
            with pytest.raises(TransactionAborted):
                async with service.transaction() as tx:
                    tx.add("texts", "delete", key="sea")
                    tx.add("texts", "check", key="7", exists=False)
            async with service.transaction() as tx:
                tx.add("texts", "delete", key="sea")
                tx.add("texts", "delete", key="7")
            assert sorted(store.read_keys("")) == sorted(["007", uuid])

    asyncio.run(work())


def test_qdrant_refuses_before_the_vote_what_it_could_not_write(tmp_path: Path) -> None:
    pytest.importorskip("qdrant_client")

    async def work() -> None:
        store = make_qdrant(str(tmp_path), str(tmp_path / "staging.db"))
        bad: list[tuple[Any, str]] = [
            ([1, 2], r'must have the form {"vector": [...], "payload": {...}}'),
            ({"vector": [1, 2, 3]}, "an unnamed vector has 3 dimensions, expected 2"),
            ({"vector": {"title": [1, 2]}}, "the vector 'title' is not defined"),
            ({"vector": [1, float("nan")]}, "is nan, which JSON cannot represent"),
            ({"vector": [1, 2], "about": 1}, "unknown field 'about'"),
            ({"vector": [1, 2], "payload": {"unanimity_key": 1}}, "is reserved for the store"),
        ]
        for value, words in bad:
            assert words in await refusal(store, value)
        # Qdrant's local mode leaves the database of a deleted collection open.
        store.client._client.collections["texts"].close()
        store.client.delete_collection("texts")
        assert "the collection 'texts' does not exist" in await refusal(store, {"vector": [1, 2]})
        await store.close()

    asyncio.run(work())


@pytest.mark.parametrize("client", [None, "", 7])
def test_qdrant_requires_a_location(client: Any) -> None:
    pytest.importorskip("qdrant_client")
    with pytest.raises(ConfigError, match="must be a URL, a directory or a QdrantClient"):
        QdrantStore(client, "texts", staging="staging.db")


# --- Chroma ------------------------------------------------------------------------------------


@pytest.mark.long("clients")
def test_chroma_replaces_a_record_whole_and_finds_it(tmp_path: Path) -> None:
    pytest.importorskip("chromadb")
    numpy = pytest.importorskip("numpy")

    async def work() -> None:
        store = make_chroma(str(tmp_path), str(tmp_path / "staging.db"))
        async with CoordinationService({"texts": store}, journal="memory:") as service:
            for payload in ({"by": "ann", "draft": True}, {"by": "ben"}):
                async with service.transaction() as tx:
                    value = {"vector": numpy.array([1, 0]), "payload": payload, "document": "salt"}
                    tx.add("texts", "put", key="sea", value=value)
                    tx.add("texts", "put", key="hill", value={"vector": [0, 1]})
            whole = {"vector": [1, 0], "payload": {"by": "ben"}, "document": "salt"}
            assert await store.get("sea") == whole
            for payload in ({"by": "ben"}, {}, {"by": "ben"}):
                async with service.transaction() as tx:
                    tx.add("texts", "put", key="sea", value={"vector": [1, 0], "payload": payload})
                assert await store.get("sea") == {"vector": [1, 0], "payload": payload}
            assert [match.key for match in await store.nearest([0.9, 0], 2)] == ["sea", "hill"]
            found = await store.nearest(numpy.array([0, 1]), where={"by": ["ann", "ben"]})
            assert found == [Match("sea", 2, {"by": "ben"})]
            assert sorted(store.read_keys("")) == ["hill", "sea"]
            assert "has 3 dimensions, expected 2" in await refusal(store, {"vector": [1, 2, 3]})
            assert "must be a string or a 64-bit number in Chroma" in await refusal(
                store, {"vector": [1, 2], "payload": {"by": {"name": "ann"}}}
            )

    asyncio.run(work())


# --- S3 ----------------------------------------------------------------------------------------


def uploads(url: str) -> list[Any]:
    found: list[Any] = s3_client(url).list_multipart_uploads(Bucket="texts").get("Uploads", [])
    return found


# chromadb leaks connections when a client fails to connect.
@pytest.mark.long("clients")
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_a_chroma_that_is_down_at_a_restart_gets_the_decided_change_when_it_is_back(
    tmp_path: Path,
) -> None:
    pytest.importorskip("chromadb")
    port, journal = free_port(), tmp_path / "journal.db"

    def stores(url: str) -> dict[str, Any]:
        vectors = ChromaStore(url, "texts", staging=tmp_path / "staging.db")
        return {"vectors": vectors, "files": FileStore(tmp_path / "files")}

    async def begin(url: str) -> None:
        soon = {"timeouts": {"commit_phase_timeout_seconds": 1}}
        service = CoordinationService(stores(url), journal=journal, config=soon)
        with faults(service) as inject:
            # The decision never arrives, as if the process had died.
            inject.drop("commit:vectors", times=None)
            async with service:
                await put(service)

    async def put(service: CoordinationService, name: str = "one") -> None:
        async with service.transaction(name, timeout_seconds=10) as tx:
            tx.on("vectors").put(name, [1, 2])
            tx.on("files").put(name, "salt")

    async def go_on(url: str) -> None:
        made = stores(url)
        service = CoordinationService(made, journal=journal)
        # Wrapped again, because wrapped stores have other transaction ids.
        with faults(service):
            await check(service, made)

    async def check(service: CoordinationService, made: dict[str, Any]) -> None:
        async with service:
            with pytest.raises(TransactionAborted, match="Could not connect") as aborted:
                await put(service, "two")
            assert aborted.value.code == "transaction.aborted.no_vote"
            with chroma_at(tmp_path, port):
                assert (await service.wait_for("one", 60)).outcome is Outcome.COMMITTED
                assert (await made["vectors"].get("one"))["vector"] == [1, 2]
                assert await made["files"].get_text("one") == "salt"
                assert await made["files"].get("two") is None

    with chroma_at(tmp_path, port) as url:
        asyncio.run(begin(url))
    asyncio.run(go_on(url))
    gc.collect()


def test_s3_takes_files_and_leaves_no_upload_behind(tmp_path: Path, s3: str) -> None:
    large = tmp_path / "large"
    large.write_bytes(os.urandom(9 << 20))

    async def work() -> None:
        store = make_s3(s3, str(tmp_path / "staging.db"))
        async with CoordinationService({"texts": store}, journal="memory:") as service:
            async with service.transaction() as tx:
                tx.add("texts", "put", key="large", file=large)
                tx.add("texts", "put", key="none", value=b"", content_type="text/plain")
                tx.add("texts", "put", key="text", value="f\u00fcr alle")
                tx.add("texts", "check", key="text", value="f\u00fcr alle")
            assert await store.get("large") == large.read_bytes()
            assert await store.get("none") == b""
            assert await store.get_text("text") == "f\u00fcr alle"
            assert s3_client(s3).head_object(Bucket="texts", Key="some/none")["ContentType"] == (
                "text/plain"
            )
            refused = (
                {"type": "check", "key": "text", "value": "other"},
                {"type": "check", "key": "gone", "exists": True},
                {"type": "put", "key": "new", "file": str(tmp_path / "missing")},
                {"type": "put", "key": "new", "value": 7},
            )
            for operation in refused:
                with pytest.raises(TransactionAborted):
                    async with service.transaction() as tx:
                        tx.add("texts", "put", key="large", value="small")
                        tx.add("texts", **operation)
            assert uploads(s3) == []
            async with service.transaction() as tx:
                tx.add("texts", "delete", key="large")
                tx.add("texts", "delete", key="none")
            assert list(store.read_keys("te")) == ["text"]
            assert await store.get("large") is None

    asyncio.run(work())


def test_s3_reports_a_lost_upload_and_accepts_a_completed_one(tmp_path: Path, s3: str) -> None:
    async def work() -> None:
        store = make_s3(s3, str(tmp_path / "staging.db"))
        operations = [{"type": "put", "key": "lost", "value": "one"}]
        for name in ("finished", "lost"):
            await store.prepare_transaction(PrepareRequest(name, operations, 5))
            (upload,) = uploads(s3)
            if name == "finished":
                # Simulate a process that was killed after the write.
                (change,) = store._staging.changes(name)
                store.write(change.key, change.value)
            else:
                place = {"Bucket": "texts", "Key": upload["Key"]}
                s3_client(s3).abort_multipart_upload(**place, UploadId=upload["UploadId"])
            done = await store.commit_transaction(name)
            assert done.status == ("SUCCESS" if name == "finished" else "FAILED"), done
        assert "the upload of lost no longer exists in the bucket" in str(done.error_message)
        assert await store.list_prepared_transactions() == []
        answer = await store.prepare_transaction(PrepareRequest("next", operations, 5))
        assert answer.vote == "COMMIT"
        await store.abort_transaction("next")
        assert uploads(s3) == []
        await store.close()

    asyncio.run(work())


# --- FalkorDB ----------------------------------------------------------------------------------


def test_a_graph_is_changed_once_though_a_later_statement_fails(
    tmp_path: Path, falkor: str
) -> None:
    async def work() -> None:
        store = make_falkor(falkor, str(tmp_path / "staging.db"))
        count = "MERGE (c:Counter) SET c.number = coalesce(c.number, 0) + 1"
        # Fails because of a node that is created between the prepare and the commit.
        divide = "MATCH (c:Counter) SET c.part = 10 % c.zero;"
        operations = [{"type": "execute", "statement": text} for text in (count, divide)]
        await store.prepare_transaction(PrepareRequest("t", operations, 5))
        store.graph.query("CREATE (:Counter {zero: 0})")
        for _ in range(2):
            held = await store.commit_transaction("t")
            assert held.status == "FAILED" and "Division by zero" in str(held.error_message)
        store.graph.query("MATCH (c:Counter) SET c.zero = 3")
        assert (await store.commit_transaction("t")).status == "SUCCESS"
        assert await store.fetch("MATCH (c:Counter) RETURN c.number, c.part") == [[1, 1]]
        assert await store.fetch("MATCH (d:UnanimityDone) RETURN d") == []
        await store.close()

    asyncio.run(work())


def test_checks_of_a_graph_hold_until_the_commit(tmp_path: Path, falkor: str) -> None:
    async def work() -> None:
        store = make_falkor(falkor, str(tmp_path / "staging.db"))
        find = {"statement": "MATCH (p:Person {name: $name}) RETURN p", "parameters": {"name": "a"}}
        create = {
            **find,
            "type": "execute",
            "key": "a",
            "statement": "CREATE (:Person {name: $name})",
        }
        new = {**find, "type": "check", "key": "a", "exists": False}
        assert (await vote(store, "one", new, create)) == "COMMIT"
        assert "is being changed by one" in await vote(store, "two", new, create)
        await store.commit_transaction("one")
        assert "the query returned a row" in await vote(store, "three", new, create)
        assert "this store supports execute and check" in await vote(store, "four", {"type": "put"})
        # A statement that fails only at run time is rejected before the vote.
        divide = {"type": "execute", "statement": "MATCH (p:Person) SET p.part = 1 % $zero"}
        assert "Missing parameters" in await vote(store, "five", divide)
        assert "Division by zero" in await vote(store, "six", {**divide, "parameters": {"zero": 0}})
        assert await store.fetch("MATCH (p:Person) RETURN properties(p)") == [[{"name": "a"}]]
        await store.close()

    asyncio.run(work())


async def vote(store: Any, name: str, *operations: dict[str, Any]) -> str:
    answer = await store.prepare_transaction(PrepareRequest(name, list(operations), 5))
    return str(answer.reason or answer.vote)


# --- pgvector ----------------------------------------------------------------------------------


def test_rows_with_vectors_are_found_and_take_arrays(pgvector: str) -> None:
    numpy = pytest.importorskip("numpy")

    async def work() -> None:
        rows = PostgresStore(pgvector)
        insert = "INSERT INTO texts VALUES ($1, $2, $3)"
        vectors = {"sea": numpy.array([1, 0.5], dtype="float32"), "hill": numpy.array([0, 1])}
        async with CoordinationService({"rows": rows}, journal="memory:") as service:
            async with service.transaction() as tx:
                for name, vector in vectors.items():
                    values = [name, "ann" if name == "sea" else "ben", vector]
                    tx.add("rows", "execute", statement=insert, parameters=values)
            found = await rows.fetch_typed("SELECT embedding FROM texts WHERE id = 'sea'")
            assert (numpy.array(found[0]["embedding"], dtype="float32") == vectors["sea"]).all()
            mine = {"by": ["ann", "ben"]}
            near = await rows.nearest("texts", vectors["hill"], 5, mine, distance="l2")
            assert near[0] == Match("hill", 0, {"id": "hill", "by": "ben"})
            assert [match.key for match in near] == ["hill", "sea"]
            for who in ("ann", ["ann", "cid"]):
                near = await rows.nearest("public.texts", [0, 1], 5, {"by": who})
                assert [match.key for match in near] == ["sea"]

    asyncio.run(work())


@pytest.mark.parametrize("column", ["vector", "bytea"])
def test_a_memory_uses_pgvector_or_an_existing_bytea_table(
    column: str, pgvector_server: PostgresCluster, tmp_path: Path
) -> None:
    pytest.importorskip("numpy")
    # The table that a memory creates on a server without the extension.
    old = "CREATE TABLE memory_vectors (id TEXT PRIMARY KEY, embedding BYTEA NOT NULL)"
    database = pgvector_server.database_with(old if column == "bytea" else "SELECT")

    async def work() -> None:
        store = PostgresStore(database)
        async with Memory(SqliteStore(tmp_path / "rows.db"), store, journal="memory:") as memory:
            for id, embedding in {"tea": [1, 0], "sea": [0, 1], "zero": [0, 0]}.items():
                await memory.remember(id, id, embedding, {"is": id}, subject="ann")
            with pytest.raises(InvalidRequest, match="has 3 dimensions, but the stored"):
                await memory.remember("pot", "by another model", [1, 0, 0], subject="ann")
            [found] = await store.fetch(
                "SELECT pg_typeof(embedding)::text FROM memory_vectors LIMIT 1"
            )
            assert list(found.values()) == [column]
            near = await memory.recall([2, 0.1], limit=9)
            assert (near[0].id, len(near)) == ("tea", 3)
            assert near[0].score == pytest.approx(0.99875, abs=1e-4)
            await memory.revise("sea", "by the sea", [1, 0.1])
            [found] = await memory.recall([1, 0], limit=1, where={"is": "sea"}, subject="ann")
            assert found.text == "by the sea"
            with pytest.raises(InvalidRequest, match="use the same model for all embeddings"):
                await memory.recall([1, 2, 3, 4])
            assert (await memory.compare()).is_same
            await memory.erase("ann")
            assert await store.fetch("SELECT id FROM memory_vectors") == []

    asyncio.run(work())


@pytest.mark.parametrize(
    "client",
    [with_client(name, name) for name in (*VECTOR_STORES, "pgvector")],
)
def test_a_filter_of_a_memory_finds_the_same_as_in_other_stores(
    client: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    pytest.importorskip("numpy")

    async def work() -> None:
        if client == "pgvector":
            server = request.getfixturevalue("pgvector_server")
            vectors: Any = PostgresStore(server.database_with("SELECT"))
        else:
            pytest.importorskip(client)
            vectors = VECTOR_STORES[client](str(tmp_path), str(tmp_path / "staging.db"))
        async with Memory(SqliteStore(tmp_path / "rows.db"), vectors, journal="memory:") as memory:
            await check_filters(memory)

    asyncio.run(work())


# --- compare and erase -------------------------------------------------------------------------

CREATE = "CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT) WITHOUT ROWID"


def test_nodes_of_a_graph_are_compared_and_erased(tmp_path: Path, falkor: str) -> None:
    async def work() -> None:
        graph = make_falkor(falkor, str(tmp_path / "staging.db"))
        stores = {"rows": SqliteStore(tmp_path / "rows.db"), "graph": graph}
        keys = {"rows": "facts.id", "graph": "Fact.id"}
        nodes = "UNWIND $ids AS id CREATE (:Fact {id: id})-[:IS]->(:Kind {id: id})"
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement=CREATE)
            assert (await service.compare(keys)).is_same
            async with service.transaction() as tx:
                values = "('a', 'ann'), ('b', 'ben'), ('7', 'ann'), ('c', '')"
                tx.add("rows", "execute", statement=f"INSERT INTO facts VALUES {values}")
                ids = {"ids": ["a", "b", 7, "orphan"]}
                tx.add("graph", "execute", statement=nodes, parameters=ids)
            report = await service.compare(keys, truth="rows", repair=True)
            found = [(one.id, one.kind, one.is_repaired) for one in report.differences]
            assert found == [("c", "missing", False), ("orphan", "orphaned", True)]
            receipt = await service.erase("ann", keys)
            assert [one.deleted for one in receipt.stores] == [2, 2]
            # These nodes were written together with the person's, and keys= does not cover them.
            assert ["'Kind'" in it for it in receipt.left] == [True]
            assert await graph.fetch("MATCH (n:Fact) RETURN n.id") == [["b"]]
            with pytest.raises(InvalidRequest, match="must have the form LABEL"):
                await service.compare({"rows": "facts.id", "graph": "fact:{}"})

    asyncio.run(work())


@pytest.mark.integration
@pytest.mark.parametrize("is_allowed", [True, False])
def test_older_versions_of_an_erased_object_are_deleted_or_named(
    is_allowed: bool, tmp_path: Path, s3: str
) -> None:
    bucket = f"versions-{is_allowed}".lower()
    client = s3_client(s3)
    client.create_bucket(Bucket=bucket)
    client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})

    def refuse(params: Any, **_: Any) -> None:
        """Respond as S3 does without the permission s3:DeleteObjectVersion."""
        if "VersionId" in params:
            answer = {"Error": {"Code": "AccessDenied", "Message": "Access Denied"}}
            raise client.exceptions.ClientError(answer, "DeleteObject")

    if not is_allowed:
        client.meta.events.register("provide-client-params.s3.DeleteObject", refuse)

    async def work() -> None:
        files = S3Store(bucket, staging=tmp_path / "staging.db", client=client)
        stores = {"rows": SqliteStore(tmp_path / "rows.db"), "files": files}
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement=CREATE)
                tx.add("rows", "execute", statement="INSERT INTO facts VALUES ('1', 'ann')")
            for text in ("Ann is ill", "Ann is well"):
                async with service.transaction() as tx:
                    tx.add("files", "put", key="facts/1.txt", value=text)
                    tx.add("files", "put", key="facts/1.txt.old", value="of somebody else")
            receipt = await service.erase("ann", {"rows": "facts.id", "files": "facts/{}.txt"})
            versions = client.list_object_versions(Bucket=bucket)
            ours = [one for one in versions["Versions"] if one["Key"] == "facts/1.txt"]
            assert await files.get("facts/1.txt") is None
            assert len(versions["Versions"]) - len(ours) == 2
            if is_allowed:
                assert ours == [] and "DeleteMarkers" not in versions
            else:
                assert len(ours) == 2
                assert any(text.startswith("2 older versions of objects") for text in receipt.left)

    asyncio.run(work())


@pytest.mark.long("clients")
def test_remnants_of_an_erased_record_in_chroma_are_reported(tmp_path: Path) -> None:
    pytest.importorskip("chromadb")

    async def work() -> None:
        vectors = make_chroma(str(tmp_path), str(tmp_path / "staging.db"))
        stores = {"rows": SqliteStore(tmp_path / "rows.db"), "vectors": vectors}
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement=CREATE)
                tx.add("rows", "execute", statement="INSERT INTO facts VALUES ('1', 'ann')")
                vector = [0.123456, 0.654321]
                value = {"vector": vector, "document": "Ann is ill"}
                tx.add("vectors", "put", key="1", value=value)
            receipt = await service.erase("ann", {"rows": "facts.id", "vectors": "{}"})
            kept = b"Ann is ill" in (tmp_path / "chroma" / "chroma.sqlite3").read_bytes()
            assert kept is any("in Chroma's log" in text for text in receipt.left)
            keys = {"rows": "facts.id", "vectors": "{}"}
            assert (await service.erase("nobody", keys)).left == []
            # Later changes purge the log, but not the index.
            async with service.transaction() as tx:
                for number in range(1100):
                    tx.add("vectors", "put", key=f"other-{number}", value={"vector": [1, number]})
            files = (tmp_path / "chroma").rglob("*.bin")
            assert any(struct.pack("<2f", *vector) in it.read_bytes() for it in files)
            [left] = (await service.erase("ann", keys)).left
            assert left.startswith("deleted vectors in Chroma's index")
            assert (await service.erase("ann", keys, checked=["store/vectors/traces"])).is_complete

    asyncio.run(work())
