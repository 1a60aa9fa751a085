"""Replays a run: calls its function again, and delivers the recorded events.

This module does no I/O. Invariants: the function receives the same events in the same order; if it
does not make the recorded calls, the run stops, because it might otherwise repeat a side effect.

A call is identified by its task and its position in that task, not by its number, so parallel
branches may be numbered differently in a replay. Nothing new starts before every recorded step was
called; a mismatch parks the run and offers it to other processes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from ..._engine import RECEIVE_PATCH
from ..._values.masking.credentials import masked_message
from ..._values.tracebacks import location_in, stack_text
from ..errors import ReplayMismatch
from .asyncio_patches import OTHER_PIN, PINNED
from .call_sites import stack_at
from .error_policy import is_mistake
from .mailbox import Message
from .recorded_values import is_same
from .run_state import Call, Run

if TYPE_CHECKING:
    from ..._engine import RecordedCall, RunHistory


class ReplayAgain(Exception):
    """The history may come from another version of Python (see `asyncio_patches`)."""

    def __init__(self, mismatch: ReplayMismatch, history: RunHistory, left: int) -> None:
        """Keep the mismatch, and the number of events that were not replayed."""
        super().__init__(str(mismatch))
        self.mismatch, self.history, self.left = mismatch, history, left


def replay(
    run: Run, arguments: dict[str, Any], history: RunHistory, first: ReplayAgain | None = None
) -> Iterator[None]:
    """Let the function make all recorded calls. Raises `ReplayMismatch` if it makes different ones.

    After each step of the iterator, the caller must run the function until it is idle. After
    `ReplayAgain`, it must replay a new `Run`, and pass that error as `first`.
    """
    if first is not None:
        run.loop.has_other_numbering = True
    try:
        yield from _replay(run, arguments, history)
    except ReplayMismatch as mismatch:
        locate(mismatch, run)
        if first is None and run.loop.has_used_wait_for:
            raise ReplayAgain(mismatch, history, run.left) from None
        # The replay that got further describes the change of the code.
        if first is not None and first.left <= run.left:
            raise first.mismatch from None
        raise


def locate(mismatch: ReplayMismatch, run: Run) -> ReplayMismatch:
    """Add where the function is waiting, or has raised an error."""
    stack = stack_at(run, mismatch.call_path)
    mismatch.location = location_in(stack)
    mismatch.traceback = stack_text(stack, f"ReplayMismatch: {mismatch}")
    return mismatch


def _replay(run: Run, arguments: dict[str, Any], history: RunHistory) -> Iterator[None]:
    recorded, events = history.calls(), history.events()
    calls = {it.path: it for it in recorded if not it.is_compensation}
    run.patches = dict.fromkeys(history.patches(), True)
    if OTHER_PIN in run.patches:
        raise ReplayMismatch(PINNED)
    if receives := {it for it in run.patches if it.startswith(RECEIVE_PATCH)}:
        run.mailbox.unmatched = receives
    # A history includes everything that the function did after its last event.
    run.is_replaying = bool(recorded or events)
    run.left = len(events)
    run.deliver_if_next = partial(_deliver_if_next, run, events, calls)
    if history.began_at is not None:
        run.now, run.generation = history.began_at / 1e6, history.generation
    carried = history.arguments()
    run.begin(arguments if carried is None else carried)
    yield
    while run.left:
        kind, at, subject = events[-run.left]
        run.left -= 1
        if kind == "result":
            _deliver_result(run, at, calls.pop(subject))
        elif kind == "ended":
            if run.task is not None and run.task.done():
                run.cancel_unfinished()
        elif kind == "time":
            run.deliver_time(at)
        elif (message := history.message(subject)) is not None:
            run.deliver_message(Message(*message[:3], is_timeout=message[4]), at)
        else:
            raise ReplayMismatch(f"the message {subject} is no longer in the journal")
        yield
    run.deliver_if_next, run.is_replaying = None, False
    for call_path, started in calls.items():
        _match(run, started, run.calls.get(call_path))
    if run.continuation is not None and len(run.published) < (count := history.published()):
        # The next generation would receive the remaining messages, and publish their values again.
        raise ReplayMismatch(
            f"the run has published {count} values, but the code continues as new after "
            f"{len(run.published)}"
        )
    # A bug suspends the run too, and is the more useful report.
    if run.used_mailbox is not None and (run.error is None or not is_mistake(run.error)):
        run.used_mailbox.check_matched()
    _check_undone(run, [it for it in recorded if it.is_compensation])


def _check_undone(run: Run, compensations: list[RecordedCall]) -> None:
    """Reject code that relies on a step that the history shows as compensated."""
    if run.task is not None and (
        has_raised(run.task) or (run.task.done() and run.has_unfinished())
    ):
        # Further compensations follow when the function has finished.
        run.has_failed_before = bool(compensations)
        return
    to_undo = set(run.to_undo)
    for started in compensations:
        call = run.calls.get(started.path)
        if call is not None and call not in to_undo and (call.has_effect or not call.future.done()):
            raise ReplayMismatch(
                f"the run's history shows that {started.name}() was compensated, but the current "
                "code continues as if that call were still in effect"
            )


def has_raised(task: asyncio.Task[Any]) -> bool:
    """Whether a task has raised an error or was cancelled."""
    return task.done() and (task.cancelled() or task.exception() is not None)


def _deliver_result(run: Run, at: int, started: RecordedCall) -> None:
    call = run.calls.get(started.path)
    # The current code may have abandoned a call that the recorded code waited for.
    call = _match(run, started, None if call is None or call.future.done() else call)
    outcome = started.outcome()
    if outcome is None:
        raise ReplayMismatch(f"the result of {call.name}() is not in the journal")
    run.deliver_result(call, at, outcome)


def _deliver_if_next(
    run: Run, events: list[tuple[str, int, str]], calls: dict[str, RecordedCall], call: Call
) -> None:
    """Like `_deliver_result`, but inside the function, which must not see a mismatch."""
    if not run.left:
        return
    (kind, at, path), started = events[-run.left], calls.get(call.call_path)
    if kind != "result" or path != call.call_path or started is None or started.name != call.name:
        return
    outcome = started.outcome()
    if outcome is None or not (
        started.is_read_only or is_same(started.arguments(), call.arguments)
    ):
        return
    try:
        run.deliver_result(call, at, outcome)
    except ReplayMismatch:
        # `_deliver_result` raises the same error later.
        return
    call.is_started, call.arguments = True, None
    del calls[path]
    run.left -= 1


def _match(run: Run, started: RecordedCall, call: Call | None) -> Call:
    """Match a call with its record, or raise `ReplayMismatch`."""
    if call is None:
        raise ReplayMismatch(_describe_mismatch(started, run)).about(started.path)
    # An earlier release recorded neither the name nor the arguments of a failed transaction.
    if started.name:
        try:
            _check_same(started, call)
        except ReplayMismatch as mismatch:
            raise mismatch.about(started.path) from None
    call.is_started, call.arguments = True, None
    while run.new and run.new[0].is_started:
        # Otherwise a long run would keep all of its calls in memory until the replay ends.
        run.new.popleft()
    return call


def _check_same(started: RecordedCall, call: Call) -> None:
    if started.name != call.name:
        raise ReplayMismatch(f"recorded: {started.name}(); the code calls: {call.name}()")
    # The kind no longer matters once a call has ended.
    if started.completed_at is None and started.kind != call.options.kind.value:
        raise ReplayMismatch(
            f"recorded: {started.name}() as a {started.kind}; the code calls it as a "
            f"{call.options.kind.value}"
        )
    if started.is_read_only:
        return
    recorded = started.arguments()
    if not (is_same(recorded, call.arguments) or call.work.accepts(recorded, call.arguments)):
        raise ReplayMismatch(
            f"recorded: {started.name}({_shown(recorded)}); "
            f"the code calls it with {_shown(call.arguments)}"
        )


def _shown(arguments: Any) -> str:
    text = masked_message(repr(arguments)[:2_000])
    return text if len(text) <= 200 else f"{text[:200]}..."


def _describe_mismatch(started: RecordedCall, run: Run) -> str:
    waiting = sorted({call.name for call in run.calls.values() if not call.future.done()})
    if not waiting and (error := run.error) is not None:
        # For example, the recorded arguments lack a new parameter.
        return f"recorded: {started.name}(); the code raises {type(error).__name__}: {error}"
    calls = ", ".join(f"{name}()" for name in waiting) or "nothing"
    due = None if waiting or run.used_timers is None else run.used_timers.next_due()
    if due is not None:
        calls += f", because a sleep or a timeout has {due - run.now:g} s left"
    return f"recorded: {started.name}(); the code calls: {calls}"
