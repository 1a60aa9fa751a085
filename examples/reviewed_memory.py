"""Review a change to an agent's memory, survive a crash while it is applied, and revert it.

The notes in a folder become facts in SQLite and embeddings in Qdrant. A scheduled workflow proposes
merging duplicates, and you approve in the console. The process is killed between the two stores,
and the next one completes the change. Finally, the change is reverted.

Run it with `make example`, or `make example NOTES=folder` for your own .md and .txt files, which
are only read. The first run downloads an embedding model of 23 MB from Hugging Face.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import signal
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import charset_normalizer
from huggingface_hub import hf_hub_download
from onnxruntime import InferenceSession
from qdrant_client import QdrantClient, models
from tokenizers import Tokenizer

from unanimity import CoordinationService, Transaction, durable
from unanimity.memory import Memory
from unanimity.stores import QdrantStore, SqliteStore

NOTES = Path(__file__).parent / "notes"
MODEL = "Xenova/all-MiniLM-L6-v2"
SIMILARITY_MIN = 0.85
MERGES_MAX = 20  # per draft, so that a person can review it
PAGE_SECONDS = 2  # for the browser to show the decision before the worker exits

memory: Memory  # set by open_memory


@cache
def load_model() -> tuple[Any, InferenceSession]:
    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json")).compile()
    return tokenizer, InferenceSession(hf_hub_download(MODEL, "onnx/model_quantized.onnx"))


def embed(texts: list[str]) -> list[list[float]]:
    """Embed each text as the normalized mean of the vectors of its first 128 tokens."""
    tokenizer, model = load_model()
    embeddings = []
    for tokens in map(tokenizer.encode, texts):
        ids = list(tokens.ids)[: sum(tokens.attention_mask)]
        ones, zeros = [1] * len(ids), [0] * len(ids)
        inputs = {"input_ids": [ids], "attention_mask": [ones], "token_type_ids": [zeros]}
        mean = model.run(None, inputs)[0][0].mean(axis=0)
        embeddings.append((mean / (mean @ mean) ** 0.5).tolist())
    return embeddings


@asynccontextmanager
async def open_memory(
    data: Path, *, runs_workflows: bool = True, crashes: bool = False
) -> AsyncIterator[Memory]:
    """Open the stores in `data`, and finish whatever an earlier process left open."""
    global memory
    rows = SqliteStore(data / "facts.db")
    vectors = QdrantStore(data / "qdrant", "facts", staging=data / "staging.db")
    if not vectors.client.collection_exists("facts"):
        size = models.VectorParams(size=384, distance=models.Distance.COSINE)
        vectors.client.create_collection("facts", vectors_config=size)
    if crashes:
        crash_between_stores(data, vectors)
    service = CoordinationService(
        {"rows": rows, "vectors": vectors},
        journal=data / "journal.db",
        workflows=[consolidate] if runs_workflows else [],
    )
    memory = Memory(rows, vectors, service=service, embed=embed, graph=True, history=True)
    async with service, memory:
        yield memory


# ---- ingest ----


def read_text(path: Path) -> str:
    """Decode a file, whatever its encoding and its line endings."""
    content = path.read_bytes()
    guesses = charset_normalizer.from_bytes(content)
    best = guesses.best()
    if best is None or "\0" in str(best):
        print(f"skipped {path.name!r}: it is not text")
        return ""
    encoding = best.encoding
    if not encoding.startswith(("ascii", "utf")):
        # A short text fits many legacy encodings, of which this is the most common.
        if any("cp1252" in it.could_be_from_charset and it.chaos <= best.chaos for it in guesses):
            encoding = "cp1252"
        print(f"guessed the encoding of {path.name!r}: {encoding}")
    return "\n".join(content.decode(encoding).removeprefix("\ufeff").splitlines())


async def ingest(notes: Path) -> None:
    """Store each file as a document, and its paragraphs as facts that are derived from it."""
    for path in sorted(notes.rglob("*")):
        if path.suffix.lower() in (".md", ".txt") and path.is_file() and (text := read_text(path)):
            source = os.fsencode(path.relative_to(notes)).decode(errors="backslashreplace")
            # Blank lines and Markdown headings separate the paragraphs.
            paragraphs = map(str.strip, re.split(r"(?m)^(?:#+ .*|\s*)$", text))
            async with memory.service.transaction() as tx:
                await memory.put_document(source, [text], tx=tx)
                for number, fact in enumerate(filter(None, paragraphs), 1):
                    await memory.put(f"{source}:{number}", fact, derived_from=[source], tx=tx)


# ---- propose ----


@durable.step
async def find_duplicates() -> list[tuple[str, str]]:
    """Return pairs of similar facts. No fact is in two pairs, and documents are in none."""
    pairs, seen = [], set()
    offset = 0
    while facts := await memory.recall(limit=100, offset=offset):
        offset += len(facts)
        for fact in facts:
            if not fact.derived_from or fact.id in seen:
                continue
            seen.add(fact.id)
            for other in await memory.recall(fact.text, limit=5):
                if other.derived_from and other.id not in seen and other.score >= SIMILARITY_MIN:
                    seen.add(other.id)
                    pairs.append((fact.id, other.id))
                    break
            if len(pairs) == MERGES_MAX:
                return pairs
    return pairs


async def merge(tx: Transaction, first: str, second: str) -> None:
    """Keep the longer text, and the sources of both facts."""
    facts = [await memory.get(id, tx=tx) for id in (first, second)]
    text = max((fact.text for fact in facts), key=len)
    sources = sorted({source for fact in facts for source in fact.derived_from})
    await memory.revise(first, text, derived_from=sources, tx=tx)
    await memory.forget(second, tx=tx)


@durable.workflow
async def consolidate() -> str:
    if not (pairs := await find_duplicates()):
        return "there are no duplicates"
    draft = durable.Draft("Merge duplicate facts")
    for first, second in pairs:
        await draft.add(merge, first, second)
    decision = await draft.ask("editors", timeout_seconds=86_400)
    if decision.approved:
        await draft.apply()
    return f"{decision.state} by {decision.by}" if decision.by else decision.state


async def propose() -> durable.Proposal | None:
    """Schedule the workflow, run it without waiting for the night, and return its proposal."""
    nightly = await memory.service.schedule(consolidate, id="nightly", cron="30 2 * * *")
    run = await nightly.run_now()
    while not (proposals := await memory.service.drafts("editors")):
        status = await run.describe()
        if status.state in ("failed", "parked"):
            raise RuntimeError(status.message)
        if status.state == "completed":
            print(await run.result())
            return None
        await asyncio.sleep(0.1)
    return proposals[0]


# ---- crash ----


def count_rows(data: Path) -> int:
    with closing(sqlite3.connect(data / "facts.db")) as database:
        return database.execute("SELECT count(*) FROM memory").fetchone()[0]


def crash_between_stores(data: Path, vectors: QdrantStore) -> None:
    """Make Qdrant's next commit wait for SQLite's, and then kill this process."""
    before = count_rows(data)

    async def crash(transaction_id: str) -> None:
        while count_rows(data) == before:
            await asyncio.sleep(0.1)
        await asyncio.sleep(PAGE_SECONDS)
        os.kill(os.getpid(), signal.SIGKILL)

    vectors.commit_transaction = crash


async def work(data: Path, run_id: str) -> None:
    """Continue the run, in a process that is killed while it applies the draft."""
    async with open_memory(data, crashes=True):
        print("ready", flush=True)
        print(await memory.service.get_workflow(run_id).result())
        await asyncio.sleep(PAGE_SECONDS)


@contextmanager
def python(*arguments: str | Path) -> Iterator[subprocess.Popen[str]]:
    """Run another Python process until the end of the block."""
    with subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.terminate()


def review(data: Path, proposal: durable.Proposal) -> int:
    """Serve the console until the worker exits, and return the worker's exit status."""
    with (
        python(__file__, "--worker", data, proposal.run_id) as worker,
        python("-m", "unanimity", "console", "--journal", data / "journal.db") as console,
    ):
        url = next(line.strip() for line in console.stdout if "http://" in line)
        if worker.stdout.readline():
            print(f"\n{proposal}\n\napprove or reject it at {url}&to=/drafts", flush=True)
        print(worker.stdout.read(), end="")
        return worker.wait()


def show_after_kill(data: Path) -> None:
    """Read both stores directly, because a service would first complete the change."""
    with closing(QdrantClient(path=str(data / "qdrant"))) as client:
        print(f"after SIGKILL: {count_rows(data)} rows, {client.count('facts').count} embeddings")


# ---- run ----


async def show(when: str, data: Path) -> None:
    print(f"{when}: {count_rows(data)} rows, all stores agree: {(await memory.compare()).is_same}")


async def prepare(notes: Path, data: Path) -> durable.Proposal | None:
    async with open_memory(data):
        await ingest(notes)
        await show("after ingesting", data)
        return await propose()


async def recover_and_revert(data: Path, run_id: str) -> None:
    async with open_memory(data):
        print(await memory.service.get_workflow(run_id).result())
        await show("after the restart", data)
        [change] = await memory.changes(limit=1)
        await memory.revert(change.id)
        await show("after the revert", data)


def main(notes: Path) -> int:
    load_model()
    with tempfile.TemporaryDirectory() as name:
        data = Path(name)
        if (proposal := asyncio.run(prepare(notes, data))) is None:
            return 0
        if (status := review(data, proposal)) != -signal.SIGKILL:
            return status
        show_after_kill(data)
        asyncio.run(recover_and_revert(data, proposal.run_id))
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("notes", nargs="?", type=Path, default=NOTES, help="the folder to ingest")
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        asyncio.run(work(Path(options.worker[0]), options.worker[1]))
    elif (folder := options.notes.expanduser()).is_dir():
        sys.exit(main(folder))
    else:
        parser.error(f"{options.notes} is not a folder")
