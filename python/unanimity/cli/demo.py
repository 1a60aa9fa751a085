"""`unanimity demo`: demonstrate crash recovery with real documents.

First, every document is written to three stores. Then a child process writes them again and is
killed with SIGKILL in the middle of a commit. The demo shows the torn state, runs recovery and
compares the stores. The exit code is 0 only if all stores agree, no acknowledged document is
missing, and no transaction is left prepared.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .._engine import make_private_folder
from .._exceptions import ConfigError, StoreError
from .._views.progress import Progress
from .._views.text import text_table
from . import output
from ._demo.archive import (
    Archive,
    Document,
    Holdings,
    describe_skipped,
    digest_of,
    find_documents,
    torn,
)
from .journal import open_journal
from .output import print_json

_CHILD_SECONDS_MAX = 300
_OPEN = frozenset({"initiated", "preparing", "prepared", "committing", "aborting"})


@dataclass
class Killed:
    """What the child process printed before it was killed."""

    acknowledged: list[str]
    halted_on: str


@dataclass
class Seen:
    """A snapshot of the contents of the stores."""

    holdings: Holdings
    prepared: dict[str, int]
    open_states: dict[str, int]

    def rows(self) -> list[tuple[object, ...]]:
        """Return a row for each store: document count, digest and prepared transactions."""
        return [
            (store, len(fact), digest_of(fact), self.prepared[store])
            for store, fact in self.holdings.items()
        ]

    def report(self) -> dict[str, Any]:
        """Return the snapshot as JSON data."""
        names = ("store", "documents", "digest", "prepared")
        return {
            "stores": [dict(zip(names, row, strict=True)) for row in self.rows()],
            "torn": torn(self.holdings),
            "open": self.open_states,
        }


@dataclass
class Story:
    """The results of the demo, in order."""

    documents: list[Document]
    seconds: float
    whole: Seen
    killed: Killed
    before: Seen
    after: Seen
    skipped: dict[str, str] = field(default_factory=dict)

    def faults(self) -> list[str]:
        """Return the violated guarantees; empty if the demo succeeded."""
        stored = [document.key for document in self.documents]
        return _faults(self.whole, stored) + _faults(self.after, self.killed.acknowledged)

    def report(self) -> dict[str, Any]:
        """Return the results as JSON data."""
        return {
            "documents": len(self.documents),
            "skipped": self.skipped,
            "seconds": round(self.seconds, 3),
            "whole": self.whole.report(),
            "acknowledged_before_the_kill": len(self.killed.acknowledged),
            "killed_in_the_middle_of": self.killed.halted_on,
            "torn_moment": self.before.report(),
            "recovered": self.after.report(),
            "faults": self.faults(),
            "agree": not self.faults(),
        }


def demo_verb(arguments: Namespace) -> int:
    """Run the demo."""
    work = _work_folder(arguments.into)
    try:
        story = _run(arguments, work, (lambda text: None) if arguments.json else output.say)
    finally:
        if arguments.into is None:
            shutil.rmtree(work, ignore_errors=True)
    if arguments.json:
        print_json(story.report())
    return 1 if story.faults() else 0


def _run(arguments: Namespace, work: Path, say: Callable[[str], None]) -> Story:
    source = Path(arguments.folder) if arguments.folder else Path(__file__).parent.parent
    skipped: dict[str, str] = {}
    documents = find_documents(source, arguments.limit, skipped)
    say(f"{len(documents)} documents from {source}, each stored three ways: a blob in a folder, a")
    say("row in SQLite and an entry in a search index. Each document is one transaction.\n")
    if skipped and arguments.folder:
        say("\n".join(describe_skipped(skipped)) + "\n")
    whole, seconds = asyncio.run(_store_all(documents, work / "whole", arguments.width))
    say(f"Stored in {seconds:.2f} s, {len(documents) / seconds:.0f} documents per second:")
    say(_table(whole) + "\n")
    killed = _store_and_kill(source, work / "killed", len(documents), arguments)
    say(
        f"Repeated in a child process, killed with SIGKILL after {len(killed.acknowledged)} "
        "documents."
    )
    before, after = asyncio.run(_recover(work / "killed"))
    keys = torn(before.holdings)
    damage = f"{len(keys)} torn, such as {keys[0]}" if keys else "no document is torn"
    states = ", ".join(f"{n} {state}" for state, n in before.open_states.items())
    say(f"After the crash ({damage}):\n{_table(before)}")
    say(f"Open transactions in the journal: {states or 'nothing'}.\n")
    say(f"After recovery:\n{_table(after)}\n")
    story = Story(documents, seconds, whole, killed, before, after, skipped)
    say("\n".join(story.faults()) or _verdict(after, killed))
    return story


def _work_folder(into: str | None) -> Path:
    if into is None:
        return Path(tempfile.mkdtemp(prefix="unanimity-demo-"))
    work = Path(into)
    if work.exists() and (not work.is_dir() or any(work.iterdir())):
        raise ConfigError(f"{work} is not an empty folder; specify an empty folder or a new name")
    make_private_folder(work)
    return work


async def _store_all(documents: list[Document], folder: Path, width: int) -> tuple[Seen, float]:
    archive = Archive(folder)
    progress = Progress("storing", len(documents))
    async with archive.service:
        await archive.make_table()
        begin = time.perf_counter()
        await archive.put_all(documents, width, lambda document: progress.step())
        seconds = time.perf_counter() - begin
        progress.end()
        return Seen(await archive.holdings(), await archive.prepared(), {}), seconds


def _store_and_kill(source: Path, folder: Path, total: int, arguments: Namespace) -> Killed:
    halt_at = max(1, total // 2)
    numbers = map(str, (arguments.limit, arguments.width, halt_at))
    command = [sys.executable, "-m", f"{__package__}.demo_child", str(source), str(folder)]
    child = subprocess.Popen(
        [*command, *numbers], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    watch = threading.Timer(_CHILD_SECONDS_MAX, child.kill)
    watch.start()
    progress = Progress("storing until killed", total)
    acknowledged: list[str] = []
    halted_on = None
    assert child.stdout is not None and child.stderr is not None
    try:
        for line in child.stdout:
            word, _, key = line.rstrip("\n").partition("\t")
            if word == "torn":
                halted_on = key
                break
            acknowledged.append(key)
            progress.step()
    finally:
        child.kill()
        watch.cancel()
        # The child may have acknowledged more documents between the halt and the kill.
        rest, error_output = child.communicate()
        progress.end()
    if halted_on is None:
        last = error_output.strip().splitlines()[-1:] or ["no error output"]
        raise StoreError(f"the child process exited before it could be killed: {last[0]}")
    late = [line.split("\t") for line in rest.splitlines(keepends=True) if line.endswith("\n")]
    acknowledged += [fields[1].rstrip("\n") for fields in late if fields[0] == "stored"]
    return Killed(acknowledged, halted_on)


async def _recover(folder: Path) -> tuple[Seen, Seen]:
    archive = Archive(folder)
    before = await _take_snapshot(archive)
    async with archive.service as service:
        await service.recover()
        for coordination_id in await service.list_active_coordinations():
            await service.wait_for(coordination_id, timeout=60)
        return before, await _take_snapshot(archive)


async def _take_snapshot(archive: Archive) -> Seen:
    with open_journal(str(archive.journal)) as reader:
        states: dict[str, int] = reader.status()["states"]
    open_states = {state: count for state, count in states.items() if count and state in _OPEN}
    return Seen(await archive.holdings(), await archive.prepared(), open_states)


def _faults(snapshot: Seen, promised: list[str]) -> list[str]:
    faults = [f"TORN: {key} differs between stores" for key in torn(snapshot.holdings)]
    for store, fact in snapshot.holdings.items():
        faults += [f"LOST: {key} is missing from {store}" for key in promised if key not in fact]
    faults += [
        f"LEFT: {store} still holds {n} prepared transactions"
        for store, n in snapshot.prepared.items()
        if n
    ]
    return faults


def _table(snapshot: Seen) -> str:
    return text_table(("store", "documents", "digest", "prepared"), snapshot.rows())


def _verdict(after: Seen, killed: Killed) -> str:
    count = len(after.holdings["blobs"])
    return (
        f"All three stores agree: {count} of {count} documents are identical in each store. None "
        f"of the {len(killed.acknowledged)} acknowledged documents is missing, and nothing is "
        "left prepared."
    )
