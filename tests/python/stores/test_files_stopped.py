"""A process that is stopped while it changes a `FileStore` does not block others for long.

It stops itself at each point of the store. Meanwhile, another process with its own journal writes
to the same folder, including the key that the stopped one deletes. Then the stopped process
resumes. Invariant: no write is lost or partially applied.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import forked
from suite import sized
from unanimity import CoordinationService, TransactionAborted
from unanimity.stores import FileStore
from waiting import wait_until_stopped

CHANGE = """
import asyncio, json, sys
from contextlib import suppress
from unanimity import CoordinationService, Saga, TransactionAborted
from unanimity.stores import FileStore

async def main(root, own, kind):
    stores = {"files": FileStore(root), "own": FileStore(own + "/files")}
    async with CoordinationService(stores, journal=own + "/journal.db") as service:
        if kind != "transaction":
            saga = Saga("t")
            if kind == "put":
                saga.step("files", "put", {"key": "a", "value": "t"}, compensation=None)
            else:
                saga.step("files", "delete", {"key": "old"}, compensation=None)
            result = await saga.run(service)
        else:
            with suppress(TransactionAborted):
                async with service.transaction(coordination_id="t") as tx:
                    tx.on(stores["files"]).put("a", "t")
                    tx.on(stores["files"]).delete("old")
                    tx.on(stores["files"]).put("b/c", "t")
                    tx.on(stores["own"]).put("a", "t")
            result = await service.wait_for("t")
    print(json.dumps([result.outcome.value, result.error_message]))

asyncio.run(main(*sys.argv[1:]))
"""
POINTS = (
    ("transaction", "store_unmarked"),
    ("transaction", "store_staged"),
    ("transaction", "store_marked"),
    ("transaction", "store_rename"),
    ("transaction", "store_rename#2"),
    ("transaction", "store_renamed"),
    ("transaction", "store_committed"),
    ("put", "store_step_staged"),
    ("put", "store_step_marked"),
    ("delete", "store_step_marked"),
    ("delete", "store_step_renamed"),
)
"""The operation of the process, and the point at which it stops while holding the folder's lock."""
TRIED = sized(gate=POINTS[1::3], long=POINTS)


class Stopped:
    """A process that stops itself in the middle of a change."""

    def __init__(self, folder: Path, kind: str, point: str) -> None:
        self.kind, self.root = kind, folder / "shared"
        stage, _, count = point.partition("#")
        set_ = {"UNANIMITY_STOP_AT": f"{stage}:files#{count or 1}"}
        command = [sys.executable, "-c", CHANGE, str(self.root), str(folder), kind]
        self.process = forked.Popen(
            command, env=os.environ | set_, stdout=subprocess.PIPE, text=True
        )

    async def wait(self) -> None:
        """Wait until it has stopped itself."""
        await asyncio.to_thread(wait_until_stopped, self.process.pid)

    async def go_on(self) -> list[str]:
        """Resume the process, and wait for its result."""
        self.process.send_signal(signal.SIGCONT)
        said, _ = await asyncio.to_thread(self.process.communicate, timeout=60)
        answer: list[str] = json.loads(said)
        return answer


async def _put(service: CoordinationService, store: FileStore, key: str, value: str) -> str:
    """Put a value. Return the reason if it aborts, or an empty string."""
    try:
        async with service.transaction() as tx:
            tx.on(store).put(key, value)
    except TransactionAborted as error:
        return str(error)
    return ""


async def _write_beside(folder: Path, kind: str, point: str) -> None:
    store = FileStore(folder / "shared")
    async with CoordinationService({"files": store}, journal=folder / "other.db") as service:
        assert not await _put(service, store, "old", "before")
        stopped = Stopped(folder, kind, point)
        try:
            await stopped.wait()
            assert not await _put(service, store, "new", "beside")
            refused = await _put(service, store, "old", "early")
            outcome, why = await stopped.go_on()
        finally:
            stopped.process.kill()
            stopped.process.wait()
        has_committed = outcome == "committed"
        assert has_committed or outcome == "aborted", (outcome, why)
        assert (await store.get_text("a") == "t") is (has_committed and kind != "delete")
        if kind == "transaction":
            own = FileStore(folder / "files")
            for text in (await store.get_text("b/c"), await own.get_text("a")):
                assert (text == "t") is has_committed
        expected = "before" if refused else "early"
        if kind != "put" and has_committed and (refused or point != "store_committed"):
            expected = None
        assert await store.get_text("old") == expected, refused
        assert await store.get_text("new") == "beside"
        # The stopped process no longer holds any key.
        assert not await _put(service, store, "old", "late")
        assert await store.get_text("old") == "late"


def test_a_stopped_process_does_not_block_other_writers(
    tmp_path: Path,
) -> None:
    async def at_each_point() -> None:
        beside = []
        for number, (kind, point) in enumerate(TRIED):
            folder = tmp_path / str(number)
            folder.mkdir()
            beside.append(_write_beside(folder, kind, point))
        ended = await asyncio.gather(*beside, return_exceptions=True)
        failed = [f"{at}: {end!r}" for at, end in zip(TRIED, ended, strict=True) if end]
        assert not failed, "\n".join(failed)

    asyncio.run(at_each_point())
