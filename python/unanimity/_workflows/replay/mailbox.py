"""The messages that were delivered to one run, and the tasks that are waiting for them.

This module does no I/O. Invariant: the messages of a topic are received in order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from typing import Any

from ..._base.workflow_names import waiting_words
from ..._engine import RECEIVE_PATCH
from ..errors import ReplayMismatch


@dataclass(frozen=True)
class Message:
    """A message for a run."""

    id: str
    topic: str
    value: Any
    is_timeout: bool = False
    """Whether it is the cancellation at the run's deadline."""


@dataclass
class _Topic:
    calls: int = 0
    receivers: deque[asyncio.Future[Any]] = field(default_factory=deque)


class Mailbox:
    """Distributes the messages of a run to its tasks."""

    def __init__(self) -> None:
        """Create an empty mailbox."""
        self.awaited: set[str] = set()
        """The topics that a task is waiting for."""
        self._topics: dict[str, _Topic] = {}
        # Only topics that have messages, because they are counted whenever the function waits.
        self._buffered: dict[str, deque[Any]] = {}
        self.polls: list[float] = []
        """The ends of the waits with a timeout of zero, in order."""
        self.unmatched: set[str] = set()
        """In a replay: the recorded calls of `receive` that the function has not made yet."""

    def mark_call(self, topic: str, position: str) -> str:
        """Count a call of `receive`, and return the patch that records it."""
        found = self._topics.setdefault(topic, _Topic())
        found.calls += 1
        mark = f"{RECEIVE_PATCH}{found.calls} {position} {topic}"
        self.unmatched.discard(mark)
        return mark

    def check_matched(self) -> None:
        """Raise `ReplayMismatch` if a message could now go to the wrong call."""
        if self.unmatched:
            calls = (it.removeprefix(RECEIVE_PATCH).split(" ", 2) for it in self.unmatched)
            number, position, topic = min(calls, key=lambda it: (int(it[0]), it))
            if self.awaited and topic not in self.awaited:
                raise ReplayMismatch(
                    f"recorded: the run {waiting_words([topic], None)}; the current code "
                    f"{waiting_words(sorted(self.awaited), None)}"
                )
            raise ReplayMismatch(
                f"recorded: receive({topic!r}), as call {number} on that topic; the code does not "
                "make it at that point"
            ).about(position)

    def put(self, message: Message) -> None:
        """Pass a message to the task that has waited longest, or buffer it."""
        topic = self._topics.setdefault(message.topic, _Topic())
        while topic.receivers:
            receiver = topic.receivers.popleft()
            if not receiver.done():
                return receiver.set_result(message.value)
        self._buffered.setdefault(message.topic, deque()).append(message.value)

    def unread(self) -> dict[str, int]:
        """Count the messages that no task has received, by topic."""
        return {topic: len(messages) for topic, messages in self._buffered.items()}

    async def poll(self, topic: str, now: float, until: float) -> Any:
        """Like `take`, for a wait that ends only after the messages that the run already has."""
        self.polls.append(until)
        try:
            return await self.take(topic, until - now)
        finally:
            self.polls.remove(until)

    async def take(self, topic: str, timeout_seconds: float | None) -> Any:
        """Return the value of the next message of a topic."""
        if messages := self._buffered.get(topic):
            if len(messages) == 1:
                del self._buffered[topic]
            return messages.popleft()
        found = self._topics.setdefault(topic, _Topic())
        future = asyncio.get_running_loop().create_future()
        found.receivers.append(future)
        self.awaited.add(topic)
        try:
            # Only an idle run receives a message, so none can coincide with a cancellation.
            return await asyncio.wait_for(future, timeout_seconds)
        except (asyncio.TimeoutError, asyncio.CancelledError):
            # It has taken no message, so other code may wait more or less often.
            found.calls -= 1
            raise
        finally:
            if all(one.done() for one in found.receivers):
                self.awaited.discard(topic)
