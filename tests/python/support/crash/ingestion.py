"""Ingests the project's manual into files, rows and vectors, and prints each finished revision.

It never calls `start()`, and computes each revision from what it reads in the block.
"""

import asyncio
import random
import sys
from pathlib import Path

from qdrant_client import models

from unanimity import CoordinationService, FileStore, SqliteStore
from unanimity.stores import QdrantStore

PAGES = sorted((Path(__file__).parents[4] / "docs/reference").glob("*.md"))
DIMENSIONS = 1536
# At four bytes per dimension, these exceed the first segment of the journal.
CHUNKS = 48
SLOTS = 2


def stores_in(root):
    return {
        "files": FileStore(root / "files"),
        "rows": SqliteStore(root / "rows.db"),
        "vectors": QdrantStore(str(root / "qdrant"), "chunks", staging=root / "staging.db"),
    }


def service_in(root):
    return CoordinationService(stores_in(root), journal=root / "journal.db")


async def create(root):
    async with service_in(root) as service, service.transaction() as tx:
        size = models.VectorParams(size=DIMENSIONS, distance=models.Distance.DOT)
        service.stores["vectors"].client.create_collection("chunks", vectors_config=size)
        tx.on("rows").execute("CREATE TABLE revisions (number INT PRIMARY KEY, text TEXT)")


def text_of(revision):
    return PAGES[revision % len(PAGES)].read_text()


def embedding_of(revision, chunk):
    chance = random.Random(revision * CHUNKS + chunk)
    return [chance.randrange(2**20) / 2**20 for _ in range(DIMENSIONS)]


async def ingest(root, count):
    service = service_in(root)
    print("ready", flush=True)
    for _ in range(count):
        async with service.transaction() as tx:
            revision = int(await service.stores["files"].get_text("latest") or 0) + 1
            slot = revision % SLOTS
            tx.on("files").put("latest", str(revision))
            tx.on("files").put(f"{slot}.md", text_of(revision))
            row = [revision, text_of(revision)]
            tx.on("rows").execute("INSERT INTO revisions VALUES (?, ?)", row)
            for chunk in range(CHUNKS):
                vector = embedding_of(revision, chunk)
                tx.on("vectors").put(f"{slot}/{chunk}", vector, {"revision": revision})
        print(revision, flush=True)
    await service.close()


async def compare(root):
    """Start a service, require equal stores immediately, and return their revision."""
    async with service_in(root) as service:
        files, rows, vectors = service.stores.values()
        latest = int(await files.get_text("latest") or 0)
        revisions = range(1, latest + 1)
        found = await rows.fetch("SELECT number, text FROM revisions ORDER BY number")
        assert found == [{"number": it, "text": text_of(it)} for it in revisions]
        points, _ = vectors.client.scroll("chunks", limit=1000, with_vectors=True)
        expected = [(it, embedding_of(it, n)) for it in revisions[-SLOTS:] for n in range(CHUNKS)]
        assert sorted((it.payload["revision"], it.vector) for it in points) == sorted(expected)
        for revision in revisions[-SLOTS:]:
            assert await files.get_text(f"{revision % SLOTS}.md") == text_of(revision)
        return latest


if __name__ == "__main__":
    asyncio.run(ingest(Path(sys.argv[1]), int(sys.argv[2])))
