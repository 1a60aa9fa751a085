"""A small file-backed search index: a complete example of a store written in Python.

The file is a log of JSON lines: `stage` records operations, `apply` makes them visible, and `drop`
discards them. Each line is synced to disk before its method returns, so a crash loses nothing that
was acknowledged. The methods are synchronous; the service runs them in threads. Invariants: no two
staged transactions change the same key; an incomplete last line was never acknowledged.
"""

from __future__ import annotations

import json
import os
import threading
from pathlib import Path
from typing import Any

from ..._base.module_names import keep_module_name
from ..._exceptions import StoreError
from ..._runtime.system import sync_file, sync_folder
from ..._stores import AbortResult, CommitResult, PrepareRequest, PrepareResult

Operations = list[dict[str, Any]]


class SearchIndex:
    """Maps a document's key to its entry: {"type": "index", "key": ..., "entry": {...}}."""

    def __init__(self, path: str | os.PathLike[str], name: str = "index") -> None:
        """Open or create the file, and replay it."""
        self.store_name = name
        self._path = Path(path)
        # Methods run concurrently in several threads; the lock protects all state.
        self._lock = threading.Lock()
        self._entries: dict[str, dict[str, Any]] = {}
        self._staged: dict[str, Operations] = {}
        self._applied: set[str] = set()
        self._broken: OSError | None = None
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | getattr(os, "O_BINARY", 0)
        self._file = os.open(self._path, flags, 0o600)
        self._read()
        sync_folder(self._path.parent)

    # ---- the store interface ----------------------------------------------------------------

    def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Stage the operations durably and vote."""
        for operation in request.operations:
            if reason := _invalid(operation):
                return PrepareResult(self.store_name, "ABORT", reason)
        if not request.operations:
            return PrepareResult(self.store_name, "READ_ONLY")
        operations = [
            {"key": operation["key"], "entry": operation["entry"]}
            for operation in request.operations
        ]
        with self._lock:
            if staged := self._staged.get(request.transaction_id):
                # Repeat the earlier vote; ABORT would mean that nothing is staged.
                if staged != operations:
                    raise ValueError(
                        f"{request.transaction_id} is already prepared with different operations"
                    )
                return PrepareResult(self.store_name, "COMMIT")
            busy = {op["key"] for ops in self._staged.values() for op in ops}
            for operation in operations:
                if operation["key"] in busy:
                    reason = f"{operation['key']} is being indexed by another transaction"
                    return PrepareResult(self.store_name, "ABORT", reason)
            self._append({"stage": request.transaction_id, "operations": operations})
            self._staged[request.transaction_id] = operations
        return PrepareResult(self.store_name, "COMMIT")

    def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Make the staged operations visible. Idempotent."""
        with self._lock:
            if transaction_id in self._staged:
                self._append({"apply": transaction_id})
                self._apply(transaction_id)
            elif transaction_id not in self._applied:
                reason = f"{transaction_id} was never prepared here"
                return CommitResult(self.store_name, "FAILED", reason)
        return CommitResult(self.store_name, "SUCCESS")

    def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Discard the staged operations. An unknown id has nothing to discard."""
        with self._lock:
            if transaction_id in self._staged:
                self._append({"drop": transaction_id})
                del self._staged[transaction_id]
        return AbortResult(self.store_name, "SUCCESS")

    def list_prepared_transactions(self) -> list[str]:
        """List the staged transactions."""
        with self._lock:
            return list(self._staged)

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            if self._file >= 0:
                os.close(self._file)
                self._file = -1

    # ---- reading ----------------------------------------------------------------------------

    def entries(self) -> dict[str, dict[str, Any]]:
        """Return the visible entries by key."""
        with self._lock:
            return dict(self._entries)

    def search(self, word: str) -> list[str]:
        """Return the keys of the documents whose most frequent words include `word`."""
        with self._lock:
            found = [key for key, entry in self._entries.items() if word in entry["words"]]
        return sorted(found)

    # ---- the file ---------------------------------------------------------------------------

    def _append(self, record: dict[str, Any]) -> None:
        if self._broken is not None:
            # After a failed fsync, the contents on disk are unknown until the file is reopened.
            raise StoreError(f"an earlier write to {self._path} failed: {self._broken}")
        line = json.dumps(record, ensure_ascii=False).encode() + b"\n"
        try:
            while line:
                line = line[os.write(self._file, line) :]
            sync_file(self._file)
        except OSError as error:
            self._broken = error
            raise

    def _read(self) -> None:
        content = self._path.read_bytes()
        whole = content.rfind(b"\n") + 1
        for number, line in enumerate(content[:whole].splitlines(), 1):
            try:
                self._replay(json.loads(line))
            except (ValueError, KeyError, TypeError) as error:
                raise StoreError(
                    f"{self._path} is corrupt at line {number}: {error!r}; restore it from a "
                    "backup, or reindex the documents"
                ) from error
        if whole < len(content):
            os.ftruncate(self._file, whole)
            sync_file(self._file)

    def _replay(self, record: dict[str, Any]) -> None:
        if "stage" in record:
            self._staged[record["stage"]] = record["operations"]
        elif "apply" in record:
            self._apply(record["apply"])
        else:
            self._staged.pop(record["drop"], None)

    def _apply(self, transaction_id: str) -> None:
        for operation in self._staged.pop(transaction_id):
            self._entries[operation["key"]] = operation["entry"]
        self._applied.add(transaction_id)


def _invalid(operation: dict[str, Any]) -> str | None:
    if operation.get("type") != "index":
        return f"type must be 'index', got {operation.get('type')!r}"
    if not isinstance(operation.get("key"), str) or not isinstance(operation.get("entry"), dict):
        return "an index operation requires 'key' (a str) and 'entry' (a dict)"
    return None


keep_module_name(__name__)
