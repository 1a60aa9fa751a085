"""The child process that the demo kills: `python -m unanimity.cli.demo_child`.

It stores documents as the demo does, and prints each key once it is acknowledged. In the middle of
one commit, when the blob is visible but the search entry is not, it prints "torn" and blocks until
the parent kills it. Invariant: it never exits after printing "torn".
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from pathlib import Path

from .._stores import CommitResult
from ._demo.archive import Archive, Document, find_documents
from ._demo.search_index import SearchIndex


class HaltingIndex(SearchIndex):
    """A search index that blocks in the middle of its n-th commit."""

    def __init__(self, path: Path, halt_at: int) -> None:
        """Create an index that blocks in commit number `halt_at`."""
        super().__init__(path)
        self._blobs = path.parent / "blobs"
        self._remaining = halt_at
        self._lock = threading.Lock()

    def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Commit, or print "torn" and block."""
        with self._lock:
            self._remaining -= 1
            halts = self._remaining == 0
        if halts:
            key = self._staged[transaction_id][0]["key"]
            # The blob is committed concurrently; wait until it is visible or the deadline passes.
            deadline = time.monotonic() + 10
            while not (self._blobs / key).exists() and time.monotonic() < deadline:
                time.sleep(0.001)
            say("torn", key)
            threading.Event().wait()
        return super().commit_transaction(transaction_id)


def say(word: str, key: str) -> None:
    """Print a line for the parent process in a single write."""
    sys.stdout.write(f"{word}\t{key}\n")
    sys.stdout.flush()


async def store(documents: list[Document], folder: Path, width: int, halt_at: int) -> None:
    """Store the documents until the index blocks."""
    archive = Archive(folder, lambda path: HaltingIndex(path, halt_at))
    async with archive.service:
        await archive.make_table()
        await archive.put_all(documents, width, lambda document: say("stored", document.key))


if __name__ == "__main__":
    source, target, limit, width, halt_at = sys.argv[1:]
    found = find_documents(Path(source), int(limit))
    asyncio.run(store(found, Path(target), int(width), int(halt_at)))
