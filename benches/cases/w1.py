"""W1: three Python steps that their caller waits for, as a saga and as a workflow.

A step's intent is on disk before it runs, and its result before the next step runs. The steps only
count their calls. The peers are in separate modules (`w1_dbos`, `w1_absurd`, `w1_restate`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from journals import service_for
from measure import Case, Row, main, run_callers
from plain_stores import coordination_id
from three_steps import NAMES, Counted

from unanimity import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    OperationRequest,
    Participant,
    Saga,
    durable,
)

_Start = Callable[[CoordinationService, int], Awaitable[CoordinationResult]]


def _operations(counted: Counted) -> Participant:
    """A participant with the three operations; none of its compensations should be called."""
    trips = Participant("trips")

    def register(name: str) -> None:
        @trips.operation(name)
        async def run(request: OperationRequest) -> object:
            return counted.done(name, request.operation["number"])

        @run.compensation
        async def undo(request: OperationRequest) -> None:
            raise AssertionError(f"saga {request.transaction_id} was compensated")

    for name in NAMES:
        register(name)
    return trips


def _step_function(name: str, counted: Counted) -> Callable[[int], Awaitable[object]]:
    async def run(number: int) -> object:
        return counted.done(name, number)

    run.__name__ = name
    return run


async def _undo(number: int) -> None:
    raise AssertionError(f"saga {number} was compensated")


async def _sagas(case: Case, counted: Counted, trips: Participant, start: _Start) -> Row:
    async def saga(number: int) -> None:
        result = await start(service, number)
        if not result.success:
            raise AssertionError(result.error_message)
        counted.ended()

    async with service_for(case, {"trips": trips}) as service:
        row = await run_callers(case, saga)
    counted.check(row["operations"])
    return row


async def by_builder(case: Case) -> Row:
    """A `Saga` of three operations."""

    def start(service: CoordinationService, number: int) -> Awaitable[CoordinationResult]:
        saga = Saga(coordination_id(number))
        for name in NAMES:
            saga.step("trips", name, {"number": number})
        return saga.run(service)

    counted = Counted()
    return await _sagas(case, counted, _operations(counted), start)


async def by_request(case: Case) -> Row:
    """The request that `by_builder` builds, written by hand."""

    def start(service: CoordinationService, number: int) -> Awaitable[CoordinationResult]:
        operations = [{"store": "trips", "type": name, "number": number} for name in NAMES]
        kind = CoordinationType.SAGA_ORCHESTRATION
        return service.coordinate_transaction(
            CoordinationRequest(coordination_id(number), kind, ["trips"], operations)
        )

    counted = Counted()
    return await _sagas(case, counted, _operations(counted), start)


async def by_step_functions(case: Case) -> Row:
    """A `Saga` of three step functions, whose arguments and results are checked and converted."""
    counted, trips = Counted(), Participant("trips")
    steps = [trips.step(_step_function(name, counted)) for name in NAMES]
    for step in steps:
        step.compensation(_undo)

    def start(service: CoordinationService, number: int) -> Awaitable[CoordinationResult]:
        saga = Saga(coordination_id(number))
        for step in steps:
            saga.step(step.bind(number))
        return saga.run(service)

    return await _sagas(case, counted, trips, start)


async def as_workflow(case: Case, queue: durable.Queue | None = None) -> Row:
    """The same three steps, called by the function of a workflow."""
    counted = Counted()
    steps = [durable.step(_step_function(name, counted)) for name in NAMES]

    @durable.workflow(queue=queue, key="number" if queue else None)
    async def trip(number: int) -> list[object]:
        return [await step(number) for step in steps]

    async def saga(number: int) -> None:
        run = await service.start_workflow(trip, number)
        if len(await run.result()) != len(NAMES):
            raise AssertionError(f"workflow {number} did not give three results")
        counted.ended()

    async with service_for(case, {}, [trip]) as service:
        row = await run_callers(case, saga)
    counted.check(row["operations"])
    return row


async def in_queue(case: Case, processes: int = 1) -> Row:
    """The same workflow in a queue with all three limits, none of which holds a caller back."""
    queue = durable.Queue(
        "trips",
        max_running=case.callers * processes,
        max_per_key=processes,
        max_starts=100_000,
        per_seconds=1,
    )
    return await as_workflow(case, queue)


if __name__ == "__main__":
    main(
        {
            "queued workflow": in_queue,
            "saga": by_builder,
            "saga, as a request": by_request,
            "saga, step functions": by_step_functions,
            "workflow": as_workflow,
        }
    )
