"""Numbers the calls inside `asyncio.wait_for` as other versions of Python would.

Until Python 3.11, `wait_for` runs a coroutine in a new task. Later versions run it in the caller's
task, which changes the paths of its calls, and of the caller's later calls and tasks. A history
does not record the version, so a replay that does not match is repeated with the other numbering.

The order in which concurrent tasks run differs too, and cannot be imitated. A run whose tasks have
raced for random values or messages is therefore pinned to its kind of `wait_for`, by a patch.
"""

from __future__ import annotations

import sys
from asyncio import isfuture, tasks
from dataclasses import dataclass
from traceback import walk_stack
from types import FrameType

__all__ = ["CREATES_TASK", "OTHER_PIN", "OWN_PIN", "PINNED", "VirtualTask", "calling_wait_for"]

CREATES_TASK = sys.version_info < (3, 12)
OWN_PIN = f"unanimity.wait_for {'task' if CREATES_TASK else 'inline'}"
OTHER_PIN = f"unanimity.wait_for {'inline' if CREATES_TASK else 'task'}"
PINNED = (
    f"it must finish on Python {'3.12 or newer' if CREATES_TASK else '3.11 or older'}, because it "
    "uses asyncio.wait_for, and its concurrent tasks would get their random values or messages "
    "in another order"
)
_CODE = tasks.wait_for.__code__
# How `wait_for` reaches the loop: `create_task` in older versions, and `call_at` in newer ones.
_INTERMEDIATE = frozenset(("ensure_future", "_ensure_future", "__aenter__", "reschedule"))


@dataclass(slots=True)
class VirtualTask:
    """The counters of the task that an older `wait_for` would have created."""

    frame: FrameType
    path: str
    children: int = 0
    calls: int = 0

    def is_running(self) -> bool:
        """Whether the caller is still inside this `wait_for`."""
        return any(frame is self.frame for frame, _ in walk_stack(sys._getframe()))


def calling_wait_for() -> FrameType | None:
    """Return the frame of the `wait_for` that is calling the loop, if its version matters."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and _is_intermediate(frame):
        frame = frame.f_back
    if frame is None or frame.f_code is not _CODE:
        return None
    timeout = frame.f_locals["timeout"]
    return None if timeout is None or timeout <= 0 or isfuture(frame.f_locals["fut"]) else frame


def _is_intermediate(frame: FrameType) -> bool:
    return frame.f_code.co_name in _INTERMEDIATE and frame.f_globals.get("__package__") == "asyncio"
