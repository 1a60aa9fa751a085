"""A vote is binding: anything that a server would reject is rejected before any change is made, and
everything else commits, however large it is.

The rows are those of the table in stores.md. The tests use the real library or server where
possible: Chroma in-process and as a server, Qdrant's engine (`qdrant-edge`), and PostgreSQL with
pgvector. The limits of hosted services come from the vendor pages cited next to them. `make
test-clients` installs all clients.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from servers.client_stores import (
    chroma_at,
    make_chroma,
    make_lance,
    pgvector_cluster,
    s3_client,
    s3_server,
)
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import ROOT
from unanimity import CoordinationService, InvalidRequest, TransactionAborted
from unanimity.stores import ChromaStore, PostgresStore, QdrantStore, S3Store, SqliteStore

PAGE = ROOT / "docs/reference/stores.md"
LONG = {"timeouts": {"prepare_phase_timeout_seconds": 100, "commit_phase_timeout_seconds": 100}}
MEGABYTE = 1 << 20
# Qdrant's request limit and the tested sizes are divided by this factor.
SCALE = 32


@dataclass(frozen=True)
class Row:
    """The values that one transaction puts, by key, and the expected outcome."""

    store: str
    what: str
    """The description on the page."""
    values: dict[str, Any]
    refused: str | None = None
    """A part of the reason; None if it is committed."""
    before: dict[str, Any] | None = None
    """Values that are committed and deleted beforehand."""


def point(vector: Any = (1, 0), **more: Any) -> dict[str, Any]:
    return {"vector": vector, **more}


def some(count: int, value: Any) -> dict[str, Any]:
    return {f"key-{number}": value for number in range(count)}


# chromadb/api/types.py (validate_metadata, validate_embeddings), rust/types/src/validators.rs
CHROMA = (
    Row(
        "ChromaStore",
        "vectors of two lengths",
        {"a": point(), "b": point([1, 0, 0])},
        "has 3 dimensions, expected 2",
    ),
    Row(
        "ChromaStore",
        "a vector whose length differs from the collection's, even if it is empty now",
        {"a": point([1, 0, 0])},
        "has 3 dimensions, expected 2",
        before={"old": point()},
    ),
    Row("ChromaStore", "a vector of the shape (1, n)", {"a": point([[1, 0]])}, "vector[0]"),
    Row(
        "ChromaStore", "a number that 32 bits cannot hold", {"a": point([1e39, 0])}, "32-bit float"
    ),
    Row(
        "ChromaStore",
        "a field whose name is empty, or begins with # or $",
        {"a": point(), "b": point(payload={"#tag": "salt"})},
        "invalid value for b",
    ),
    Row(
        "ChromaStore",
        "a field that is a dict, None, or a list of several types",
        {"a": point(payload={"by": ["ann", 7]})},
        "list",
    ),
    Row(
        "ChromaStore", "an integer of more than 64 bits", {"a": point(payload={"n": 1 << 70})}, "64"
    ),
    Row("ChromaStore", "more records than fit in a request", some(700, point())),
    Row(
        "ChromaStore",
        "more bytes than fit in a request",
        some(45, point(document="a text. " * (MEGABYTE // 8))),
    ),
)

# segment::common::check_named_vectors; lib/sparse/src/common/sparse_vector.rs;
# config/config.yaml (service.max_request_size_mb: 32)
QDRANT = (
    Row(
        "QdrantStore",
        "a vector whose length differs from the collection's",
        {"a": point([1])},
        "expected 2",
    ),
    Row("QdrantStore", "a vector of the shape (1, n)", {"a": point([[1, 0]])}, "vector[0]"),
    Row(
        "QdrantStore", "a number that 32 bits cannot hold", {"a": point([1e39, 0])}, "32-bit float"
    ),
    Row(
        "QdrantStore",
        "an unknown vector name",
        {"a": point({"title": [1, 0]})},
        "is not defined",
    ),
    Row(
        "QdrantStore",
        "a sparse vector with an index twice, or fewer indices than values",
        {"a": point({"words": {"indices": [1, 1], "values": [1, 2]}})},
        "has a duplicate index",
    ),
    Row(
        "QdrantStore",
        "a point of more than 32 MiB",
        {"a": point(payload={"text": "x" * (33 * MEGABYTE // SCALE)})},
        "bytes",
    ),
    Row("QdrantStore", "more points than fit in a request", some(700, point())),
    Row(
        "QdrantStore",
        "more bytes than fit in a request",
        some(40, point(payload={"text": "x" * (MEGABYTE // SCALE)})),
    ),
)

# docs.aws.amazon.com/AmazonS3/latest/userguide/object-keys.html
S3 = (
    Row("S3Store", "a key of more than 1024 bytes", {"x" * 1025: "text"}, "1024"),
    Row(
        "S3Store", "a file that cannot be read", {"a": {"file": "missing"}}, "cannot read the file"
    ),
    Row("S3Store", "many objects", some(30, "text")),
)

# src/vector.c of pgvector; PostgreSQL's protocol counts parameters in 16 bits.
INSERT = "INSERT INTO texts (id, embedding) VALUES ($1, $2)"
POSTGRES = (
    Row(
        "PostgresStore",
        "a vector whose length differs from its column's",
        {"a": [1, 2, 3]},
        "expected 2 dimensions",
    ),
    Row("PostgresStore", "a number that 32 bits cannot hold", {"a": [1e39, 0]}, "out of range"),
    Row("PostgresStore", "a statement with more than 65,535 parameters", {"": 35_000}, "65535"),
    Row("PostgresStore", "many rows", some(2000, [1, 2])),
)
LANCE = (
    *(replace(row, store="LanceStore") for row in CHROMA[:4]),
    Row("LanceStore", "a key of more than 4096 bytes", {"é" * 2049: point()}, "4096 bytes"),
    Row(
        "LanceStore",
        "a row of more than 24 MiB",
        {"a": point(payload={"text": "a" * 24 * MEGABYTE})},
        "24 MiB",
    ),
    Row("LanceStore", "more points than fit in a request", some(5100, point())),
    Row(
        "LanceStore",
        "more bytes than fit in a request",
        some(20, point(payload={"text": "a text. " * (MEGABYTE // 8)})),
    ),
)
ROWS = (*CHROMA, *LANCE, *QDRANT, *S3, *POSTGRES)


def operations_of(row: Row) -> list[dict[str, Any]]:
    if row.store == "PostgresStore":
        if "" in row.values:
            count = row.values[""]
            marks = ", ".join(f"(${2 * n + 1}, ${2 * n + 2})" for n in range(count))
            statement = f"INSERT INTO texts (id, by) VALUES {marks}"
            return [{"type": "execute", "statement": statement, "parameters": ["x"] * 2 * count}]
        rows = [[key, value] for key, value in row.values.items()]
        return [{"type": "execute", "statement": INSERT, "parameters": rows, "many": True}]
    values = row.values.items()
    return [
        {"type": "put", "key": key, **(value if "file" in value else {"value": value})}
        for key, value in values
    ]


async def change(service: CoordinationService, operations: list[dict[str, Any]]) -> str | None:
    """Write a row and the operations in one transaction; returns why it was rejected."""
    try:
        async with service.transaction(timeout_seconds=200) as tx:
            tx.add("rows", "execute", statement="INSERT INTO done VALUES (1)")
            for operation in operations:
                tx.add("store", **operation)
    except (TransactionAborted, InvalidRequest) as refusal:
        return str(refusal)
    return None


async def check(row: Row, store: Any, count: Callable[[], int], folder: Path) -> None:
    """Check that either everything commits, or nothing changes and the reason says why."""
    rows = SqliteStore(folder / "rows.db")
    stores = {"rows": rows, "store": store}
    async with CoordinationService(stores, journal="memory:", config=LONG) as service:
        async with service.transaction() as tx:
            tx.add("rows", "execute", statement="CREATE TABLE done (number)")
        if row.before is not None:
            old = Row(row.store, "", row.before)
            assert await change(service, operations_of(old)) is None
            assert (
                await change(service, [{"type": "delete", "key": key} for key in row.before])
                is None
            )
        done = len(await rows.fetch("SELECT * FROM done"))
        there = count()
        refusal = await change(service, operations_of(row))
        is_done = len(await rows.fetch("SELECT * FROM done")) > done
        if row.refused is None:
            assert refusal is None and is_done
            assert count() == there + len(row.values)
        else:
            assert row.refused in str(refusal) and not is_done, refusal
            assert count() == there
            assert await store.list_prepared_transactions() == []


def named(rows: tuple[Row, ...]) -> Any:
    return pytest.mark.parametrize("row", rows, ids=lambda row: row.what.replace(" ", "-"))


def test_the_page_has_the_same_rows() -> None:
    text = PAGE.read_text().partition("## What is checked before the vote")[2]
    shown = re.findall(
        r"^\| ([^|]+) \| ([^|]*`\w+Store`[^|]*) \| (rejected|committed) \|$", text, re.M
    )
    page = {
        (store, what, end)
        for what, stores, end in shown
        for store in re.findall(r"`(\w+)`", stores)
    }
    assert page == {
        (row.store, row.what, "committed" if row.refused is None else "rejected") for row in ROWS
    }


# --- LanceDB -----------------------------------------------------------------------------------


@pytest.mark.long("clients")
@named(LANCE)
def test_lance(row: Row, tmp_path: Path) -> None:
    store = make_lance(str(tmp_path), str(tmp_path / "staging.db"))
    asyncio.run(check(row, store, lambda: len(list(store.read_keys(""))), tmp_path))


# --- Chroma ------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def chroma_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of `chroma run`."""
    pytest.importorskip("chromadb")
    with chroma_at(tmp_path_factory.mktemp("chroma"), free_port()) as url:
        yield url


@pytest.mark.long("clients")
@named(CHROMA)
def test_chroma(row: Row, tmp_path: Path) -> None:
    pytest.importorskip("chromadb")
    store = make_chroma(str(tmp_path), str(tmp_path / "staging.db"))
    asyncio.run(check(row, store, lambda: int(store.collection.count()), tmp_path))


@named(CHROMA)
def test_chroma_as_a_server(row: Row, chroma_server: str, tmp_path: Path) -> None:
    name = f"texts-{CHROMA.index(row)}"
    store = ChromaStore(chroma_server, name, staging=tmp_path / "staging.db")
    asyncio.run(check(row, store, lambda: int(store.collection.count()), tmp_path))
    # The trial write has left no collection behind.
    left = [one.name for one in store._client.get().list_collections() if "check" in one.name]
    asyncio.run(store.close())
    assert left == []


# docs.trychroma.com/cloud/quotas-limits
CLOUD = {"records": 300, "document": 16_384, "id": 128, "value": 4096, "name": 36, "fields": 32}


def with_cloud_quotas(patch: pytest.MonkeyPatch) -> None:
    """Make collections enforce the quotas of Chroma Cloud."""
    from chromadb.api.models.Collection import Collection

    def quota(what: str, size: int) -> None:
        if size > CLOUD[what]:
            raise RuntimeError(f"Quota exceeded: {what} of {size} exceeds {CLOUD[what]}")

    def limited(name: str) -> Any:
        method = getattr(Collection, name)

        def call(self: Any, ids: Any = None, *arguments: Any, **options: Any) -> Any:
            quota("records", len(ids) if ids is not None else options.get("limit") or 0)
            for id in ids or []:
                quota("id", len(id.encode()))
            for document in options.get("documents") or []:
                quota("document", len((document or "").encode()))
            for metadata in options.get("metadatas") or []:
                quota("fields", len(metadata or {}))
                for field, value in (metadata or {}).items():
                    quota("name", len(field.encode()))
                    quota("value", len(str(value).encode()))
            return method(self, ids, *arguments, **options)

        return call

    for name in ("get", "add", "update", "upsert", "delete"):
        patch.setattr(Collection, name, limited(name))


@pytest.mark.long("clients")
@pytest.mark.parametrize(
    "values",
    [
        {"a": point(document="x" * 16_385)},
        {"x" * 129: point()},
        {"a": point(payload={"x" * 37: 1})},
        {"a": point(payload={"text": "x" * 4097})},
        {"a": point(payload={f"field-{number}": 1 for number in range(33)})},
    ],
    ids=["document", "id", "name", "value", "fields"],
)
def test_chroma_cloud_is_asked_for_its_quotas(
    values: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("chromadb")
    with_cloud_quotas(monkeypatch)
    store = make_chroma(str(tmp_path), str(tmp_path / "staging.db"))
    for before in (None, {"old": point()}):
        row = Row("ChromaStore", "", values, "Quota exceeded", before)
        folder = tmp_path / str(before is None)
        folder.mkdir()
        asyncio.run(check(row, store, lambda: int(store.collection.count()), folder))


# --- Qdrant ------------------------------------------------------------------------------------


def make_strict_qdrant(folder: Path) -> Any:
    """Return a local client that validates writes with the server's own engine."""
    from qdrant_client import QdrantClient, models

    try:
        import qdrant_edge as edge
    except ImportError:
        edge = None

    class StrictQdrant(QdrantClient):
        shard: Any = None

        def upsert(self, collection_name: str, points: Any, **options: Any) -> Any:
            size = sum(len(point.model_dump_json()) for point in points)
            assert size < 32 * MEGABYTE // SCALE, "JSON payload is larger than allowed"
            if edge is not None:
                self.shard = self.shard or edge.EdgeShard.create(
                    str(folder / "edge"),
                    edge.EdgeConfig(
                        vectors=edge.EdgeVectorParams(2, edge.Distance.Dot),
                        sparse_vectors={"words": edge.EdgeSparseVectorParams()},
                    ),
                )
                checked = [edge.Point(one.id, one.vector, one.payload) for one in points]
                self.shard.update(edge.UpdateOperation.upsert_points(checked))
            return super().upsert(collection_name, points, **options)

    client = StrictQdrant(":memory:", force_disable_check_same_thread=True)
    client.create_collection(
        "texts",
        vectors_config=models.VectorParams(size=2, distance=models.Distance.DOT),
        sparse_vectors_config={"words": models.SparseVectorParams()},
    )
    return client


@pytest.mark.sampled(every=2)
@named(QDRANT)
def test_qdrant(row: Row, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("qdrant_client")
    from unanimity._stores.clients import qdrant

    for name in ("_REQUEST_BYTES_MAX", "_REQUEST_BYTES", "_LARGE_BYTES"):
        monkeypatch.setattr(qdrant, name, getattr(qdrant, name) // SCALE)
    client = make_strict_qdrant(tmp_path)
    store = QdrantStore(client, "texts", staging=tmp_path / "staging.db")
    asyncio.run(check(row, store, lambda: int(client.count("texts").count), tmp_path))


def test_qdrant_keeps_the_limits_of_strict_mode(tmp_path: Path) -> None:
    """As in Qdrant Cloud: qdrant.tech/documentation/operations/administration."""
    pytest.importorskip("qdrant_client")
    from qdrant_client import models

    client = make_strict_qdrant(tmp_path)
    read, write, at_once = client.get_collection, client.upsert, []
    limits = {"enabled": True, "upsert_max_batchsize": 10, "max_points_count": 25}

    def get_collection(name: str) -> Any:
        found = read(name)
        found.config.strict_mode_config = models.StrictModeConfigOutput(**limits)
        return found

    def upsert(name: str, points: Any, **options: Any) -> Any:
        at_once.append(len(points))
        return write(name, points, **options)

    client.get_collection, client.upsert = get_collection, upsert
    store = QdrantStore(client, "texts", staging=tmp_path / "staging.db")

    async def work() -> None:
        async with CoordinationService({"rows": store}, journal="memory:") as service:
            for number, keys in enumerate((range(25), range(25), range(20, 26))):
                refused = pytest.raises(TransactionAborted, match="max_points_count of 25")
                with refused if number == 2 else nullcontext():
                    async with service.transaction() as tx:
                        for key in keys:
                            tx.add("rows", "put", key=f"key-{key}", value=point())

    asyncio.run(work())
    assert at_once == [10, 10, 5] * 2


def test_qdrant_checks_write_access_before_the_vote(tmp_path: Path) -> None:
    """A read-only API key gets status 403: qdrant.tech/documentation/security."""
    pytest.importorskip("qdrant_client")
    from httpx import Headers
    from qdrant_client.http.exceptions import UnexpectedResponse

    client = make_strict_qdrant(tmp_path)

    def refuse(*_: Any, **__: Any) -> None:
        raise UnexpectedResponse(403, "Forbidden", b"Write access denied", Headers())

    client.upsert = client.delete = refuse
    store = QdrantStore(client, "texts", staging=tmp_path / "staging.db")
    row = Row("QdrantStore", "", {"a": point()}, "Write access denied")
    asyncio.run(check(row, store, lambda: int(client.count("texts").count), tmp_path))


# --- S3 ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def s3() -> Iterator[str]:
    with s3_server() as url:
        yield url


def bucket(url: str, name: str) -> tuple[Any, Callable[[], int]]:
    """Create a bucket. Return a client, and a function that counts the objects."""
    client = s3_client(url)
    client.create_bucket(Bucket=name)
    return client, lambda: int(client.list_objects_v2(Bucket=name)["KeyCount"])


@named(S3)
def test_s3(row: Row, s3: str, tmp_path: Path) -> None:
    client, count = bucket(s3, f"rows-{S3.index(row)}")
    store = S3Store(f"rows-{S3.index(row)}", staging=tmp_path / "staging.db", client=client)
    asyncio.run(check(row, store, count, tmp_path))


def refuse_requests(client: Any, operation: str, status: int, code: str) -> None:
    """Make the server reject one kind of request."""
    from botocore.awsrequest import AWSResponse

    class Body:
        def stream(self, **_: Any) -> Iterator[bytes]:
            yield f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()

    client.meta.events.register(
        f"before-send.s3.{operation}",
        lambda request, **_: AWSResponse(request.url, status, {}, Body()),  # type: ignore[arg-type]
    )


@pytest.mark.parametrize(
    ("operation", "status", "code", "refused"),
    [
        # docs.min.io: DeleteObjects needs a Content-MD5, which boto3 no longer sends.
        ("DeleteObjects", 400, "MissingContentMD5", None),
        # docs.aws.amazon.com, DeleteObject: s3:DeleteObject.
        ("DeleteObject", 403, "AccessDenied", "AccessDenied"),
    ],
)
def test_s3_deletes_or_rejects_before_the_vote(
    operation: str, status: int, code: str, refused: str | None, s3: str, tmp_path: Path
) -> None:
    name = operation.lower()
    client, count = bucket(s3, name)
    for key in "ab":
        client.put_object(Bucket=name, Key=key, Body=b"x")
    refuse_requests(client, operation, status, code)

    async def work() -> None:
        store = S3Store(name, staging=tmp_path / "staging.db", client=client)
        async with CoordinationService({"store": store}, journal="memory:", config=LONG) as service:
            try:
                async with service.transaction() as tx:
                    for key in "ab":
                        tx.add("store", "delete", key=key)
            except TransactionAborted as refusal:
                assert refused is not None and refused in str(refusal)
        assert count() == (0 if refused is None else 2)

    asyncio.run(work())


# --- PostgreSQL with pgvector ------------------------------------------------------------------


@pytest.fixture(scope="module")
def pgvector() -> Iterator[PostgresCluster]:
    with pgvector_cluster() as cluster:
        yield cluster


@named(POSTGRES)
def test_pgvector(row: Row, pgvector: PostgresCluster, tmp_path: Path) -> None:
    table = "CREATE TABLE texts (id text, by text, embedding vector(2))"
    database = pgvector.database_with(f"CREATE EXTENSION vector; {table}")
    asyncio.run(check_rows(row, PostgresStore(database), tmp_path))


async def check_rows(row: Row, store: PostgresStore, folder: Path) -> None:
    """The same as `check`, for rows."""
    rows = SqliteStore(folder / "rows.db")
    stores = {"rows": rows, "store": store}
    async with CoordinationService(stores, journal="memory:", config=LONG) as service:
        async with service.transaction() as tx:
            tx.add("rows", "execute", statement="CREATE TABLE done (number)")
        refusal = await change(service, operations_of(row))
        done = len(await rows.fetch("SELECT * FROM done"))
        [there] = await store.fetch("SELECT count(*) AS count FROM texts")
        if row.refused is None:
            assert (refusal, done, there["count"]) == (None, 1, len(row.values))
        else:
            assert row.refused in str(refusal)
            assert (done, there["count"]) == (0, 0)
