"""Writes a row and a file for each id, and prints the ids that are acknowledged. Never closes."""

import asyncio
import json
import os
import random
import sqlite3
import sys
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

from unanimity import CoordinationService, FileStore, RaftConsensusService, SqliteStore
from waiting import until

INSERT = "INSERT INTO done VALUES (?, zeroblob(9000))"
MANUAL = Path(__file__).parents[4] / "docs/extensions/workflows/workflow-reference.md"


def embeddings():
    chance = random.Random(0)
    return [[chance.random() for _ in range(1536)] for _ in range(12)]


@asynccontextmanager
async def opened(root, kind, port=0, journal=None):
    stores = {
        "rows": SqliteStore(root / "rows.db", serves_outbox=kind == "outbox"),
        "files": FileStore(root / "new/parents/files"),
    }
    place, node = {"journal": journal or root / "journal.db"}, nullcontext()
    if kind == "cluster":
        node = RaftConsensusService("a", [f"a=127.0.0.1:{port}"], 1500, 30, data_dir=root / "of/a")
        place = {"consensus_service": node}
    async with node, CoordinationService(stores, **place) as service:
        async with service.transaction(timeout_seconds=30) as tx:
            tx.on("rows").execute("CREATE TABLE IF NOT EXISTS done (id, filling)")
            if kind == "embeddings":
                # The first record after the start is larger than a segment of the log.
                tx.on("files").put("manual.md", MANUAL.read_text())
                tx.on("files").put("embeddings.json", json.dumps(embeddings()))
        yield service


async def main(root, kind, port, *ids):
    async with opened(Path(root), kind, port) as service:
        rows, files = service.stores.values()
        for id in ids:
            if kind == "outbox":
                own = sqlite3.connect(f"{root}/rows.db", timeout=30)
                own.execute("PRAGMA synchronous = NORMAL")
                own.execute(INSERT, [id])
                async with rows.after_commit(own, id) as later:
                    later.on(files).put(id, id * 3000)
                own.commit()
                await until(lambda id=id: files.get(id))
            else:
                async with service.transaction(id) as tx:
                    tx.on(rows).execute(INSERT, [id])
                    tx.on(files).put(id, id * 3000)
            print(id, flush=True)
        os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
