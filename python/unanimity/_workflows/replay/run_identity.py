"""What tells a run from every other: from earlier runs with its id, and from equally seeded ones.

An id can be used again once its run has been removed. Each use is an *incarnation*, which its start
time identifies. Invariant: a run accepts only the children and transactions of its incarnation.
"""

from __future__ import annotations

import random
import re
from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from ..._base.workflow_names import RUN_KEY
from ..._engine import INCARNATION_KEY

if TYPE_CHECKING:
    from ..._engine import Task
    from ..._observe.history.records import CoordinationRecord

# How far the clocks of two processes may differ.
_CLOCK_SKEW_SECONDS = 60
# With its suffix, the id of a rerun has at most 100 characters.
_NAME_OF_RERUN_MAX = 85
# A draw of this many bits is an id.
_ID_BITS = 96
_IDS_PER_CALL = 8


def marks_of(task: Task) -> dict[str, Any]:
    """Return the metadata that makes a coordination a part of the task's run."""
    return {RUN_KEY: task.run_id, INCARNATION_KEY: task.incarnation}


def is_part_of(record: CoordinationRecord, task: Task) -> bool:
    """Whether this incarnation of the task's run has begun the coordination."""
    if record.metadata.get(RUN_KEY) != task.run_id:
        return False
    if INCARNATION_KEY in record.metadata or task.incarnation is None:
        return bool(record.metadata.get(INCARNATION_KEY) == task.incarnation)
    # Earlier releases recorded only the id of the run.
    started = task.incarnation / 1e6 - _CLOCK_SKEW_SECONDS
    return record.completed_at is None or record.completed_at.timestamp() >= started


def id_of_rerun(original: str, unique: str) -> str:
    """Derive the id of a rerun from that of its original."""
    name = re.sub(r"-rerun-[0-9a-f]{8}$", "", original)[:_NAME_OF_RERUN_MAX]
    return f"{name}-rerun-{sha256(f'{original} {unique}'.encode()).hexdigest()[:8]}"


def generator_of(run_id: str, number: int) -> RunRandom:
    """Return the generator that a seed determines."""
    return RunRandom(f"{run_id} {number}")


def id_generator_of(run_id: str, number: int) -> random.Random:
    """Return the generator of ids for a function that has set the state of the other one."""
    return random.Random(f"ids of {run_id} {number}")


@dataclass(slots=True)
class Draws:
    """What a function has drawn since its previous call. The history records it for reruns."""

    ids: list[list[int]] = field(default_factory=list)
    """The first and the last 32 bits of the first few ids."""
    has_others: bool = False


class RunRandom(random.Random):
    """The generator of a run, which notices when the workflow function draws or sets its state."""

    def __init__(self, seed: str | None = None) -> None:
        """Start the sequence that is unique to a run."""
        super().__init__(seed)
        self.is_unique = True
        """Whether no other run can have the same sequence."""
        self.draws = Draws()

    def random(self) -> float:
        """Like `random.Random.random`."""
        self.draws.has_others |= self.is_unique
        return super().random()

    def getrandbits(self, k: int, /) -> int:
        """Like `random.Random.getrandbits`."""
        bits = super().getrandbits(k)
        return self.noted(bits, k) if self.is_unique else bits

    def noted(self, bits: int, count: int) -> int:
        """Note that the function has drawn `count` bits, and return them."""
        if count < _ID_BITS:
            self.draws.has_others = True
        elif len(self.draws.ids) < _IDS_PER_CALL:
            self.draws.ids.append([bits >> (count - 32), bits & 0xFFFFFFFF])
        return bits

    def take_draws(self) -> Draws | None:
        """Return the draws since the previous call of this method, if there are any."""
        draws = self.draws
        self.draws = Draws()
        return draws if draws.ids or draws.has_others else None

    def seed(self, *args: Any, **kwargs: Any) -> None:
        """Like `random.Random.seed`."""
        super().seed(*args, **kwargs)
        self.is_unique = False

    def setstate(self, state: tuple[Any, ...]) -> None:
        """Like `random.Random.setstate`."""
        super().setstate(state)
        self.is_unique = False
