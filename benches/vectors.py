"""A batch of vectors in one transaction, compared with the client's own write.

    python benches/vectors.py [--store chroma] [--count 400] [--journal file] [--form doubles]

It needs the packages of `requirements/clients.txt`. Each run has a new process, and writes one
vector first. Processor time and memory are those of that process, without a journal's servers. The
size of the data is four bytes per number.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import multiprocessing
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from journals import service_for
from measure import Case, Row

from unanimity.stores import ChromaStore, LanceStore, QdrantStore

sys.path.append(str(Path(__file__).resolve().parent.parent / "tests/python/support"))

from servers.postgres_cluster import PostgresCluster

_DIMENSIONS = 1536
_PAYLOAD = {"source": "manual.md"}
_TABLE_BYTES = "SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables"
Points = dict[str, Any]


def main() -> None:
    """Measure both in turn, and print the medians."""
    parser = argparse.ArgumentParser(description="Many vectors in one transaction.")
    parser.add_argument("--store", choices=("chroma", "qdrant", "lance"), default="chroma")
    parser.add_argument("--journal", choices=("file", "postgres", "cluster"), default="file")
    parser.add_argument("--form", choices=("doubles", "singles", "arrays"), default="doubles")
    parser.add_argument("--count", type=int, default=400)
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()
    results: dict[str, list[Row]] = {"client": [], "unanimity": []}
    for _ in range(given.rounds):
        for subject, rows in results.items():
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                rows.append(process.submit(measure, subject, given).result())
    print(f"{given.count} {given.form} in {given.store}, journal: {given.journal}")
    for subject, rows in results.items():
        figures = (f"{name} {statistics.median(it[name] for it in rows):.2f}" for name in rows[0])
        print(f"  {subject}: {', '.join(figures)}")


def measure(subject: str, given: argparse.Namespace) -> Row:
    """Write one batch in this process, as "client" or as "unanimity"."""
    numpy: Any = importlib.import_module("numpy")
    random = numpy.random.default_rng(0)
    points = {}
    for number in range(given.count):
        vector = random.standard_normal(_DIMENSIONS, "f8" if given.form == "doubles" else "f4")
        points[str(number)] = vector if given.form == "arrays" else vector.tolist()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        store = _store(given.store, folder)
        if subject == "client":
            return asyncio.run(_by_client(store, points))
        server = stack.enter_context(PostgresCluster()) if given.journal == "postgres" else None
        databases = () if server is None else (server.dsn(),)
        case = Case(subject, 1, 0, 0, given.count, folder, databases, None, given.journal)
        row = asyncio.run(_in_transaction(case, store, points))
        # The node of this process keeps its files in "a".
        journal = _bytes_in(folder, "journal*", "journal*/**/*", "a/**/*")
        if server is not None:
            journal = int(server.query("postgres", _TABLE_BYTES)[0][0])
        data = 4 * _DIMENSIONS * given.count
        return row | {
            "journal/data": journal / data,
            "staging/data": _bytes_in(folder, "staging*") / data,
        }


def _bytes_in(folder: Path, *patterns: str) -> int:
    return sum(file.stat().st_size for it in patterns for file in folder.glob(it))


def _store(kind: str, folder: Path) -> Any:
    classes: dict[str, Any] = {"chroma": ChromaStore, "qdrant": QdrantStore, "lance": LanceStore}
    store = classes[kind](folder / kind, "texts", staging=folder / "staging.db")
    if kind == "qdrant":
        size = importlib.import_module("qdrant_client.models").VectorParams
        store.client.create_collection("texts", size(size=_DIMENSIONS, distance="Dot"))
    store.write("0", {"vector": [0.5] * _DIMENSIONS})
    return store


async def _by_client(store: Any, points: Points) -> Row:
    async def write(some: Points) -> None:
        if isinstance(store, ChromaStore):
            store.collection.upsert(list(some), list(some.values()), [_PAYLOAD] * len(some))
        elif isinstance(store, QdrantStore):
            point = importlib.import_module("qdrant_client.models").PointStruct
            rows = [point(id=int(key), vector=it, payload=_PAYLOAD) for key, it in some.items()]
            store.client.upsert("texts", rows)
        else:
            rows = [{"id": key, "vector": it, "payload": "{}"} for key, it in some.items()]
            merge = store.table.merge_insert("id")
            merge.when_matched_update_all().when_not_matched_insert_all().execute(rows)

    return await _measured(write, points, store.close)


async def _in_transaction(case: Case, store: Any, points: Points) -> Row:
    async def write(some: Points) -> None:
        async with service.transaction() as tx:
            for key, vector in some.items():
                tx.on(store).put(key, vector, _PAYLOAD)

    async with service_for(case, {"texts": store}) as service:
        return await _measured(write, points, service.close)


async def _measured(
    write: Callable[[Points], Awaitable[None]], points: Points, close: Callable[[], Awaitable[None]]
) -> Row:
    await write({"0": points["0"]})
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    began = time.process_time()
    await write(points)
    # A journal in a file updates its tables in the background, so closing counts too.
    await close()
    return {
        "CPU s": time.process_time() - began,
        "added MB": (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - memory) / 1000,
    }


if __name__ == "__main__":
    main()
