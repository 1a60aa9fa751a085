"""Chroma updates its metadata and its index separately, which no reader may notice."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from unanimity._stores.clients import chroma

# Two SQLite libraries in one process would release each other's locks.
RENAME = """import sqlite3, sys
with sqlite3.connect("chroma.sqlite3") as it:
    it.execute("UPDATE embeddings SET embedding_id = ? WHERE embedding_id <> 'kept'", sys.argv[1:])
"""


@pytest.mark.long("clients")
async def test_every_read_waits_for_a_write_that_is_half_done(tmp_path, monkeypatch):
    def rename(key):
        subprocess.run([sys.executable, "-c", RENAME, key], cwd=tmp_path, check=True)

    monkeypatch.setenv("ANONYMIZED_TELEMETRY", "False")
    monkeypatch.setattr(chroma, "time", SimpleNamespace(sleep=lambda _: rename("old")))
    store = chroma.ChromaStore(tmp_path, "facts", staging=tmp_path / "staging.db")
    store.write_many({it: {"vector": [1, 0], "payload": {"by": "ann"}} for it in ("kept", "old")})
    try:
        for options in ({"where": {"by": "ann"}}, {"among": ["kept", "old", "unindexed"]}):
            rename("unindexed")
            assert {it.key for it in await store.nearest([1, 0], **options)} == {"kept", "old"}
        rename("unindexed")
        assert await store.get("unindexed") is None
    finally:
        await store.close()
