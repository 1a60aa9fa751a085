"""A document's chunks are replaced atomically, and only new chunks are embedded."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from oracles.memory_parts import all_parts, postgres_parts, sqlite_parts
from servers.postgres_cluster import PostgresCluster
from suite import SUPPORT
from unanimity import InvalidRequest, SqliteStore
from unanimity.memory import DocumentChanges, Memory

pytest.importorskip("numpy")


class Model:
    """Records the texts that it embeds."""

    def __init__(self) -> None:
        self.texts: list[str] = []

    async def embed(self, texts: list[str]) -> list[list[float]]:
        self.texts += texts
        return [[len(text), 1.0] for text in texts]


@pytest.mark.parametrize("parts", [sqlite_parts, all_parts, postgres_parts])
def test_a_document_is_replaced_and_only_what_is_new_is_embedded(
    parts: Any, tmp_path: Path, postgres: PostgresCluster
) -> None:
    async def main() -> None:
        model = Model()
        stores = parts(tmp_path, postgres)
        async with Memory(**stores, journal="memory:", embed=model.embed) as memory:

            async def texts(source: str) -> list[str | None]:
                return sorted(str(f.text) for f in await memory.recall(where={"source": source}))

            await memory.put_document("a", ["x", "x", "other"])
            # Its ids share a prefix with those of the first document.
            await memory.put_document("a#b", ["another document"])
            await memory.remember("note", "of a", metadata={"source": "somebody"})
            assert await memory.documents() == ["a", "a#b"]
            await memory.forget("note")
            model.texts.clear()
            first = [("one", {"page": 1}), ("two", {"page": 2}), "x"]
            changes = await memory.put_document("a", first, metadata={"by": "ann"}, subject="bob")
            assert changes == DocumentChanges(added=2, changed=1, deleted=2, unchanged=0)
            assert sorted(model.texts) == ["one", "two"]
            assert await texts("a") == ["one", "two", "x"]
            model.texts.clear()
            changes = await memory.put_document("a", first, metadata={"by": "ann"}, subject="bob")
            assert changes == DocumentChanges(added=0, changed=0, deleted=0, unchanged=3)
            # A chunk that moves to another page keeps its embedding.
            moved = [("two", {"page": 3}), ("three", {"page": 4})]
            changes = await memory.put_document("a", moved, metadata={"by": "ann"}, subject="bob")
            assert changes == DocumentChanges(added=1, changed=1, deleted=2, unchanged=0)
            assert model.texts == ["three"]
            found = await memory.recall("three", where={"by": "ann"})
            assert [(fact.text, fact.metadata["page"], fact.subject) for fact in found] == [
                ("three", 4, "bob"),
                ("two", 3, "bob"),
            ]
            # A chunk that was revised separately is restored.
            await memory.revise(found[1].id, "spoilt")
            changes = await memory.put_document("a", moved, metadata={"by": "ann"}, subject="bob")
            assert changes == DocumentChanges(added=0, changed=1, deleted=0, unchanged=1)
            assert await texts("a") == ["three", "two"]
            assert (await memory.compare()).is_same
            with pytest.raises(ZeroDivisionError):
                async with memory.service.transaction() as tx:
                    await memory.put_document("a", [], tx=tx)
                    raise ZeroDivisionError
            assert await texts("a") == ["three", "two"]
            assert (await memory.put_document("a", [])).deleted == 2
            assert await texts("a") == [] and await texts("a#b") == ["another document"]
            assert (await memory.compare()).is_same

    asyncio.run(main())


def test_callers_that_replace_the_same_document_take_turns(tmp_path: Path) -> None:
    async def main() -> None:
        rows, vectors = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        async with Memory(rows, vectors, journal="memory:", embed=Model().embed) as memory:
            versions = [[f"{version} {n}" for n in range(5)] for version in range(8)]
            await asyncio.gather(*[memory.put_document("a", chunks) for chunks in versions])
            assert sorted(str(fact.text) for fact in await memory.recall("text")) in versions
            assert (await memory.compare()).is_same

    asyncio.run(main())


REPLACE_FOREVER = """
import asyncio, itertools, sys
sys.path[:0] = sys.argv[2:]
from test_memory_documents import memory_in

async def main():
    async with memory_in(sys.argv[1]) as memory:
        for version in itertools.count():
            await memory.put_document("a", [f"{version} {n}" for n in range(60)])
            print(version, flush=True)

asyncio.run(main())
"""


def memory_in(folder: str | Path) -> Memory:
    rows, vectors = SqliteStore(f"{folder}/r.db"), SqliteStore(f"{folder}/v.db")
    return Memory(rows, vectors, journal=f"{folder}/journal.db", embed=Model().embed)


@pytest.mark.long
def test_a_document_is_consistent_after_a_kill(tmp_path: Path) -> None:
    async def versions() -> list[str]:
        async with memory_in(tmp_path) as memory:
            assert (await memory.compare()).is_same
            return [str(fact.text).split()[0] for fact in await memory.recall("", limit=1000)]

    program = [
        sys.executable,
        "-c",
        REPLACE_FOREVER,
        str(tmp_path),
        str(Path(__file__).parent),
        str(SUPPORT),
    ]
    for _ in range(4):
        with subprocess.Popen(program, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            # Kill it while it writes a later version.
            for _ in range(3):
                assert process.stdout.readline()
            process.kill()
        found = asyncio.run(versions())
        assert len(found) == 60 and len(set(found)) == 1


def test_wrong_chunks_are_refused(tmp_path: Path) -> None:
    async def main() -> None:
        rows, vectors = SqliteStore(tmp_path / "r.db"), SqliteStore(tmp_path / "v.db")
        async with Memory(rows, journal="memory:") as memory:
            for chunks, message in (
                ("text", "chunks must be a list .* got str"),
                ([7], "chunk 0 must be a str .* got int"),
                ([("a", {"source": "b"})], "chunk 0 has the source 'b'"),
                ([("a", 7)], "the metadata of chunk 0 must be a dict.* got int"),
            ):
                with pytest.raises(InvalidRequest, match=message):
                    await memory.put_document("a", chunks)  # type: ignore[arg-type]
        with pytest.raises(InvalidRequest, match=r"Memory\(embed=\.\.\.\)"):
            await Memory(rows, vectors, journal="memory:").put_document("a", ["text"])

    asyncio.run(main())


async def test_a_data_frame_is_not_taken_for_the_names_of_its_columns(tmp_path):
    frame = pytest.importorskip("pandas").DataFrame({"text": ["Ann drinks tea"]})
    async with Memory(SqliteStore(tmp_path / "rows.db"), journal="memory:") as memory:
        with pytest.raises(InvalidRequest, match="got DataFrame"):
            await memory.put_document("d", frame)
        assert (await memory.put_document("d", frame["text"])).added == 1
