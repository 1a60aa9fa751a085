"""A decorator and a default behave in a recorded call as they do in a direct call."""

from __future__ import annotations

import ast
import gc
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial, wraps
from pathlib import Path
from typing import Any

import pydantic
import pytest

from unanimity import CoordinationService, InvalidRequest, Participant, Permanent, Saga, durable
from unanimity._values.type_hints.declarations import definition_of
from unanimity._workflows.replay.run_state import Run
from unanimity.testing import memory_service
from waiting import until

UNSET = object()


class Database: ...


@dataclass
class Order:
    number: int


@dataclass(frozen=True)
class Missing: ...


MISSING, ALL, ONES, TAGS = Missing(), ["*"], [1], frozenset("abcdefgh")


def forwarding(function: Any) -> Any:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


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


async def update(email: Any = MISSING, ids: Any = ALL, ones: Any = ONES) -> Any:
    return email is MISSING, ids is ALL, repr(ones)


@forwarding
async def double(number: int) -> int:
    return 2 * number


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
    call(update),
    call(update, MISSING, ["a"], [True]),
    call(double, 2),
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


async def test_a_step_does_not_share_a_passed_value_or_a_literal_with_its_default() -> None:
    @durable.step
    async def add(ids: list[str] = ALL, seen: list[int] = []) -> Any:  # noqa: B006
        seen.append(1)
        return ids is ALL, seen

    async def flow() -> Any:
        return await add(["*"]), await add()

    assert await result_of(flow) == ((False, [1]), (True, [1]))


async def test_a_default_is_still_converted_to_its_annotation() -> None:
    orders: Any = [{"number": 1}]

    async def first(orders: list[Order] = orders) -> int:
        return orders[0].number

    assert await result_of(first) == 1


@pytest.mark.parametrize("decorate", [lambda it: it, with_session])
async def test_a_set_in_the_default_of_a_workflow_is_sorted(decorate) -> None:
    async def flow(tags: Any = TAGS, session: Any = None) -> Any:
        return list(tags)

    assert await result_of(decorate(flow)) == sorted(TAGS)


async def compensate(step: Any) -> None:
    async def flow() -> None:
        await step()
        raise LookupError

    with pytest.raises(LookupError):
        await result_of(flow)


async def test_a_compensation_receives_the_default_object_of_its_step() -> None:
    def undo(email: Any) -> None:
        seen.append(email is MISSING)

    desk, seen = Participant("desk"), []
    step = desk.step(update)
    step.compensation(undo)
    await abort_after(desk, step.bind())
    await compensate(durable.step(compensation=undo)(update))
    assert seen == [True, True]


async def test_a_compensation_keeps_the_keywords_of_its_partial() -> None:
    def undo(ones: Any, ids: Any, result: Any) -> None:
        seen.append((ones, ids, result))

    seen: list[Any] = []
    await compensate(durable.step(compensation=partial(undo, ids=7, result=8))(update))
    assert seen == [(ONES, 7, 8)]


async def test_a_synchronous_wrapper_keeps_a_workflow_and_a_saga_step_async() -> None:
    step, desk, seen = durable.step(double), Participant("desk"), []

    @forwarding
    async def flow() -> int:
        return await step(await step(1))

    @desk.step
    @forwarding
    async def book() -> str:
        return desk.request.operation_id

    @book.compensation
    @forwarding
    async def cancel(result: str) -> None:
        seen.append(result)

    await abort_after(desk, book.bind())
    assert (await result_of(flow), seen) == (4, ["trip:0"])


async def test_a_synchronous_wrapper_of_an_async_transaction_function_is_reported() -> None:
    @durable.transaction()
    @forwarding
    async def book(tx: Any) -> None: ...

    @durable.workflow
    async def flow() -> None:
        await book()

    async def message() -> str | None:
        description = await run.describe()
        return description.message if description.state == "parked" else None

    async with memory_service(workflows=[flow]) as service:
        run = await service.start_workflow(flow)
        await until(message)
        assert "define its wrapper with async def" in str(await message())


@dataclass
class Account:
    address: str = "only in self"
    calls: list[str] = field(default_factory=list)

    def give_back(self) -> None:
        self.calls.append("give_back")

    @forwarding
    @durable.step(compensation=give_back)
    async def take(self) -> None:
        self.calls.append("take")

    @forwarding
    @durable.transaction()
    async def book(self, tx: Any) -> None:
        self.calls.append("book")


async def test_a_decorator_above_a_step_does_not_record_self() -> None:
    account = Account()

    @durable.workflow
    async def flow() -> None:
        await account.take()
        await account.book()
        raise LookupError

    async with memory_service(workflows=[flow]) as service:
        run = await service.start_workflow(flow)
        with pytest.raises(LookupError):
            await run.result(30)
        assert [it.arguments for it in (await run.describe()).steps if it.arguments] == []
    assert account.calls == ["take", "book", "give_back"]


class Group(pydantic.BaseModel):
    tags: frozenset[str]


class Filter(pydantic.BaseModel):
    tags: set[str]
    groups: dict[str, list[tuple[Group]]]


FILTER = {"tags": list(TAGS), "groups": {"a": [[{"tags": list(TAGS)}]]}}


async def test_the_sets_of_a_model_that_is_built_from_a_dict_are_sorted() -> None:
    @durable.workflow(name="search")
    async def search(first: Filter) -> Any:
        both = first, await durable.receive("next", Filter)
        return [list(it.tags) for one in both for it in (one, one.groups["a"][0][0])]

    async with memory_service(workflows=[search]) as service:
        run = await service.start_workflow(durable.remote("search"), FILTER)
        await run.send("next", FILTER)
        assert await run.result(30) == [sorted(TAGS)] * 4


async def test_a_run_of_an_earlier_release_replays_with_what_it_has_seen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @durable.workflow
    async def flow(email: Any = MISSING) -> None:
        await Account().take()
        tags = (await durable.receive("next", Filter)).tags
        await durable.call("pause", lambda: None)
        seen.append((email is MISSING, type(tags)))
        await durable.receive("end")

    seen: list[Any] = []
    new_service = partial(CoordinationService, {}, journal=tmp_path / "j.db", workflows=[flow])
    with monkeypatch.context() as patch:
        patch.setattr(Run, "patched", lambda run, name: False)
        async with new_service() as service:
            run = await service.start_workflow(flow, id="run")
            await run.send("next", FILTER)
            await until(lambda: seen)
    async with new_service() as service:
        run = service.get_workflow("run")
        await run.send("end")
        await run.result(30)
    assert set(seen) == {(False, set)}


def test_a_definition_is_read_although_a_collection_parses_other_code():
    def total(price, count=1):
        return price * count

    def finalize(phase, info):
        """Interrupt the first parse, as asyncio does when it logs the traceback of a lost task."""
        if (frame := sys._getframe(1)).f_code is ast.parse.__code__:
            frames.append(frame)
            if frame is frames[0]:
                ast.literal_eval("1")

    frames = []
    thresholds = gc.get_threshold()
    gc.callbacks.append(finalize)
    gc.set_threshold(1, 10**6)
    try:
        assert definition_of(total).name == "total"
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(finalize)
