"""LangChain's `index()` survives a failure between its writes to Chroma and to SQLite.

    pip install langchain-chroma langchain-classic "sqlalchemy[asyncio]"
    python examples/protected_index.py

A killed process is repaired in the same way, when the next one starts.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import chromadb
from chromadb.config import Settings
from langchain_chroma import Chroma
from langchain_classic.indexes import SQLRecordManager
from langchain_core.documents import Document
from langchain_core.embeddings import DeterministicFakeEmbedding
from langchain_core.indexing import index

from unanimity.sync import ChromaStore, CoordinationService, SqliteStore


def broken_download() -> Iterator[str]:
    """Yield the beginning of a document."""
    yield "Ann likes coffee"
    raise ConnectionError


def main(folder: Path) -> None:
    """Index a document, and fail halfway through its next version."""
    client = chromadb.PersistentClient(folder / "chroma", Settings(anonymized_telemetry=False))
    chroma = Chroma("texts", DeterministicFakeEmbedding(size=8), client=client)
    records = SQLRecordManager("texts", db_url=f"sqlite:///{folder}/records.db")
    records.create_schema()

    vectors = ChromaStore(client, "texts", staging=folder / "staging.db")
    rows = SqliteStore(folder / "records.db")
    service = CoordinationService({"vectors": vectors, "rows": rows}, journal=folder / "journal.db")

    def update(source: str, texts: Iterable[str]) -> None:
        with service.protect(
            source,
            vectors.part(where={"source": source}),
            rows.part("upsertion_record", where={"group_id": source}),
        ):
            index(
                (Document(it, metadata={"source": source}) for it in texts),
                records,
                chroma,
                batch_size=1,
                cleanup="incremental",
                source_id_key="source",
                key_encoder="sha256",
            )

    with service:
        update("ann.md", ["Ann likes tea", "Ann lives in Rome"])
        try:
            update("ann.md", broken_download())
        except ConnectionError:
            print(sorted(chroma.get()["documents"]), len(records.list_keys()))


if __name__ == "__main__":
    with TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        main(Path(temporary))
