"""The demo's archive, which writes each document to three stores in one transaction.

The stores hold a blob in a folder, a row of counts in SQLite, and an entry in a file-backed search
index. Invariant: each store yields the digest of the content, so that the stores can be compared.
"""

from __future__ import annotations

import asyncio
import codecs
import hashlib
import os
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from ..._base.formatting import plain
from ..._base.module_names import keep_module_name
from ..._base.paths import is_dir
from ..._engine import make_private_folder
from ..._exceptions import ConfigError
from ..._service import CoordinationService
from ..._types import CoordinationResult
from ...stores import FileStore, SqliteStore
from .search_index import SearchIndex

_TABLE = (
    "CREATE TABLE IF NOT EXISTS documents (path TEXT PRIMARY KEY, digest TEXT NOT NULL, "
    "bytes INTEGER NOT NULL, lines INTEGER NOT NULL, words INTEGER NOT NULL)"
)
_INSERT = "INSERT INTO documents (path, digest, bytes, lines, words) VALUES (?, ?, ?, ?, ?)"
_DOCUMENT_BYTES_MAX = 4 * 1024 * 1024

Holdings = dict[str, dict[str, str]]
"""The digest of each document, keyed by store and document."""


@dataclass(frozen=True)
class Document:
    """A file and its key in the stores."""

    key: str
    path: Path


def find_documents(
    folder: Path, limit: int, skipped: dict[str, str] | None = None
) -> list[Document]:
    """List the folder's documents, sorted. Other files go into `skipped`, with the reason."""
    if not is_dir(folder):
        raise ConfigError(f"{folder} is not a folder; specify a folder that contains documents")
    documents: list[Document] = []
    reasons = {} if skipped is None else skipped

    def note_unreadable(error: OSError) -> None:
        reasons[os.path.relpath(error.filename, folder)] = "unreadable"

    for parent, folders, names in os.walk(folder, onerror=note_unreadable):
        left_out = [name for name in folders if _why_not_entered(Path(parent, name))]
        folders[:] = sorted(set(folders).difference(left_out))
        for name in sorted(names + left_out):
            path = Path(parent, name)
            key = path.relative_to(folder).as_posix()
            reason = _why_not_entered(path) or _why_no_document(path, key)
            if reason is None and len(documents) < limit:
                documents.append(Document(key, path))
            else:
                reasons[key] = reason or "over --limit"
    if not documents:
        found = "".join(f"; {line}" for line in describe_skipped(reasons))
        raise ConfigError(f"{folder} contains no documents; specify a different folder{found}")
    return documents


def describe_skipped(skipped: dict[str, str]) -> list[str]:
    """Return one line per reason, with the count and the first few names."""
    lines = []
    for reason, count in Counter(skipped.values()).items():
        names = [plain(name) for name, why in skipped.items() if why == reason][:3]
        more = ", ..." if count > len(names) else ""
        lines.append(f"skipped {count} ({reason}): {', '.join(names)}{more}")
    return lines


def _why_not_entered(path: Path) -> str | None:
    if path.name.startswith("."):
        return "hidden"
    if path.is_symlink():
        return "symbolic link"
    return "compiled code" if path.name == "__pycache__" else None


def _why_no_document(path: Path, key: str) -> str | None:
    # The child process reports one name per line, and a surrogate stands for an invalid UTF-8 byte.
    if any(unicodedata.category(letter) in ("Cc", "Cs", "Zl", "Zp") for letter in key):
        return "control character or invalid byte in the name"
    if path.suffix in (".so", ".pyc"):
        return "compiled code"
    if not path.is_file():
        return "not a regular file"
    if not os.access(path, os.R_OK):
        return "unreadable"
    size = path.stat().st_size
    return "empty" if size == 0 else "larger than 4 MiB" if size > _DOCUMENT_BYTES_MAX else None


class Archive:
    """The three stores in one folder, and their service."""

    def __init__(self, folder: Path, index: Callable[[Path], SearchIndex] = SearchIndex) -> None:
        """Create or open the stores and the journal in the folder. Recovery does not run yet."""
        make_private_folder(folder)
        self.folder = folder
        self.journal = folder / "journal.db"
        self.blobs = FileStore(folder / "blobs", name="blobs")
        self.metadata = SqliteStore(folder / "metadata.db", name="metadata")
        self.index = index(folder / "search.log")
        self.service = CoordinationService(
            {"blobs": self.blobs, "metadata": self.metadata, "index": self.index},
            journal=self.journal,
        )

    async def make_table(self) -> None:
        """Create the metadata table if it does not exist."""
        async with self.service.transaction() as tx:
            tx.add("metadata", "execute", statement=_TABLE)

    async def put(self, document: Document) -> CoordinationResult:
        """Store a document in all three stores, or in none."""
        content = await asyncio.to_thread(document.path.read_bytes)
        text = _text_of(content)
        words = text.split()
        digest = _digest(content)
        common = [word for word, _ in Counter(word.lower() for word in words).most_common(20)]
        title = next((line.strip("# \"'") for line in text.splitlines() if line.strip()), "")
        entry = {"digest": digest, "title": title[:100], "words": common}
        row = [document.key, digest, len(content), text.count("\n"), len(words)]
        async with self.service.transaction(metadata={"document": document.key}) as tx:
            tx.add("blobs", "put", key=document.key, value=content)
            tx.add("metadata", "execute", statement=_INSERT, parameters=row, expect_rows=1)
            tx.add("index", "index", key=document.key, entry=entry)
        assert tx.result is not None
        return tx.result

    async def put_all(
        self, documents: Iterable[Document], width: int, done: Callable[[Document], None]
    ) -> None:
        """Store many documents, up to `width` concurrently."""
        waiting = iter(documents)

        async def work() -> None:
            for document in waiting:
                await self.put(document)
                done(document)

        await asyncio.gather(*(work() for _ in range(width)))

    async def holdings(self) -> Holdings:
        """Read the document digests from each store."""
        rows = await self.metadata.fetch("SELECT path, digest FROM documents")
        entries = self.index.entries()
        return {
            "blobs": await asyncio.to_thread(self._blob_digests),
            "metadata": {row["path"]: row["digest"] for row in rows},
            "index": {key: entry["digest"] for key, entry in entries.items()},
        }

    def _blob_digests(self) -> dict[str, str]:
        root = self.folder / "blobs"
        return {
            path.relative_to(root).as_posix(): _digest(path.read_bytes())
            for path in sorted(root.rglob("*"))
            if path.is_file() and path.relative_to(root).parts[0] != ".unanimity"
        }

    async def prepared(self) -> dict[str, int]:
        """Count the transactions that each store has prepared but not resolved."""
        # Read the files directly, because a store lists only the transactions of an attached
        # journal.
        staged = self.folder.glob("blobs/.unanimity/*/*/staged/*")
        rows = await self.metadata.fetch("SELECT count(*) AS n FROM unanimity_staged")
        return {
            "blobs": sum(1 for _ in staged),
            "metadata": rows[0]["n"],
            "index": len(self.index.list_prepared_transactions()),
        }


def torn(holdings: Holdings) -> list[str]:
    """Return the documents that are missing or different in at least one store."""
    facts = list(holdings.values())
    keys = sorted({key for fact in facts for key in fact})
    return [key for key in keys if len({fact.get(key) for fact in facts}) > 1]


def digest_of(fact: dict[str, str]) -> str:
    """Return a single digest over all documents of a store."""
    return _digest("\n".join(f"{key}\t{fact[key]}" for key in sorted(fact)).encode())[:16]


def _text_of(content: bytes) -> str:
    """Decode a file by its byte order mark, or else as UTF-8, or else as Windows-1252."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16", "replace")
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        return content.decode("cp1252", "replace")


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


keep_module_name(__name__)
