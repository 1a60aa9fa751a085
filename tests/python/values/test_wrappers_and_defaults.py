"""A decorator and a default behave in a recorded call as they do in a direct call."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial, wraps
from pathlib import Path
from typing import Any

import pytest

from unanimity import CoordinationService, InvalidRequest, Participant, Permanent, Saga, durable
from unanimity.testing import memory_service
from waiting import until

UNSET = object()


class Database: ...


@dataclass
class Order:
    number: int


def with_session(function: Any) -> Any:
    @wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        kwargs.setdefault("session", "db")
        return await function(*args, **kwargs)

    return wrapper


def with_database(function: Any) -> Any:
    @wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        return await function("db", *args, **kwargs)

    return wrapper


def by_position(function: Any) -> Any:
    @wraps(function)
    async def wrapper(first: Any, second: Any) -> Any:
        return await function(first, second)

    return wrapper


@with_session
async def load(key: int, *, session: Any = None) -> Any:
    return key, session


@with_session
async def find(key: int, session: Any = None, limit: int = 10) -> Any:
    return key, session, limit


@with_session
async def count(key: int, session: Any) -> Any:
    return key, session


@with_database
async def save(db: Database, order: Order) -> Any:
    return db, order


@with_database
@with_session
async def page(db: Database, offset: int = 0, limit: int = 10, session: Any = None) -> Any:
    return db, offset, limit, session


async def dump(key: int, dumps: Any = json.dumps, absent: Any = UNSET, limit: int = 3) -> Any:
    return dumps(key), absent is UNSET, limit


async def pick(absent: Any = UNSET, limit: int = 3, /) -> Any:
    return absent is UNSET, limit


def call(function: Any, *args: Any, **kwargs: Any) -> Any:
    return pytest.param(function, args, kwargs, id=f"{function.__name__}{args}{kwargs}")


CALLS = [
    call(load, 1),
    call(load, 1, session=None),
    call(load, 1, session="own"),
    call(find, 1, limit=5),
    call(save, Order(1)),
    call(page, 5),
    call(page, 5, 10),
    call(dump, 1),
]
STEP_CALLS = [*CALLS, call(count, 1), call(find, 1, session=None), call(find, 1, session="own")]


async def result_of(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    workflow = durable.workflow(function)
    async with memory_service(workflows=[workflow]) as service:
        return await (await service.start_workflow(workflow, *args, **kwargs)).result(30)


@pytest.mark.parametrize(("function", "args", "kwargs"), [*STEP_CALLS, call(pick)])
async def test_a_step_returns_the_result_of_a_direct_call(function, args, kwargs) -> None:
    step = durable.step(function)

    async def flow() -> Any:
        return await step(*args, **kwargs)

    assert await result_of(flow) == await function(*args, **kwargs)


@pytest.mark.parametrize(("function", "args", "kwargs"), CALLS)
async def test_a_workflow_returns_the_result_of_a_direct_call(function, args, kwargs) -> None:
    assert await result_of(function, *args, **kwargs) == await function(*args, **kwargs)


@pytest.mark.parametrize(("function", "args", "kwargs"), STEP_CALLS)
async def test_a_saga_step_returns_the_result_of_a_direct_call(function, args, kwargs) -> None:
    desk, seen = Participant("desk"), []
    step = desk.step(function)
    step.compensation(lambda result: seen.append(result))
    await abort_after(desk, step.bind(*args, **kwargs))
    assert seen == [await function(*args, **kwargs)]


async def abort_after(desk: Participant, bound: Any) -> None:
    @desk.step
    async def reject() -> None:
        raise Permanent("no")

    async with memory_service({"desk": desk}) as service:
        saga = Saga("trip")
        saga.step(bound)
        saga.pivot(reject.bind())
        await saga.run(service)


async def test_maps_and_transaction_functions_keep_the_form_of_a_call() -> None:
    step = durable.step(find)

    @durable.transaction()
    @with_session
    async def book(tx: Any, key: int, session: Any = None) -> Any:
        return session

    async def flow() -> Any:
        return await durable.map(step, [1]), await book(1), await book(1, session=None)

    assert await result_of(flow) == ([(1, "db", 10)], "db", None)


async def test_a_wrapper_that_requires_every_argument_receives_the_defaults() -> None:
    @durable.step
    @by_position
    async def add(number: int, more: int = 2) -> int:
        return number + more

    async def flow() -> Any:
        return await add(1), await add(1, more=3)

    assert await result_of(flow) == (3, 4)


@pytest.mark.parametrize("kind", ["workflow", "saga"])
async def test_a_compensation_receives_the_arguments_of_a_decorated_step(kind: str) -> None:
    seen = []

    @with_database
    async def take(db: Any, offset: int = 0, session: Any = None, absent: Any = UNSET) -> None: ...

    @with_database
    @with_session
    async def undo(db: Any, offset: int, absent: Any, session: Any = None) -> None:
        seen.append((db, offset, absent, session))

    if kind == "saga":
        desk = Participant("desk")
        bound = desk.step(take)
        bound.compensation(undo)
        await abort_after(desk, bound.bind(5))
    else:
        step = durable.step(compensation=undo)(take)

        async def flow() -> None:
            await step(5)
            raise LookupError

        with pytest.raises(LookupError):
            await result_of(flow)
    assert seen == [("db", 5, UNSET, "db")]


def test_the_record_of_a_decorated_step_includes_its_defaults() -> None:
    shape = durable.step(find).shape
    for kwargs in ({}, {"session": None}):
        record = shape.bind((1,), kwargs, "find")
        assert record == {"key": 1, "session": None, "limit": 10}
        assert record["session"] is None


def test_a_decorator_that_only_forwards_does_not_hide_a_missing_argument() -> None:
    with pytest.raises(TypeError, match="order"):
        durable.step(save).shape.bind((), {}, "save")
    with pytest.raises(TypeError, match="order"):
        Participant("desk").step(save).bind()


def test_a_passed_value_that_cannot_be_recorded_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="the argument absent of dump"):
        durable.step(dump).shape.bind((1,), {"absent": object()}, "dump")
    with pytest.raises(InvalidRequest, match="absent has the unsupported type"):
        Participant("desk").step(dump).bind(1, absent=object())


async def replayed(journal: Path, first: dict[str, Any], second: dict[str, Any]) -> Any:
    """Call a step and a child with `first`, and replay the calls with `second` a day later."""

    def define(day: int, kwargs: dict[str, Any]) -> list[Any]:
        now = datetime(2030, 1, 1) + timedelta(day)

        @durable.step
        async def stamp(at: datetime = now, limit: int = 3, absent: Any = UNSET) -> int:
            return at.day

        @durable.workflow
        async def child(at: datetime = now) -> int:
            return at.day

        @durable.workflow
        async def flow() -> Any:
            days = await stamp(**{n: now if it is ... else it for n, it in kwargs.items()})
            days += await child()
            reached.append(day)
            await durable.receive("end")
            return days

        return [flow, child]

    async def has_stopped(run: Any) -> bool:
        return (await run.describe()).state in ("parked", "completed")

    reached: list[int] = []
    for day, kwargs in enumerate((first, second)):
        workflows = define(day, kwargs)
        async with CoordinationService({}, journal=journal, workflows=workflows) as service:
            run = await service.start_workflow(workflows[0], id="run")
            if day:
                await run.send("end")
                await until(partial(has_stopped, run))
                description = await run.describe()
                return description.message if description.state == "parked" else await run.result()
            await until(lambda: reached)


async def test_a_default_that_is_computed_at_import_does_not_stop_a_replay(tmp_path: Path) -> None:
    assert await replayed(tmp_path / "journal.db", {}, {}) == 2


@pytest.mark.parametrize(("first", "second"), [({"limit": 5}, {}), ({"at": ...}, {"at": ...})])
async def test_a_replay_detects_other_changed_arguments(tmp_path: Path, first, second) -> None:
    assert "the code calls it with" in await replayed(tmp_path / "journal.db", first, second)
