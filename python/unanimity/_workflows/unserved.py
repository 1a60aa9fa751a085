"""Finds the workflows that have work, but that no live process executes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from time import time
from typing import TYPE_CHECKING, Any

from .._base.workflow_names import DISPATCHERS, is_asleep
from .._engine import REGISTRY_ID, workflows_by_roster

if TYPE_CHECKING:
    from .._history.reader import HistoryReader

__all__ = ["Roster", "needs_process", "no_process_has", "read_roster"]


@dataclass(frozen=True)
class Roster:
    """The workflows that live processes execute, and the known ones that they do not."""

    served: frozenset[str] | None = None
    """None if that is unknown."""
    unserved: tuple[str, ...] = ()

    def lacks(self, workflow: str) -> bool:
        """Whether it is certain that no live process has the workflow."""
        return not (self.served is None or workflow in self.served or workflow in DISPATCHERS)


def read_roster(reader: HistoryReader, alive: Collection[str]) -> Roster:
    """Read which workflows the processes in `alive` have registered."""
    records = reader.read_run(REGISTRY_ID)
    found = None if records is None else workflows_by_roster(records, list(alive))
    return Roster() if found is None else Roster(frozenset(found[1]), tuple(found[0]))


def needs_process(row: Mapping[str, Any]) -> bool:
    """Whether an open run has something to do now, as opposed to sleeping."""
    wake_at = row.get("wake_at")
    is_due = wake_at is not None and wake_at <= time() * 1e6
    return is_due or row.get("queue") is not None or not is_asleep(row["owner"])


def no_process_has(workflow: str) -> str:
    """Return the reason why the runs of a workflow are not making progress."""
    return f"no live process has the workflow '{workflow}'"
