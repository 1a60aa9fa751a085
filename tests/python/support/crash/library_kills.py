"""Kills unmodified libraries in protected blocks: `library_kills.py LIBRARY KILLS SEED`.

It works in the current folder, and forks after the imports. Each process reads the data with the
library's own clients. That must equal the last acknowledged state, or the state at the end of the
interrupted block. With 0 kills, it measures the processor time of a block over 100 vectors.
"""

import asyncio
import gc
import json
import logging
import os
import random
import select
import signal
import sqlite3
import sys
import time
import traceback
import zlib
from collections import Counter
from contextlib import closing, nullcontext
from importlib import import_module
from pathlib import Path

import numpy

import unanimity
from unanimity.sync import ChromaStore, CoordinationService, QdrantStore, SqliteStore

os.environ |= {
    "MEM0_TELEMETRY": "False",
    "MEM0_DIR": str(Path("mem0").absolute()),
    "ANONYMIZED_TELEMETRY": "False",
    "LANGSMITH_TRACING": "false",
}
KILLS = int(sys.argv[2])
DIMENSIONS = int(os.environ.get("DIMENSIONS", 16 if KILLS else 1536))
ITEMS = 6 if KILLS else 100


def embedding(text):
    return numpy.random.default_rng(zlib.crc32(text.encode())).normal(size=DIMENSIONS)


def signs(vector):
    """Describe a vector regardless of how often it was normalized."""
    return [bool(it > 0) for it in vector]


def rows_of(file, table):
    with closing(sqlite3.connect(file)) as connection:
        return connection.execute(f"SELECT * FROM {table} ORDER BY 1").fetchall()


def embeddings():
    from langchain_core.embeddings import DeterministicFakeEmbedding

    return DeterministicFakeEmbedding(size=DIMENSIONS)


class Library:
    def load(self):
        """Create the objects that read their files only once."""

    def run(self, number, before_end, *, is_protected=True):
        with self.block() if is_protected else nullcontext():
            self.write(number)
            before_end()


class Mem0(Library):
    modules = "mem0.vector_stores.qdrant mem0.llms.langchain mem0.embeddings.langchain"

    def __init__(self):
        from langchain_core.language_models import FakeListChatModel
        from mem0 import Memory

        self.model = FakeListChatModel(responses=[""])
        qdrant = {"path": "qdrant", "on_disk": True, "embedding_model_dims": DIMENSIONS}
        self.memory = Memory.from_config(
            {
                "llm": {"provider": "langchain", "config": {"model": self.model}},
                "embedder": {"provider": "langchain", "config": {"model": embeddings()}},
                "vector_store": {"provider": "qdrant", "config": qdrant},
                "history_db_path": "history.db",
            }
        )
        self.client = self.memory.entity_store.client

    def protect(self):
        names = ("mem0", "mem0_entities")
        stores = {it: QdrantStore(self.client, it, staging=f"{it}.db") for it in names}
        rows = SqliteStore("history.db")
        service = CoordinationService({**stores, "rows": rows})
        service.start()
        parts = [it.part(where={"user_id": "ann"}) for it in stores.values()]
        parts += [rows.part("history"), rows.part("messages")]
        self.block = lambda: service.protect("memory", *parts)

    def write(self, number):
        facts = [{"text": f"fact {number}.{it}"} for it in range(2 if number else ITEMS)]
        self.model.responses = [json.dumps({"memory": facts})]
        assert self.memory.add(f"message {number}", user_id="ann")["results"]
        if KILLS and number:
            known = self.memory.get_all(filters={"user_id": "ann"})["results"]
            self.memory.update(known[0]["id"], f"revised {number}")
            for fact in known[1:3]:
                self.memory.delete(fact["id"])

    def state(self):
        points = [
            (it.id, it.payload, signs(it.vector[""] if isinstance(it.vector, dict) else it.vector))
            for name in ("mem0", "mem0_entities")
            for it in self.client.scroll(name, limit=1000, with_vectors=True)[0]
        ]
        return [points, rows_of("history.db", "history"), rows_of("history.db", "messages")]


class LangChain(Library):
    modules = (
        "langchain_chroma langchain_classic.indexes chromadb.api.rust sqlalchemy.dialects.sqlite"
    )

    def __init__(self):
        import chromadb
        from langchain_chroma import Chroma
        from langchain_classic.indexes import SQLRecordManager

        self.client = chromadb.PersistentClient("chroma")
        self.chroma = Chroma("texts", embeddings(), client=self.client)
        self.records = SQLRecordManager("texts", db_url="sqlite:///records.db")
        self.records.create_schema()

    def protect(self):
        vectors = ChromaStore(self.client, "texts", staging="staging.db")
        rows = SqliteStore("records.db")
        service = CoordinationService({"vectors": vectors, "rows": rows})
        service.start()
        points = vectors.part(where={"source": "a.md"})
        records = rows.part("upsertion_record", where={"group_id": "a.md"})
        self.block = lambda: service.protect("a.md", points, records)

    def write(self, number):
        from langchain_core.documents import Document
        from langchain_core.indexing import index

        texts = [f"chunk {it} of version {number if it % 2 else 0}" for it in range(ITEMS)]
        documents = [Document(it, metadata={"source": "a.md"}) for it in texts]
        options = {"cleanup": "incremental", "source_id_key": "source", "key_encoder": "sha256"}
        index(documents, self.records, self.chroma, **options)

    def state(self):
        got = self.chroma.get(include=["documents", "metadatas", "embeddings"])
        columns = (got["ids"], got["documents"], got["metadatas"], map(signs, got["embeddings"]))
        return [sorted(zip(*columns, strict=True)), rows_of("records.db", "upsertion_record")]


class Bytes:
    def encode(self, text):
        return list(text.encode())

    def decode(self, tokens):
        return bytes(tokens).decode(errors="ignore")


class LightRag(Library):
    modules = (
        "lightrag.lightrag lightrag.kg.nano_vector_db_impl lightrag.kg.networkx_impl "
        "lightrag.kg.json_kv_impl lightrag.kg.json_doc_status_impl"
    )

    def __init__(self):
        self.wait = asyncio.new_event_loop().run_until_complete

    def protect(self):
        files = unanimity.stores.FileStore("data")
        service = unanimity.CoordinationService({"files": files})
        self.wait(service.start())
        self.block = lambda: service.protect("rag", files.part("rag"))

    def load(self):
        from lightrag import LightRAG
        from lightrag.utils import EmbeddingFunc, Tokenizer

        async def embed(texts, **_):
            return numpy.array([embedding(it) for it in texts])

        async def complete(*_, **__):
            names = [f"Person {self.number}x{it}" for it in range(2 if self.number else ITEMS)]
            lines = [f"entity<|#|>{it}<|#|>person<|#|>{it} likes tea" for it in names]
            lines.append(f"relation<|#|>{names[0]}<|#|>{names[1]}<|#|>knows<|#|>They are friends")
            return "\n".join([*lines, "<|COMPLETE|>"])

        self.rag = LightRAG(
            working_dir="data/rag",
            llm_model_func=complete,
            embedding_func=EmbeddingFunc(embedding_dim=DIMENSIONS, func=embed),
            tokenizer=Tokenizer("bytes", Bytes()),
        )
        self.wait(self.rag.initialize_storages())

    def run(self, number, before_end, *, is_protected=True):
        async def insert():
            async with self.block() if is_protected else nullcontext():
                await self.rag.ainsert(f"document {number}", file_paths=f"{number}.md")
                assert await self.rag.chunk_entity_relation_graph.has_node(f"Person {number}x0")
                before_end()

        self.number = number
        self.wait(insert())

    def state(self):
        return {it.name: zlib.crc32(it.read_bytes()) for it in Path("data/rag").iterdir()}


class Process:
    """A forked child that reports events, each with a digest of its data."""

    def __init__(self, work):
        reader, writer = os.pipe()
        self.events = {}
        self.times = {}
        self.pid = os.fork()
        if self.pid == 0:
            self._run(work, writer)
        os.close(writer)
        self.lines = os.fdopen(reader, "rb", buffering=0)

    def _run(self, work, writer):
        def report(event):
            digest = zlib.crc32(json.dumps(library.state(), sort_keys=True).encode())
            os.write(writer, f"{event} {digest}\n".encode())

        try:
            library = KIND()
            work(library, report)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    def until(self, event):
        while event not in self.events and (line := self.lines.readline()):
            name, digest = line.decode().split()
            self.events[name] = digest
            self.times[name] = time.monotonic()

    def has_news(self, seconds):
        return select.select([self.lines], [], [], seconds)[0]

    def end(self, kill_after=None):
        if kill_after is not None:
            time.sleep(kill_after)
            os.kill(self.pid, signal.SIGKILL)
        self.until(None)
        self.lines.close()
        assert os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1]) in (0, -signal.SIGKILL)
        return self.events


def create(library, report):
    library.load()
    library.run(0, lambda: report("created"), is_protected=False)


def recover(library, report):
    report("found")
    library.protect()
    report("recovered")


def change(library, report):
    recover(library, report)
    library.load()
    report("loaded")
    library.run(time.time_ns(), lambda: report("written"))
    report("acknowledged")


def measure(library, _):
    library.protect()
    library.load()
    seconds = {False: [], True: []}
    for number in range(1, 15):
        began = time.process_time()
        library.run(number, lambda: None, is_protected=number % 2 == 0)
        seconds[number % 2 == 0].append(time.process_time() - began)
    plain, protected = (1000 * numpy.median(it) for it in seconds.values())
    print(f"{plain:.1f} ms plain, {protected:.1f} ms protected", flush=True)


def kill_restore(chance):
    """Kill a process after it has begun a restore, if it needs one."""
    known = set(Path("unanimity.db-saved").glob("*.replaced"))
    process = Process(recover)
    process.until("found")
    while not process.has_news(0.003):
        if set(Path("unanimity.db-saved").glob("*.replaced")) - known:
            return process.end(chance.uniform(0, 0.05))
    return process.end()


def main(chance):
    allowed = {Process(create).end()["created"]}
    if not KILLS:
        Process(measure).end()
        return
    counts = Counter()
    seconds = None
    while counts["kills"] < KILLS or not counts["kills in a restore"]:
        process = Process(change)
        process.until("loaded")
        events = process.end(seconds and chance.uniform(0, seconds))
        assert events["recovered"] in allowed, (events, allowed, counts)
        counts["torn before recovery"] += events["found"] not in allowed
        if "acknowledged" in events:
            allowed = {events["written"]}
            taken = process.times["acknowledged"] - process.times["loaded"]
            seconds = taken if seconds is None else 0.9 * seconds
            continue
        # The data grows, and the machine's load changes.
        seconds *= 1.02
        allowed = {events["loaded"], events.get("written")}
        counts["kills"] += 1
        if chance.random() < 0.3:
            counts["kills in a restore"] += "recovered" not in kill_restore(chance)
    assert Process(recover).end()["recovered"] in allowed
    print(json.dumps(counts))


KIND = {"mem0": Mem0, "langchain": LangChain, "lightrag": LightRag}[sys.argv[1]]
for module in [*KIND.modules.split(), "unanimity._coordination.protection.block"]:
    import_module(module)
logging.disable(logging.INFO)
gc.freeze()
main(random.Random(int(sys.argv[3])))
