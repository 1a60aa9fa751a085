"""Tracks the tasks that a failed `asyncio.gather` has left running.

They are still their caller's work, unlike a background task, which nothing has waited for, and a
shared task, which other code has created or awaits. `hooks` reports each call.

Invariant: each task is cancelled at most once, so that it can clean up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterator
from contextvars import Context, ContextVar
from time import monotonic
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from .._base.forks import live_members
from .._base.log import logger
from .hooks import GatheringFuture

_LOG = logger("unanimity")
# How long a task that may lead to shared work can outlast an attempt that has no timeout.
_SHARED_SECONDS = 60.0
_of_blocks: ContextVar[tuple[Gathers, ...]] = ContextVar("unanimity_gathers", default=())
_WAIT_FOR = asyncio.tasks.wait_for.__code__
# An attempt and its blocks can all be waiting for one task.
_cancelled: WeakSet[asyncio.Task[Any]] = WeakSet()


class _Call(NamedTuple):
    caller: ref[asyncio.Task[Any]]
    unstarted: frozenset[int]
    """The ids of the tasks that had not run yet."""


class Gathers:
    """The calls of `gather` in one attempt or block."""

    def __init__(
        self, name: str, owner: asyncio.Task[Any], is_inside: Callable[[Context], bool]
    ) -> None:
        """`owner` runs the code, and `is_inside` recognizes the contexts that it has copied."""
        self._name = name
        self._owner = ref(owner)
        self._loop = owner.get_loop()
        self._is_inside = is_inside
        # Each unfinished task refers to the future of its `gather`.
        self._calls: WeakKeyDictionary[Any, _Call] = WeakKeyDictionary()
        # Once a task is left, the callbacks that wait for it would make it seem shared.
        # Nothing else may refer to it, and a task that is garbage collected never ends.
        self._known: set[asyncio.Task[Any]] = set()
        self._timers: list[asyncio.TimerHandle] = []
        self._is_due = self._is_shared_due = self._has_ended = False

    def end_block(self) -> None:
        """Stop tracking the calls of a block."""
        self._has_ended = True
        # A token would fail if the block ends in another context, as in a web dependency.
        _of_blocks.set(tuple(it for it in _of_blocks.get() if it is not self))

    def note(self, gathering: Any) -> None:
        """Track a call that the current task has just made."""
        if gathering.get_loop() is self._loop and (caller := asyncio.current_task(self._loop)):
            unstarted = frozenset(id(it) for it in gathering._children if _is_unstarted(it))
            self._calls[gathering] = _Call(ref(caller), unstarted)

    def has_left_work(self) -> bool:
        """Whether a call has ended before one of its tasks or futures, such as a thread's."""
        ended = (it for it in live_members(self._calls) if it.done())
        return any(not child.done() for it in ended for child in it._children)

    def left(self, deadline: float, timeout: float | None) -> list[asyncio.Task[Any]]:
        """Return the tasks to wait for, and cancel them at the `monotonic` time `deadline`.

        A task whose cancellation may reach shared work has until the attempt's `timeout`. Call this
        again when the tasks have finished, until there are none.
        """
        tasks = self._left()
        if not tasks:
            while self._timers:
                self._timers.pop().cancel()
        elif self._is_due:
            self._cancel(self._due_tasks())
        if tasks and not self._timers and not self._is_shared_due:
            now = monotonic()
            last = max(deadline, now + _SHARED_SECONDS if timeout is None else timeout)
            self._timers = [
                self._loop.call_later(deadline - now, self._time_out, False),
                self._loop.call_later(last - now, self._time_out, True),
            ]
        return tasks

    async def join(self, deadline: float, timeout: float | None) -> None:
        """Wait until no task is left."""
        while tasks := self.left(deadline, timeout):
            await asyncio.wait(tasks)

    def cancel(self) -> None:
        """Cancel the tasks that are left, now and from now on."""
        self._is_due = self._is_shared_due = True
        self._cancel(self._due_tasks())

    def _due_tasks(self) -> list[asyncio.Task[Any]]:
        tasks = (it for it in self._left() if it not in _cancelled)
        return [it for it in tasks if self._is_shared_due or not _may_be_shared(it, self._calls)]

    @staticmethod
    def _cancel(tasks: list[asyncio.Task[Any]]) -> None:
        for task in tasks:
            _cancelled.add(task)
            task.cancel()

    def _time_out(self, includes_shared: bool) -> None:
        self._is_due = True
        self._is_shared_due |= includes_shared
        if tasks := self._due_tasks():
            names = ", ".join(it.get_name() for it in tasks[:10])
            _LOG.warning("%s has failed, and cancels %s", self._name, names)
        self._cancel(tasks)

    def _left(self) -> list[asyncio.Task[Any]]:
        self._known = {it for it in self._known if not it.done()}
        tasks: dict[asyncio.Task[Any], None] = {}
        for gathering in live_members(self._calls):
            caller = self._calls[gathering].caller()
            # Any other caller is a background task, or is itself left and still waited for.
            if gathering.done() and (caller is None or caller.done() or caller is self._owner()):
                tasks.update(dict.fromkeys(self._own_tasks(gathering)))
        return list(tasks)

    def _own_tasks(self, gathering: Any) -> Iterator[asyncio.Task[Any]]:
        if (call := self._calls.get(gathering)) is None:
            return
        for child in gathering._children:
            if isinstance(child, GatheringFuture):
                yield from self._own_tasks(child)
            elif isinstance(child, asyncio.Task) and not child.done() and self._is_own(child, call):
                if getattr(gathering, "_cancel_requested", False):
                    _cancelled.add(child)
                self._known.add(child)
                yield child

    def _is_own(self, task: asyncio.Task[Any], call: _Call) -> bool:
        if task in self._known:
            return True
        # Each callback has the context of the code that is waiting for the task.
        if not all(self._is_inside(it) for _, it in getattr(task, "_callbacks", None) or () if it):
            return False
        context = _context_of(task)
        return id(task) in call.unstarted if context is None else self._is_inside(context)


def _may_be_shared(child: Any, own_calls: Container[Any]) -> bool:
    """Whether cancelling a child of a `gather` would cancel a task that no own call has created."""
    if isinstance(child, GatheringFuture):
        left = (it for it in child._children if not it.done())
        return child not in own_calls or any(_may_be_shared(it, own_calls) for it in left)
    if not isinstance(child, asyncio.Task):
        return False
    task: Any = child
    # `gather` clears this flag in the tasks that it creates.
    if task._log_destroy_pending or isinstance(task._fut_waiter, asyncio.Task):
        return True
    return _may_be_shared(task._fut_waiter, own_calls) or _is_in_wait_for_of_task(task.get_coro())


def _is_in_wait_for_of_task(coroutine: Any) -> bool:
    """Before Python 3.12, `wait_for` does not await its task, but passes a cancellation on."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        if frame.f_code is _WAIT_FOR:
            return isinstance(frame.f_locals.get("fut"), asyncio.Task)
        coroutine = coroutine.cr_await
    return False


def _is_unstarted(future: Any) -> bool:
    coroutine = future.get_coro() if isinstance(future, asyncio.Task) else None
    is_active = getattr(coroutine, "cr_await", None) or getattr(coroutine, "cr_running", False)
    return coroutine is not None and not is_active


def _context_of(task: Any) -> Context | None:
    """Return the context of a task. Before Python 3.12, only a waiting task reveals it."""
    if hasattr(task, "get_context"):
        context: Context = task.get_context()
        return context
    callbacks = getattr(task._fut_waiter, "_callbacks", None) or ()
    return next((it for wake, it in callbacks if getattr(wake, "__self__", None) is task), None)


def note_in_blocks(gathering: Any) -> None:
    """Pass the future of a `gather` to the enclosing blocks."""
    for gathers in _of_blocks.get():
        gathers.note(gathering)


def begin_block(name: str) -> Gathers:
    """Track the calls of a block and of its tasks. `watch_gathers` must have been called."""
    owner = asyncio.current_task()
    assert owner is not None, "the caller is a coroutine"
    gathers = Gathers(name, owner, lambda context: gathers in context.get(_of_blocks, ()))
    _of_blocks.set((*(it for it in _of_blocks.get() if not it._has_ended), gathers))
    return gathers
