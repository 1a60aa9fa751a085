"""Concurrent calls from a workflow: `durable.map`, and children with a handle."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from functools import partial
from inspect import isawaitable
from typing import Any, Generic, TypeVar, cast

from .._base.arguments import checked_text
from .._base.contexts import contextmanager
from .._exceptions import InvalidUse, UnanimityError
from .._values.capture import Arguments
from .causes import is_journal_outage, is_mistake
from .closures import call_closure
from .definitions import StepFunction, WorkflowFunction
from .identity import is_part_of
from .keys import CURRENT_KEY, CURRENT_TASK
from .retries import RetryAfter
from .run import current_run
from .transactions import TransactionFunction
from .turns import awaited
from .values import plain

__all__ = ["ChildRun", "items_for", "map_calls", "start_child"]

_Result = TypeVar("_Result")

_START_POLLS = 8


def items_for(function: Any, items: Iterable[Any]) -> Arguments | list[Any]:
    """Capture the items. A function that is not recorded may share state through them."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, (StepFunction, TransactionFunction, WorkflowFunction)):
        return Arguments(items, {})
    # Only a generator can change an item before the others have been yielded.
    return list(items if isinstance(items, Collection) else Arguments(items, {}))


async def map_calls(
    function: Callable[[Any], Any],
    items: Arguments | list[Any],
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
            await call_closure("unanimity.settle", _nothing)
        raise
    return results


async def _nothing() -> None:
    pass


class ChildRun(Generic[_Result]):
    """A child workflow that `durable.start_child` has started, for use inside its parent.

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
        self._task = task

    def result(self) -> Awaitable[_Result]:
        """Wait for the child's result or error. A timeout does not cancel the child."""
        return cast("Awaitable[_Result]", awaited(partial(asyncio.shield, self._task)))

    def send(self, topic: str, value: Any = None) -> Awaitable[bool]:
        """Send the child a message, exactly once. Returns False if the child has finished."""
        topic, value = checked_text(topic, "topic"), plain(value, "the message")

        async def send() -> bool:
            workflows = CURRENT_TASK.get()[0]
            with _retrying_outages():
                return not self._task.done() and await workflows.send(
                    self.id, topic, value, CURRENT_KEY.get()
                )

        return call_closure("unanimity.send", send)

    def cancel(self, reason: str = "its parent cancelled it") -> Awaitable[bool]:
        """Cancel the child, like `WorkflowRun.cancel`."""

        async def cancel() -> bool:
            with _retrying_outages():
                return not self._task.done() and await CURRENT_TASK.get()[0].cancel(self.id, reason)

        return call_closure("unanimity.cancel", cancel)

    async def _is_own(self) -> bool:
        """Wait until the id is in the journal. Returns whether it is a child of this run."""
        workflows, task = CURRENT_TASK.get()
        for poll in range(_START_POLLS):
            with _retrying_outages():
                record = await workflows.service._describe(self.id)
            if record is not None:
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


async def start_child(workflow: Any, arguments: Arguments) -> ChildRun[Any]:
    """Start a child, and return its handle once it can receive messages."""
    run = current_run("durable.start_child()")
    if not isinstance(workflow, WorkflowFunction):
        raise InvalidUse(f"start_child() needs a function with @durable.workflow, got {workflow!r}")
    args, kwargs = arguments.as_given()
    if "id" in kwargs and "id" not in workflow.shape.names:
        workflow = workflow.options(id=kwargs.pop("id"))
    id = workflow.run_id or f"{run.id[:70]}-{run.unique_bits(96):024x}"
    task = asyncio.ensure_future(workflow.options(id=id)(*args, **kwargs))
    child = ChildRun(id, task)
    try:
        if not await call_closure("unanimity.start_child", child._is_own):
            # This raises the error for an id that is in use.
            await task
    except asyncio.CancelledError:
        task.cancel()
        raise
    return child
