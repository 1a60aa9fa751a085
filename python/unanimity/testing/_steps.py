"""The single-process duties of execute and compensate, which implement saga steps.

The crash duties are in `_kills`. The rules are described in barrier.md. The test operation sets a
key that has no value, and its compensation deletes the value.
"""

from __future__ import annotations

import asyncio

from .._stores import OperationRequest
from ._duties import STEPS, Duties, DutyFixture, expect
from ._recorded_store import StepResult

CONCURRENCY = 8
DUTIES = Duties("execute_operation")


async def executed(bench: DutyFixture, request: OperationRequest) -> StepResult:
    """Execute an operation, and expect SUCCESS."""
    done = await bench.store.execute(request)
    message = f"expected execute to return SUCCESS, got {done.status}"
    expect(done.status == "SUCCESS", message, request.transaction_id)
    return done


async def compensated(
    bench: DutyFixture, request: OperationRequest, result: object = None
) -> StepResult:
    """Compensate an operation, and expect SUCCESS."""
    context = {} if result is None else {request.operation_id: result}
    fields = {**vars(request), "context": context}
    done = await bench.store.compensate(OperationRequest(**fields))
    message = f"expected compensate to return SUCCESS, got {done.status}"
    expect(done.status == "SUCCESS", message, request.transaction_id)
    return done


@DUTIES.add("step", "executed changes can be read")
async def step_shows(bench: DutyFixture) -> None:
    """Execute and read."""
    key = bench.key()
    request = bench.step(key, "one")
    await executed(bench, request)
    await bench.expect_value(key, "one", "the operation was executed", request.transaction_id)


@DUTIES.add("step-again", "a repeated operation is applied once and returns the first result")
async def step_again(bench: DutyFixture) -> None:
    """A repeat has no effect, even after another change, and returns the first result."""
    key = bench.key()
    first, second = bench.step(key, "one"), bench.step(key, "two")
    done = await executed(bench, first)
    await executed(bench, second)
    again = await executed(bench, OperationRequest(**{**vars(first), "attempt": 2}))
    about = (first.transaction_id, second.transaction_id)
    await bench.expect_value(key, "two", "a repeated operation was applied twice", *about)
    message = (
        f"the operation returned {done.result!r} the first time, but {again.result!r} when repeated"
    )
    expect(again.result == done.result, message, *about)


@DUTIES.add("step-bad", "an invalid operation fails permanently")
async def bad_step(bench: DutyFixture) -> None:
    """An invalid operation fails permanently."""
    request = bench.step(bench.key(), "one")
    operation = {**request.operation, **bench.bad(bench.key())}
    done = await bench.store.execute(OperationRequest(**{**vars(request), "operation": operation}))
    message = (
        f"an invalid operation returned {done.status}{' (retryable)' if done.retryable else ''}; "
        "return FAILED with retryable=False"
    )
    expect(done.status == "FAILED" and not done.retryable, message, request.transaction_id)


@DUTIES.add("undo", "a compensation undoes its operation", STEPS)
async def step_undone(bench: DutyFixture) -> None:
    """Execute, compensate, read."""
    key = bench.key()
    request = bench.step(key, "one")
    done = await executed(bench, request)
    await compensated(bench, request, done.result)
    await bench.expect_value(key, None, "the operation was compensated", request.transaction_id)


@DUTIES.add("undo-again", "a repeated compensation is applied once", STEPS)
async def undone_again(bench: DutyFixture) -> None:
    """A repeated compensation has no effect, even after another change to the key."""
    key = bench.key()
    first, second = bench.step(key, "one"), bench.step(key, "two")
    done = await executed(bench, first)
    await compensated(bench, first, done.result)
    await executed(bench, second)
    await compensated(bench, first, done.result)
    about = (first.transaction_id, second.transaction_id)
    await bench.expect_value(key, "two", "a repeated compensation was applied twice", *about)


@DUTIES.add(
    "undo-first",
    "a compensation that arrives before its operation does nothing, and the operation is "
    "then rejected",
    STEPS,
)
async def undone_first(bench: DutyFixture) -> None:
    """An operation that arrives after its own compensation is rejected permanently."""
    key = bench.key()
    other, request = bench.step(key, "two"), bench.step(key, "one")
    await executed(bench, other)
    await compensated(bench, request)
    about = (request.transaction_id, other.transaction_id)
    await bench.expect_value(
        key, "two", "compensating an operation that never ran changed the data", *about
    )
    late = await bench.store.execute(request)
    message = (
        f"an operation that arrived after its own compensation returned {late.status}, so it "
        "would never be undone; reject it with FAILED and retryable=False"
    )
    expect(late.status == "FAILED" and not late.retryable, message, *about)
    await bench.expect_value(
        key, "two", "an operation that arrived after its compensation was applied", *about
    )


@DUTIES.add("steps-at-once", "concurrent operations do not affect each other", STEPS)
async def concurrent_steps(bench: DutyFixture) -> None:
    """Run concurrent operations on different keys, each sent twice, and compensate half."""
    requests = [bench.step(bench.key(), f"v{number}") for number in range(CONCURRENCY)]

    async def one(number: int) -> None:
        request = requests[number]
        # One of the two calls may be rejected temporarily while the other is running.
        twice = [bench.store.execute(request) for _ in range(2)]
        answers = [done.status for done in await asyncio.gather(*twice)]
        message = (
            f"two concurrent calls for one operation returned {answers}; at least one must be "
            "SUCCESS"
        )
        expect("SUCCESS" in answers, message, request.transaction_id)
        if number % 2:
            await compensated(bench, request)

    await asyncio.gather(*map(one, range(CONCURRENCY)))
    for number, request in enumerate(requests):
        key = request.operation_id.partition(":")[2]
        value = None if number % 2 else f"v{number}"
        await bench.expect_value(key, value, "steps ran concurrently", request.transaction_id)
