"""A memory for framework interfaces that have both blocking and async versions of each method.

Invariant: either kind of memory supports both versions, and always runs on the event loop that its
stores belong to.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from .._exceptions import InvalidRequest
from .._memory.core import MemoryCore
from .._runtime.blocking import ServiceLoop, async_of
from .._runtime.bridge import in_thread
from ..memory import Memory
from ..sync._memory import Memory as BlockingMemory

_Answer = TypeVar("_Answer")


class EitherMemory:
    """Wraps a memory from `unanimity.memory` or `unanimity.sync`."""

    def __init__(self, memory: object) -> None:
        """Raises InvalidRequest for any other type."""
        self.memory: Memory = async_of(memory)
        """The async memory."""
        self._has_own_loop = isinstance(memory, BlockingMemory)
        self._latest_call: threading.Event | None = None
        if isinstance(memory, BlockingMemory):
            self._blocking = memory
        elif isinstance(memory, Memory):
            self._blocking = BlockingMemory.wrap(memory, ServiceLoop(memory.service))
        else:
            raise InvalidRequest(
                "memory must be a Memory from unanimity.memory or unanimity.sync, got "
                f"{type(memory).__name__}"
            )
        self.core: MemoryCore = self.memory._core
        """The memory's internal interface."""

    def wait(self, name: str, work: Callable[[], Coroutine[Any, Any, _Answer]]) -> _Answer:
        """Run async work, and block until it is done. `name` is the name of the calling method."""
        return self._blocking._wait_for(name, work)

    async def run(self, name: str, work: Callable[[], Coroutine[Any, Any, _Answer]]) -> _Answer:
        """Run async work on the memory's event loop."""
        if not self._has_own_loop:
            return await work()
        # Threads may overtake each other, but writes must reach the memory in call order.
        earlier, has_begun = self._latest_call, threading.Event()
        self._latest_call = has_begun

        async def begin() -> _Answer:
            has_begun.set()
            return await work()

        def call() -> _Answer:
            try:
                if earlier is not None:
                    earlier.wait()
                return self.wait(name, begin)
            finally:
                has_begun.set()

        try:
            answer: _Answer = await in_thread(call)
        finally:
            has_begun.set()
        return answer
