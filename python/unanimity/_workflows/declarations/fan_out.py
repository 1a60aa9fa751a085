"""Concurrent calls from a workflow: `durable.map`, and children with a handle."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator
from functools import partial
from inspect import isawaitable
from itertools import groupby
from typing import Any, Generic, TypeVar, cast

from ..._base.arguments import NAME_MAX, TEXT_MAX
from ..._base.contexts import contextmanager
from ..._base.module_names import keep_module_name
from ..._engine import values_to_json
from ..._exceptions import InvalidUse, UnanimityError
from ..._values.capture import Arguments
from ..replay.context_variables import CURRENT_TASK
from ..replay.error_policy import is_journal_outage, is_mistake
from ..replay.inline_step_fingerprints import digest_of
from ..replay.recorded_values import plain
from ..replay.run_identity import is_part_of
from ..replay.run_state import Collected, current_run
from ..replay.sync_thread import awaited
from .decorators import StepFunction, StepOptions, WorkflowFunction
from .inline_steps import call_closure
from .retry_policy import RetryAfter
from .string_limits import limited_text
from .transactions import TransactionFunction

_Result = TypeVar("_Result")

_START_POLLS = 8
_OF_HANDLE = StepOptions(author="handle")


class _Call:
    """A call that is made later, with arguments that are serialized now."""

    __slots__ = ("_arguments", "_form", "target")

    def __init__(self, target: Any, shared: Any, /, *args: Any, **kwargs: Any) -> None:
        self.target, self._form = target, target.shape.form(args, kwargs)
        self._arguments: dict[str, Any] | Exception
        try:
            self._arguments = target.shape.bind(args, kwargs, target.name, shared)
        except Exception as error:
            # In a map, it is the error of this item only.
            self._arguments = error

    def make(self) -> Any:
        if isinstance(self._arguments, Exception):
            raise self._arguments
        return self.target.call_with(current_run(self.target.name), self._arguments, self._form)


def calls_for(function: Any, items: Iterable[Any]) -> tuple[Callable[[Any], Any], list[Any]]:
    """Capture the items of a map. Returns the function to call, and its argument for each item."""
    if type(items) is groupby:
        # A group is empty once the next one has been taken.
        items = [(key, list(group)) for key, group in items]
    target, partials = function, []
    while type(target) is partial:
        partials.append(target)
        target = target.func
    if not isinstance(target, (StepFunction, TransactionFunction, WorkflowFunction)):
        # Such a function may share state through its items. Only a generator can change an item
        # before the others have been yielded.
        return function, list(items if isinstance(items, Collection) else Arguments(items, {}))
    shared: dict[int, Any] = {}
    prepare: Callable[..., _Call] = partial(_Call, target, shared)
    for one in reversed(partials):
        shared |= {id(it): {} for it in (*one.args, *one.keywords.values())}
        prepare = partial(prepare, *one.args, **one.keywords)
    return _Call.make, list(map(prepare, items))


async def map_calls(
    function: Callable[[Any], Any],
    items: list[Any],
    window: int | None,
    keeps_errors: bool,
) -> list[Any]:
    """Call a function for each item, with at most `window` calls open."""
    run = current_run("durable.map()")
    if window is not None and (type(window) is not int or window < 1):
        raise InvalidUse(f"window must be a positive integer, or None for no limit, got {window!r}")
    results: list[Any] = [None] * len(items)
    remaining = enumerate(items)

    async def work() -> None:
        for index, item in remaining:
            try:
                if not isawaitable(call := function(item)):
                    raise InvalidUse(
                        "durable.map() needs a step, a workflow or an async function, got "
                        f"{function!r}; to make several calls per item, use a child workflow"
                    )
                results[index] = await call
            except Exception as error:
                if not keeps_errors or is_mistake(error):
                    raise
                results[index] = error
                if (task := run.loop.current_task()) in run.handlers:
                    # The item ends with this error, although its task continues.
                    run.handlers[Collected(error)] = run.handlers.pop(task)

    tasks = [asyncio.ensure_future(work()) for _ in results[:window]]
    try:
        await asyncio.gather(*tasks)
    except Exception:
        others = [task for task in tasks if not task.done()]
        # Earlier releases left the other calls running.
        if others and run.patched("unanimity.map cancels"):
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)
            # A step starts only when every abandoned call has been stopped and compensated.
            await call_closure(
                "unanimity.settle", _nothing, StepOptions(is_read_only=True, author="handle")
            )
        raise
    return results


async def _nothing() -> None:
    pass


class ChildRun(Generic[_Result]):
    """A handle with which a workflow controls a child that it has started with `start_child`.

    In a synchronous workflow, call the methods without `await`.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def review() -> str:
        ...     return await durable.receive("verdict", str)
        >>> @durable.workflow
        ... async def publish() -> str:
        ...     child = await durable.start_child(review.options(id="review-7"))
        ...     await child.send("verdict", "approved")
        ...     return f"{child.id}: {await child.result()}"
        >>> service = memory_service(workflows=[review, publish])
        >>> await (await service.start_workflow(publish)).result()
        'review-7: approved'
    """

    def __init__(self, id: str, task: asyncio.Future[_Result]) -> None:
        """Keep the child's id. Handles are created by `durable.start_child`."""
        self.id = id
        self._task, self._is_found = task, False

    def result(self) -> Coroutine[Any, Any, _Result]:
        """Wait for the child workflow to finish, and return its result or raise its error.

        If you stop waiting, for example because an `asyncio.timeout` expires, the child keeps
        running.
        """
        return cast("Coroutine[Any, Any, _Result]", awaited(partial(asyncio.shield, self._task)))

    def send(self, topic: str, value: Any = None) -> Awaitable[bool]:
        """Send a message to the child workflow, which receives it with `durable.receive(topic)`.

        The message is delivered exactly once. Returns False if the child has already finished.
        """
        topic, value = limited_text(topic, "topic", NAME_MAX), plain(value, "the message")

        async def send() -> bool:
            workflows = CURRENT_TASK.get().workflows
            await self._until_started()
            with _retrying_outages():
                return not self._task.done() and await workflows.deliver(
                    self.id, topic, value, CURRENT_TASK.get().key
                )

        content = digest_of([topic, values_to_json(value, "the message")])
        return call_closure("unanimity.send", send, _OF_HANDLE, fingerprint=content)

    def cancel(self, reason: str = "its parent cancelled it") -> Awaitable[bool]:
        """Cancel the child workflow, and undo its steps by running their compensations.

        Returns False if the child has already finished. The rules of `WorkflowRun.cancel` apply.
        """
        # Only a run from an earlier release can have a longer reason.
        reason = limited_text(reason, "reason")[:TEXT_MAX]

        async def cancel() -> bool:
            await self._until_started()
            with _retrying_outages():
                return not self._task.done() and await CURRENT_TASK.get().workflows.cancel(
                    self.id, reason
                )

        return call_closure("unanimity.cancel", cancel, _OF_HANDLE)

    async def _until_started(self) -> None:
        """Wait for the child, which a rerun may start long after it has returned the handle."""
        if not (self._is_found or self._task.done()):
            await self._is_own()

    async def _is_own(self) -> bool:
        """Wait until the id is in the journal. Returns whether it is a child of this run."""
        workflows, task, _, _ = CURRENT_TASK.get()
        for poll in range(_START_POLLS):
            with _retrying_outages():
                record = await workflows.internals.describe(self.id)
            if record is not None:
                self._is_found = True
                return is_part_of(record, task)
            if self._task.done():
                return True
            await asyncio.sleep(0.002 * 2**poll)
        raise RetryAfter(5)

    def __repr__(self) -> str:
        return f"ChildRun({self.id!r})"


@contextmanager
def _retrying_outages() -> Iterator[None]:
    try:
        yield
    except UnanimityError as error:
        if is_journal_outage(error):
            raise RetryAfter(1) from error
        raise


def child_call(workflow: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> _Call:
    """Capture the arguments of `durable.start_child`."""
    if not isinstance(workflow, WorkflowFunction):
        raise InvalidUse(f"start_child() needs a function with @durable.workflow, got {workflow!r}")
    if "id" in kwargs and "id" not in workflow.shape.names:
        workflow = workflow.options(id=kwargs.pop("id"))
    return _Call(workflow, None, *args, **kwargs)


async def start_child(call: _Call) -> ChildRun[Any]:
    """Start a child, and return its handle once it can receive messages."""
    run = current_run("durable.start_child()")
    id = run.child_id(call.target.run_id or f"{run.seed[0][:70]}-{run.unique_bits(96):024x}")
    call.target = call.target.options(id=id)
    task = asyncio.ensure_future(call.make())
    child = ChildRun(id, task)
    try:
        if not await call_closure("unanimity.start_child", child._is_own, _OF_HANDLE):
            # This raises the error for an id that is in use.
            await task
    except asyncio.CancelledError:
        task.cancel()
        raise
    return child


keep_module_name(__name__)
