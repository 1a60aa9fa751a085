"""Decides whether the copy of a dead process still applies to the stores.

A copy of 0.3.0 has no facts, so nothing speaks against it. Invariant: age alone is no evidence.
"""

from __future__ import annotations

import os
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from ..._runtime.native_threads import native, start_thread
from .files import OWN_FOLDER, Difference, FolderPart
from .kinds import Kind
from .marks import marks_on

_PULSE_SECONDS = 2
# A file must be this much newer than the last pulse. Clocks differ, and a pulse is not synced.
_CLEARLY_SECONDS = 60


class Pulse:
    """Keeps the modification time of a copy current, so that it shows when its process died."""

    def __init__(self, copy: Path) -> None:
        """Start a thread, since the block's code may be blocking its event loop."""
        self._copy = copy
        self._running = native("_thread", "allocate_lock")()
        self._running.acquire()
        self._beat()
        start_thread(self._run, "unanimity-block")

    def _run(self) -> None:
        while not self._running.acquire(timeout=_PULSE_SECONDS):
            self._beat()

    def _beat(self) -> None:
        try:
            os.utime(self._copy)
        except OSError:
            # A restore reports a missing copy.
            return

    def stop(self) -> None:
        """Beat once more, and end the thread."""
        self._beat()
        self._running.release()


async def facts_of(part: Kind, journal: str) -> dict[str, Any]:
    """Return what a restore will need to know about the store of a part."""
    return await part.identify(adopts=True) | await marks_on(part, journal, registers=True)


async def other_identity(
    part: Kind, facts: dict[str, Any], journal: str, started_at: float
) -> str | None:
    """Say how the store differs from the one that was saved, if it does."""
    now = await part.identify(adopts=False)
    saved, found = facts["id"], now["id"]
    # A collection may be missing, or unable to record an identity.
    if "address" in facts and not (saved and found is not None):
        saved, found = facts["address"], now["address"]
    elif saved is None and found is None:
        # A custom store has no identity, nor does one that an early release has created.
        marks = await marks_on(part, journal, registers=False)
        saved, found = facts["registration"], marks["registration"]
        found = found if saved else None
    if saved == found:
        return None
    if isinstance(part, FolderPart) and _was_rebuilt(part, now["id"], journal, started_at):
        return None
    return (
        f"the store '{part.name}' had the identity {saved or 'none'}, but now has {found or 'none'}"
    )


def _was_rebuilt(part: FolderPart, found: str | None, journal: str, started_at: float) -> bool:
    """Whether the block may have deleted the identity, and no other journal has come since."""
    if not part.has_root or (found is not None and int(found) / 1e6 < started_at):
        return False
    journals = {it.parent.parent.name for it in (part.path / OWN_FOLDER).glob("*/*/staged")}
    return len(journals - {"standalone", journal}) == 0


async def other_journal(part: Kind, facts: dict[str, Any], journal: str) -> str | None:
    """Say if a block of another journal has succeeded on the part since it was saved."""
    stamps = (await marks_on(part, journal, registers=False))["stamps"]
    if stamps.items() <= facts["stamps"].items():
        return None
    return (
        f"a block of another journal has since succeeded on '{part.name}', and a restore would "
        "undo it; give all processes the same absolute path as journal="
    )


async def later_write(
    part: FolderPart, difference: Difference, facts: dict[str, Any], last_pulse: float
) -> str | None:
    """Say if a restore would undo a write that the block's process cannot have made."""
    # Opening the store again has changed the time of a rebuilt folder.
    is_same = (await part.identify(adopts=False))["id"] == facts["id"]
    latest = part.last_write(difference, with_root=is_same)
    if latest is None or latest[0] < last_pulse + _CLEARLY_SECONDS:
        return None
    written, died = (
        datetime.fromtimestamp(it, timezone.utc).isoformat(" ", "seconds")
        for it in (latest[0], last_pulse)
    )
    return f"{latest[1]} was written at {written}, but the block was last running at {died}"
