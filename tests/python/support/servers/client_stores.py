"""Factories for the stores that wrap third-party clients, for tests and their child processes.

Each store can be recreated over the same data from plain arguments.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from servers.minio_server import LOGIN, MinioServer, find_minio
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from unanimity.stores import (
    ChromaStore,
    FalkorStore,
    LanceStore,
    PostgresStore,
    QdrantStore,
    S3Store,
)
from unanimity.testing import StoreWords


def make_qdrant(folder: str, staging: str) -> QdrantStore:
    """Create a store in Qdrant's local mode."""
    store = QdrantStore(f"{folder}/qdrant", "texts", staging=staging)
    if not store.client.collection_exists("texts"):
        models = store._models
        size = models.VectorParams(size=2, distance=models.Distance.DOT)
        store.client.create_collection("texts", vectors_config=size)
    return store


def make_chroma(folder: str, staging: str) -> ChromaStore:
    """Create a store in an in-process database."""
    return ChromaStore(f"{folder}/chroma", "texts", staging=staging)


def make_lance(folder: str, staging: str) -> LanceStore:
    """Create a store whose first write creates its table."""
    return LanceStore(f"{folder}/lance", "texts", staging=staging)


VECTOR_STORES = {"qdrant_client": make_qdrant, "chromadb": make_chroma, "lancedb": make_lance}


@contextmanager
def chroma_at(folder: Path, port: int) -> Iterator[str]:
    """The URL of `chroma run` over a folder, which the next server can use."""
    command = [chromadb_program(), "run", "--host", "127.0.0.1", "--port", str(port)]
    command += ["--path", str(folder / "data")]
    with (folder / "log").open("a") as log:
        server = subprocess.Popen(command, stdout=log, stderr=log, cwd=folder)
    try:
        until = time.monotonic() + 300
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            is_starting = server.poll() is None and time.monotonic() < until
            assert is_starting, f"Chroma has not started; see {folder / 'log'}"
            time.sleep(0.1)
        yield f"http://127.0.0.1:{port}"
    finally:
        server.terminate()
        server.wait(30)


def chromadb_program() -> str:
    """Return the path of `chroma`, which pip installed next to Python or on the PATH."""
    beside = Path(sys.executable).parent / "chroma"
    return str(beside) if beside.exists() else shutil.which("chroma") or "chroma"


@contextmanager
def s3_server() -> Iterator[str]:
    """The URL of MinIO if the environment names its program, and otherwise of moto."""
    if find_minio():
        with MinioServer() as minio:
            yield minio.url
        return
    server = pytest.importorskip("moto.server").ThreadedMotoServer("127.0.0.1", port=0)
    server.start()
    yield "http://{}:{}".format(*server.get_host_and_port())
    server.stop()


def make_s3(url: str, staging: str) -> S3Store:
    """Create a store in the bucket `texts` of a local server."""
    return S3Store("texts", staging=staging, prefix="some/", client=s3_client(url))


def s3_client(url: str) -> Any:
    """Create a client with the dummy credentials of a test server."""
    import boto3

    return boto3.client("s3", endpoint_url=url, region_name="us-east-1", **LOGIN)


def make_falkor(url: str, staging: str) -> FalkorStore:
    """Create a store over the graph `texts`."""
    return FalkorStore(url.replace("redis://", "falkor://"), "texts", staging=staging)


class FalkorServer(RedisServer):
    """A Redis server with the FalkorDB module, both installed by pip."""

    def _command(self) -> list[str]:
        import falkordb_bin

        command = [falkordb_bin.get_redis_server(), *super()._command()[1:]]
        return [*command, "--loadmodule", falkordb_bin.get_falkordb_module()]


@contextmanager
def pgvector_cluster() -> Iterator[PostgresCluster]:
    """A server with the extension, installed by `make` unless the environment names another."""
    installed = Path(__file__).parents[4] / "target" / "pgvector" / "bin"
    programs = os.environ.get("UNANIMITY_TEST_PGVECTOR", str(installed))
    if programs == str(installed) and not installed.is_dir():
        pytest.skip("pgvector is missing; run `make test-long PARTS=clients`")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UNANIMITY_TEST_POSTGRES", programs)
        with PostgresCluster() as cluster:
            yield cluster


def _merge_node(key: str, value: str) -> dict[str, Any]:
    text = "MERGE (text:Text {name: $name}) SET text.value = $value"
    return {"type": "execute", "statement": text, "parameters": {"name": key, "value": value}}


def _delete_node(key: str) -> dict[str, Any]:
    text = "MATCH (text:Text {name: $name}) DELETE text"
    return {"type": "execute", "statement": text, "parameters": {"name": key}}


def _bad_statement(key: str) -> dict[str, Any]:
    return {"type": "execute", "statement": f"MERGE (text:Text {{name: '{key}'}}) SOT text.x = 1"}


async def _read_node(store: FalkorStore, key: str) -> str | None:
    rows = await store.fetch("MATCH (t:Text {name: $name}) RETURN t.value", {"name": key})
    return str(rows[0][0]) if rows else None


def make_pgvector(dsn: str, _: str) -> PostgresStore:
    """Create a store over the table `texts (id, by, embedding)`."""
    return PostgresStore(dsn, max_connections=4)


def _insert_vector(key: str, value: str) -> dict[str, Any]:
    replacing = "ON CONFLICT (id) DO UPDATE SET by = excluded.by"
    text = f"INSERT INTO texts VALUES ($1, $2, $3) {replacing}"
    return {"type": "execute", "statement": text, "parameters": [key, value, [1, 0.5]]}


def _delete_vector(key: str) -> dict[str, Any]:
    text = "DELETE FROM texts WHERE id = $1"
    return {"type": "execute", "statement": text, "parameters": [key]}


def _misfit_vector(key: str) -> dict[str, Any]:
    text = "INSERT INTO texts (id, embedding) VALUES ($1, $2)"
    return {"type": "execute", "statement": text, "parameters": [key, [1, 2, 3]]}


async def _read_vector(store: PostgresStore, key: str) -> str | None:
    rows = await store.fetch("SELECT by FROM texts WHERE id = $1", [key])
    return str(rows[0]["by"]) if rows else None


VECTORS = StoreWords(_insert_vector, _delete_vector, _read_vector, _misfit_vector)
CYPHER = StoreWords(_merge_node, _delete_node, _read_node, _bad_statement)


def _put_point(key: str, value: str) -> dict[str, Any]:
    return {"type": "put", "key": key, "value": {"vector": [1, 0.5], "payload": {"text": value}}}


async def _read_point(store: Any, key: str) -> str | None:
    point = await store.get(key)
    return None if point is None else str(point["payload"]["text"])


POINTS = StoreWords(put=_put_point, read=_read_point)
