"""Publishes values to the streams of a run, and reads them from any process.

The values are in the run's history, which consists of numbered *batches*. A *position* is the
number of a value within its stream.

Invariant: a reader receives consecutive positions of each run, or an error.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Generator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from ..._base.arguments import checked_text
from ..._base.module_names import keep_module_name
from ..._base.timeouts import delays
from ..._engine import CANCEL_TOPIC, CHECKPOINTS, RunHistory
from ..._exceptions import InvalidRequest, InvalidUse, UnanimityError
from ..._values.recording import UnknownClass, WrongMessage, read_message
from ..._values.type_hints.hints import hint_of
from ..replay.context_variables import CURRENT_TASK, IS_UNRECORDED
from ..replay.error_policy import PAUSE_SECONDS, is_journal_outage
from ..replay.recorded_values import plain
from ..replay.run_state import run_here

if TYPE_CHECKING:
    from ..worker.service_workflows import Workflows

_Value = TypeVar("_Value")

_NAME_MAX = 100
# The journal announces values. Polling finds the end of the run, and makes up for lost notices.
_POLL_SECONDS_MIN, _POLL_SECONDS_MAX = 0.01, 1.0
# How often a start is read, until it has learned of the end of its host.
_SETTLING_SECONDS = 0.1
# Higher than any batch or position.
_END = 2**63 - 1


@dataclass(frozen=True)
class StreamItem(Generic[_Value]):
    """A value that a run has published with `durable.publish`. `WorkflowRun.follow` yields these.

    `position` is the number of the value within its stream, starting at 1.

    If a step has published the value, `step` is the step's name. `call` is a number that identifies
    this call of the step within the run, and `attempt` is the number of the attempt. If a later
    item has the same `call` and a higher `attempt`, the step was retried, and the earlier items
    come from an abandoned attempt. If the workflow function itself has published the value, `step`,
    `call` and `attempt` are None.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def greet() -> None:
        ...     await durable.publish("words", "hello")
        >>> run = await memory_service(workflows=[greet]).start_workflow(greet)
        >>> [(item.position, item.value) async for item in run.follow("words", str)]
        [(1, 'hello')]
    """

    position: int
    value: _Value
    call: int | None = None
    step: str | None = None
    attempt: int | None = None


class _Published:
    """The result of `publish`, which a synchronous function need not await."""

    def __await__(self) -> Generator[None, None, None]:
        if run_here() is None:
            # A step that publishes in a loop must not keep readers in its process waiting.
            yield


def publish(stream: str, value: Any) -> Awaitable[None]:
    """Append a value to a stream of the current run."""
    if len(checked_text(stream, "stream", None)) > _NAME_MAX:
        raise InvalidUse(
            f"the name of a stream must have at most {_NAME_MAX} characters, got {len(stream)}"
        )
    if stream == CHECKPOINTS:
        raise InvalidUse(f"the stream '{stream}' is reserved; call durable.heartbeat(value)")
    run, current = run_here(), CURRENT_TASK.get(None)
    try:
        record = plain(value, "the published value")
        if run is not None:
            run.published.append((stream, record))
        elif current is not None:
            current.workflows.runs.publish(current.task, stream, record)
    except InvalidRequest as problem:
        # As with a result that cannot be recorded, a retry would not help.
        raise InvalidUse(f"cannot publish to the stream '{stream}': {problem}") from problem
    if run is None and current is None and not IS_UNRECORDED.get():
        raise InvalidUse("durable.publish() can be used only inside a workflow or one of its steps")
    return _Published()


class _Page(NamedTuple):
    """The result of one read. The values are still in their recorded form."""

    items: list[StreamItem[Any]]
    next_batch: int
    is_last: bool


class _Reader:
    """Reads one stream. If the run has joined another, `run_id` changes to that run."""

    def __init__(self, workflows: Workflows, run_id: str, stream: str, kind: Any) -> None:
        self.workflows, self.run_id = workflows, run_id
        self._stream = checked_text(stream, "stream")
        if isinstance(kind, int):
            raise InvalidRequest(f"kind must be a type, got {kind!r}; pass a position as after=")
        self._hint = hint_of(Any if kind is None else kind)
        # The open start whose host is being read, and the hosts that will not read its messages.
        self._start: str | None = None
        self._cancelled: set[str] = set()

    async def page(self, batch: int, after: int | None) -> _Page:
        """Read from a batch on: the values after a position, or with None only the last value."""
        await self.workflows.internals.ready()
        read = self.workflows.runs.read_stream
        first = self.run_id
        while True:
            page: dict[str, Any] | None
            page = await self.workflows.call(read, self.run_id, self._stream, (batch, after))
            if page is None:
                raise InvalidRequest(f"there is no run '{self.run_id}'", code="request.not_found")
            if page["joined"] and not page["is_sealed"] and after is not None:
                if await self._is_cancelled(page["joined"]):
                    page["joined"] = None
                else:
                    self._start = self.run_id
            if not page["joined"]:
                items = [StreamItem(n, value, *(step or ())) for n, value, step in page["items"]]
                return _Page(items, page["batches"], page["is_sealed"])
            if self.run_id == first:
                self.run_id = page["joined"]
            else:
                self.run_id = await self.workflows.bursts.newest_run(page["joined"])
            # A search from the end starts again there.
            batch = batch if batch == _END else 0

    async def _is_cancelled(self, host: str) -> bool:
        if host not in self._cancelled:
            records = await self.workflows.internals.run_records(host)
            if records is None or RunHistory(records).has_message(CANCEL_TOPIC):
                self._cancelled.add(host)
        return host in self._cancelled

    async def leave_host(self) -> bool:
        """After the end of a host: return to its start, if that has got its messages back."""
        read = self.workflows.runs.read_stream
        while self._start is not None:
            page = await self.workflows.call(read, self._start, self._stream, (_END, None))
            if page is None or (page["joined"] == self.run_id and page["is_sealed"]):
                break
            if page["joined"] != self.run_id:
                self.run_id, self._start = self._start, None
                return True
            await asyncio.sleep(_SETTLING_SECONDS)
        return False

    def rebuilt(self, item: StreamItem[Any]) -> StreamItem[Any]:
        """Convert a recorded value to the requested type."""
        try:
            return replace(item, value=read_message(item.value, self._hint))
        except (UnknownClass, WrongMessage) as problem:
            raise InvalidRequest(
                f"the value {item.position} of the stream '{self._stream}' of the run "
                f"'{self.run_id}' cannot be read: {problem}; pass the type that was published"
            ) from None


async def has_host(workflows: Workflows, run_id: str) -> bool:
    """Whether this is an open start whose messages another run has. Reads only its state."""
    page = await workflows.call(workflows.runs.read_stream, run_id, "", (_END, None))
    return page is not None and page["joined"] is not None and not page["is_sealed"]


async def latest(workflows: Workflows, run_id: str, stream: str, kind: Any) -> Any:
    """Return the last value of a stream, or None. Reads the history from its end."""
    reader, first, count = _Reader(workflows, run_id, stream, kind), _END, 1
    while True:
        page = await reader.page(first, None)
        if page.items:
            return reader.rebuilt(page.items[-1]).value
        if first == 0:
            return None
        count *= 16
        first = max(0, page.next_batch - count)


async def follow(
    workflows: Workflows, run_id: str, stream: str, kind: Any, after: int | None
) -> AsyncIterator[StreamItem[Any]]:
    """Yield the values of a stream after a position, until the run has finished."""
    if after is not None and (type(after) is not int or not 0 <= after <= _END):
        raise InvalidRequest(f"after must be the position of an item, or 0, got {after!r}")
    reader, batch = _Reader(workflows, run_id, stream, kind), 0
    pauses = delays(_POLL_SECONDS_MIN, _POLL_SECONDS_MAX)
    await workflows.internals.ready()
    if not workflows.runs.is_enabled():
        # This makes a service without workflows listen to the journal.
        await workflows.call(workflows.runs.enable)
    notice, is_over = workflows.call(workflows.runs.watch, run_id), False
    try:
        while True:
            if run_id != reader.run_id:
                # End the watch of the run that has joined another.
                workflows.runs.wake_watchers(run_id)
            if notice.done():
                run_id = reader.run_id
                notice = workflows.call(workflows.runs.watch, run_id)
            try:
                if is_over and not await reader.leave_host():
                    return
                if is_over:
                    batch, after, is_over = 0, None, False
                page = await reader.page(batch, after or 0)
            except UnanimityError as error:
                if not is_journal_outage(error):
                    raise
                await asyncio.sleep(PAUSE_SECONDS)
                continue
            for item in page.items:
                if after is not None and item.position != after + 1:
                    raise InvalidRequest(
                        f"the values {after + 1} to {item.position - 1} of the stream '{stream}' "
                        f"were dropped when the run '{reader.run_id}' continued as new; call "
                        "follow() again without `after` to start at the oldest value that is kept"
                    )
                after = item.position
                yield reader.rebuilt(item)
            if is_over := page.is_last or (not page.next_batch and await _has_ended(reader)):
                continue
            if page.items:
                pauses = delays(_POLL_SECONDS_MIN, _POLL_SECONDS_MAX)
            batch, after = page.next_batch, after or 0
            await asyncio.wait([notice], timeout=next(pauses))
    finally:
        notice.cancel()
        workflows.runs.wake_watchers(run_id)


async def _has_ended(reader: _Reader) -> bool:
    """Whether a coordination has finished without a history, as those of earlier releases did."""
    record = await reader.workflows.internals.describe(reader.run_id)
    if record is None or record._run is None:
        raise InvalidRequest(f"there is no run '{reader.run_id}'", code="request.not_found")
    return record.completed_at is not None and not record._run["is_recorded"]


keep_module_name(__name__)
