"""A finished run runs again, and reuses the results that still hold."""

import asyncio
import re
from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import make_dataclass
from datetime import datetime, timedelta, timezone
from itertools import combinations, permutations, product, starmap
from pathlib import Path
from types import SimpleNamespace

import pytest

from unanimity import (
    CoordinationService,
    InvalidRequest,
    MemoryStore,
    Permanent,
    SqliteStore,
    durable,
    sync,
)
from unanimity._coordination.internals import Internals
from unanimity._workflows.worker import run_driver
from unanimity.testing import memory_service, skip_time
from waiting import until
from workflow_journals import no_search_for_credentials as no_search_for_credentials
from workflow_journals import on_journal as on_journal
from workflow_journals import on_one_journal, shows

pytestmark = pytest.mark.usefixtures("no_search_for_credentials")


class World:
    """The outside world: it logs the calls of steps, and fails those that are broken."""

    def __init__(self, *broken):
        self.broken, self.calls, self.keys = set(broken), [], {}

    def step(self, name, **options):
        async def call(*values):
            self.calls.append(name)
            self.keys.setdefault(name, []).append(durable.idempotency_key())
            if any(it in (name, (name, *values)) for it in self.broken):
                raise ValueError(f"{name}{values} is broken")
            return f"{name}{list(values) or ''}#{self.calls.count(name)}"

        async def undo():
            self.calls.append(f"undo {name}")

        compensation = undo if options.pop("undone", False) else None
        return durable.step(name=name, max_retries=0, compensation=compensation, **options)(call)

    def fix(self):
        self.broken.clear()
        self.calls.append("fix")

    @property
    def since_fix(self):
        return self.calls[len(self.calls) - self.calls[::-1].index("fix") :]


async def failed(service, workflow, *args, id="first"):
    run = await service.start_workflow(workflow, *args, id=id)
    with pytest.raises(Exception, match="broken"):
        await run.result(30)
    return run


async def answered(run, **answer):
    """Rerun a run, which must stop and propose this answer, and then give it."""
    ((option, value),) = answer.items()
    with pytest.raises(
        (durable.StepFailed, InvalidRequest), match=re.escape(f"{option}={value!r}")
    ):
        await (run := await run.rerun()).result(30)
    return await run.rerun(**answer)


async def count_in(tx, store: str, step: int = 1) -> int:
    total = (await STORES[store].get("count") or 0) + step
    tx.on(store).put("count", total)
    return total


STORES = {}
count = durable.transaction(count_in)


def with_counter(*workflows):
    STORES["rows"] = MemoryStore("rows")
    return CoordinationService(STORES, journal="memory:", workflows=workflows)


@on_one_journal
async def test_only_the_results_that_still_hold_are_reused(on_journal):
    world = World("ship")
    think, check = (world.step(name, read_only=True) for name in ("think", "check"))
    reserve, ship = world.step("reserve", undone=True), world.step("ship")

    @durable.workflow
    async def order(item: str) -> list:
        plan = await think(item)
        reservation = await reserve(item)
        return [plan, reservation, await check(), await ship(item)]

    async with on_journal(workflows=[order]) as service:
        run = await failed(service, order.options(labels={"tenant": "acme"}), "lamp")
        world.fix()
        plan = await run.rerun(id="second", dry_run=True)
        assert (plan.reused, plan.to_run) == (("think",), ("reserve", "check", "ship"))
        assert "it was compensated" in str(plan) and not world.since_fix
        again = await run.rerun(id="second")
        assert (await again.result(30))[:3] == ["think['lamp']#1", "reserve['lamp']#2", "check#2"]
        assert world.since_fix == list(plan.to_run)
        assert len(set(world.keys["reserve"])) == len(set(world.keys["check"])) == 2
        # The failed call may have had an effect, and was not compensated.
        assert len(set(world.keys["ship"])) == 1
        first, second = await run.describe(), await again.describe()
        assert (first.rerun_as, second.rerun_of, second.labels) == ("second", "first", first.labels)
        assert [it.is_reused for it in second.steps] == [True, False, False, False]
        assert not second.messages


async def test_a_run_has_one_rerun_whoever_asks(on_journal):
    world = World("pay")
    pay = world.step("pay")

    @durable.workflow
    async def order() -> str:
        return await pay()

    async with on_journal(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        asked = [run.rerun(id=id) for id in ("a", "b", None, "a")]
        results = await asyncio.gather(*asked, return_exceptions=True)
        (winner,) = {it.id for it in results if not isinstance(it, Exception)}
        assert all(
            "already been run again" in str(it) for it in results if isinstance(it, Exception)
        )
        assert await (await run.rerun()).result(30) == "pay#2" and world.since_fix == ["pay"]
        assert {it.id async for it in service.list_workflows()} == {"first", winner}


async def test_a_rerun_needs_nothing_of_its_original(tmp_path):
    world, queue = World("ship"), durable.Queue("orders", max_running=1)
    think, ship = world.step("think", read_only=True), world.step("ship")

    @durable.workflow
    async def child() -> str:
        return await think("child") + await ship()

    @durable.workflow(queue=queue)
    async def order() -> str:
        return await think() + await child()

    def new_service():
        return CoordinationService({}, journal=tmp_path / "j.db", workflows=[order, child])

    async with new_service() as service:
        run = await failed(service, order)
        await service.get_queue("orders").pause()
        await run.rerun(id="second")
        await Internals(service).remove_finished(0)
        assert (
            await service.describe("first") is None and await service.describe("first//1") is None
        )
    world.fix()
    async with new_service() as service:
        await service.get_queue("orders").resume()
        assert await service.get_workflow("second").result(30) == "think#1think['child']#2ship#2"
    assert world.since_fix == ["ship"]


@pytest.mark.parametrize("after_compensation", [False, True])
async def test_a_transaction_in_effect_never_commits_again(after_compensation):
    world = World("ship")
    reserve, ship = world.step("reserve", undone=after_compensation), world.step("ship")

    @durable.workflow
    async def order() -> int:
        await reserve()
        total = await count("rows")
        await ship()
        return total

    async with with_counter(order) as service:
        run = await failed(service, order)
        for _ in range(2):
            run = await run.rerun()
            with pytest.raises(ValueError, match="broken"):
                await run.result(30)
        with pytest.raises(InvalidRequest, match="still in effect"):
            await run.rerun(from_step="count_in")
        world.fix()
        assert await (await run.rerun()).result(30) == 1 == await STORES["rows"].get("count")


async def test_a_transaction_in_effect_with_other_arguments_fails_the_rerun():
    world = World("ship")
    reserve, ship = world.step("reserve", undone=True), world.step("ship")

    @durable.workflow
    async def order() -> None:
        await count("rows", int((await reserve())[-1]))
        await ship()

    async with with_counter(order) as service:
        run = await failed(service, order)
        world.fix()
        for _ in range(2):
            run = await run.rerun()
            with pytest.raises(durable.StepFailed, match=r"count_in\(\) was not called.*'first'"):
                await run.result(30)
        assert await STORES["rows"].get("count") == 1
        assert world.since_fix == ["reserve", "undo reserve"] * 2


async def test_a_rerun_that_was_cancelled_in_its_queue_passes_on_its_results():
    world = World("ship")
    ship = world.step("ship")

    @durable.workflow(queue=durable.Queue("orders", max_running=1))
    async def order() -> int:
        total = await count("rows")
        await ship()
        return total

    async with with_counter(order) as service:
        run, queue = await failed(service, order), service.get_queue("orders")
        await queue.pause()
        second = await run.rerun()
        await second.cancel()
        with pytest.raises(durable.WorkflowCancelled):
            await second.result(30)
        world.fix()
        await queue.resume()
        assert await (await second.rerun()).result(30) == 1


async def test_a_rerun_never_compensates_the_steps_of_its_original():
    world = World()
    pay, hold = world.step("pay", undone=True), world.step("hold", undone=True)
    summarize = world.step("summarize", read_only=True)

    @durable.workflow
    async def order() -> None:
        await pay()
        await summarize()
        await hold()
        await summarize()

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await run.result(30)
        world.fix()
        world.broken.add("summarize")
        with pytest.raises(InvalidRequest, match="its steps: hold, pay, summarize"):
            await run.rerun(from_step="summarise")
        with pytest.raises(ValueError, match="broken"):
            await (await run.rerun(from_step="summarize")).result(30)
    assert world.since_fix == ["summarize"]


async def test_parallel_branches_keep_their_results():
    world = World("right")
    first, second, third = (world.step(it, read_only=True) for it in ("first", "second", "third"))
    reserve, right = world.step("reserve", undone=True), world.step("right")

    @durable.workflow
    async def both() -> list:
        reserved, done = asyncio.Event(), asyncio.Event()

        async def one():
            await first()
            await reserved.wait()
            result = await second() + await third()
            done.set()
            return result

        async def other():
            await reserve()
            reserved.set()
            await done.wait()
            return await right()

        return await asyncio.gather(one(), other())

    async with memory_service(workflows=[both]) as service:
        run = await failed(service, both)
        world.fix()
        assert await (await run.rerun()).result(30) == ["second#1third#1", "right#2"]
    assert world.since_fix == ["reserve", "right"]


@pytest.mark.parametrize("window", [None, 3])
async def test_a_map_repeats_only_its_failed_items(window):
    world = World(("embed", 2), ("embed", 7))
    # With a window, a change for a later item could be an alternative to a failed one.
    embed = world.step("embed", read_only=window is not None)

    @durable.workflow
    async def index() -> list:
        found = await durable.map(embed, range(12), window=window, return_exceptions=True)
        return [str(it).partition("#")[0] for it in found]

    async with memory_service(workflows=[index]) as service:
        run = await service.start_workflow(index)
        await run.result(30)
        world.fix()
        assert await (await run.rerun()).result(30) == [f"embed[{n}]" for n in range(12)]
    assert world.since_fix == ["embed"] * 2 and len(set(world.keys["embed"])) == 12


@pytest.mark.parametrize("id", [None, "chosen"])
async def test_children_are_reused_or_run_again_with_their_own_results(id):
    world = World(("store", "b"))
    think, store = world.step("think", read_only=True), world.step("store")

    @durable.workflow
    async def part(name: str) -> str:
        await think(name)
        await count("rows")
        return (await store(name)).partition("#")[0]

    @durable.workflow
    async def whole() -> list:
        return [await part.options(id=id and f"{id} {it}")(it) for it in "abc"]

    async with with_counter(whole, part) as service:
        run = await failed(service, whole)
        with pytest.raises(InvalidRequest, match="rerun its parent 'first'"):
            await service.get_workflow((await run.describe()).children[1]).rerun()
        run = await run.rerun()
        with pytest.raises(ValueError, match="broken"):
            await run.result(30)
        world.fix()
        assert await (await run.rerun()).result(30) == [f"store['{it}']" for it in "abc"]
        assert await STORES["rows"].get("count") == 3
    assert world.since_fix == ["store", "think", "store"]


@pytest.mark.parametrize("id", [None, "review"])
@pytest.mark.parametrize("has_finished", [False, True])
async def test_a_child_with_a_handle_is_awaited_again(id, has_finished):
    """The parent failed while its child was waiting, or before it had looked at the result."""
    world = World("publish")
    think, publish = world.step("think", read_only=True), world.step("publish")

    @durable.workflow
    async def review() -> list:
        return [await think(), await durable.receive("a"), await durable.receive("b")]

    @durable.workflow
    async def article() -> list:
        child = await durable.start_child(review.options(id=id))
        await child.send("a", 1)
        if has_finished:
            await child.send("b", 2)
        await durable.receive("go")
        await publish()
        if not has_finished:
            await child.send("b", 2)
        return await child.result()

    async with memory_service(workflows=[article, review]) as service:
        run = await service.start_workflow(article)
        await shows(run, "'go'")
        child = service.get_workflow((await run.describe()).children[0])
        await shows(child, "completed" if has_finished else "'b'")
        await run.send("go")
        with pytest.raises(ValueError, match="broken"):
            await run.result(30)
        world.fix()
        assert await (await run.rerun()).result(30) == ["think#1", 1, 2]
    assert world.since_fix == ["publish"]


async def test_published_values_appear_once_in_the_rerun():
    world = World("ship")
    ship = world.step("ship")

    @durable.step
    async def think() -> None:
        durable.publish("progress", "thought")

    @durable.workflow
    async def order(generation: int = 0) -> None:
        durable.publish("progress", f"began {generation}")
        if not generation:
            await durable.continue_as_new(order, 1)
        await think()
        await ship()
        durable.publish("progress", "done")

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        again = await run.rerun()
        found = [it.value async for it in again.follow("progress")]
    assert found == ["began 0", "began 1", "thought", "done"]


@pytest.mark.parametrize("error", [ValueError, TypeError])
async def test_an_error_in_the_function_repeats_no_step(tmp_path, error):
    world = World()
    think, store = world.step("think", read_only=True), world.step("store")
    validate = world.step("validate")

    def release(is_fixed):
        @durable.workflow(name="ingest")
        async def ingest() -> str:
            if is_fixed:
                # The fix moves the other calls.
                await validate()
            thought = await think() + await store()
            if not is_fixed:
                raise error("a bug")
            return thought

        return CoordinationService({}, journal=tmp_path / "j.db", workflows=[ingest])

    async with release(False) as service:
        run = await service.start_workflow("ingest", id="first")
        if error is TypeError:
            await shows(run, "parked")
            with pytest.raises(InvalidRequest, match="has not finished"):
                await run.rerun()
            await run.cancel()
        await shows(run, "failed")
    world.fix()
    async with release(True) as service:
        assert (
            await (await answered(service.get_workflow("first"), allow=["validate"])).result(30)
            == "think#1store#1"
        )
    assert world.since_fix == ["validate"]


@pytest.mark.parametrize("is_moved", [False, True])
async def test_a_further_call_of_a_step_in_effect_does_not_repeat_it(is_moved):
    world = World("ship")
    think, pay, ship = world.step("think", read_only=True), world.step("pay"), world.step("ship")

    @durable.workflow
    async def order() -> str:
        if is_moved and not world.broken:
            await pay("fee")
        await think()
        if not world.broken:
            await pay("fee")
        paid = await pay("price")
        await ship()
        return paid

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        with pytest.raises(durable.StepFailed, match="from_step"):
            await (await run.rerun()).result(30)
    assert not world.since_fix


async def test_the_rerun_repeats_times_random_values_and_messages_but_not_expired_timeouts():
    world = World("ship")
    note, ship = world.step("note"), world.step("ship")

    @durable.workflow
    async def order() -> list:
        early = durable.now(), durable.uuid4()
        await durable.sleep(3_600)
        approval = await durable.receive("approval", timeout_seconds=60)
        await note(*early, durable.now())
        await asyncio.wait_for(ship(), 60)
        return [approval, durable.now() - early[0], durable.uuid4()]

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await run.send("approval", "yes")
        await skip_time(service, 3_601)
        await shows(run, "failed")
        await skip_time(service, 86_400)
        world.fix()
        approval, elapsed, _ = await (await run.rerun()).result(30)
    assert (approval, world.since_fix) == ("yes", ["ship"]) and elapsed > timedelta(days=1)


async def test_a_compensated_call_gets_new_random_values_and_a_new_response():
    world = World("ship")
    think, ask = world.step("think"), world.step("ask", undone=True)
    ship, questions = world.step("ship"), []

    @durable.workflow
    async def order() -> str:
        await think(durable.uuid4())
        await durable.sleep(0.01)
        questions.append(durable.uuid4())
        await ask()
        answer = await durable.receive("answer")
        await ship()
        return answer

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await shows(run, "'answer'")
        await run.send("answer", "old")
        await shows(run, "failed")
        world.fix()
        assert (await run.rerun(from_step="ask", dry_run=True)).dropped_messages == ("answer",)
        again = await answered(run, from_step="ask")
        await shows(again, "'answer'")
        await again.send("answer", "new")
        assert await again.result(30) == "new"
    assert world.since_fix == ["ask", "ship"] and len(set(questions)) == 2


async def test_an_error_that_was_handled_with_an_alternative_is_not_retried():
    world = World("card", "ship")
    card, invoice, ship = world.step("card"), world.step("invoice"), world.step("ship")

    @durable.workflow
    async def order() -> None:
        try:
            await card()
        except ValueError:
            await invoice()
        try:
            await ship()
        except ValueError as error:
            async with durable.transaction() as tx:
                tx.on("rows").put("state", "failed")
            raise RuntimeError("the order is broken") from error
        async with durable.transaction() as tx:
            tx.on("rows").put("state", "shipped")

    async with with_counter(order) as service:
        run = await failed(service, order)
        world.fix()
        assert "cleaned up" in (await run.rerun(dry_run=True)).steps[-1].reason
        await (await run.rerun(allow=["transaction"])).result(30)
        assert (world.since_fix, await STORES["rows"].get("state")) == (["ship"], "shipped")


@pytest.mark.parametrize("is_handled", [False, True])
async def test_a_timeout_is_repeated_only_if_the_run_went_on_with_an_alternative(is_handled):
    world = World("ship")
    ship = world.step("ship")

    @durable.step
    async def quote() -> int:
        if world.broken:
            await asyncio.Event().wait()
        return 10

    @durable.workflow
    async def order() -> None:
        try:
            price = await asyncio.wait_for(quote(), 0.05 if is_handled or world.broken else 60)
        except asyncio.TimeoutError:
            price = 1
            if not is_handled:
                await mark("failed")
                raise
        await count("rows", price)
        await mark("priced")
        await ship()

    @durable.transaction
    async def mark(tx, state: str) -> None:
        tx.on("rows").put("state", state)

    async with with_counter(order) as service:
        run = await service.start_workflow(order)
        await shows(run, "failed")
        plan = await run.rerun(dry_run=True)
        assert plan.to_run == (("ship",) if is_handled else ("quote",))
        world.fix()
        await (await run.rerun(allow=plan.cleanup)).result(30)
        assert await STORES["rows"].get("count") == (1 if is_handled else 10)


async def test_a_handled_error_stays_handled_if_a_later_call_raises_the_same():
    is_down = True

    @durable.step(max_retries=0)
    async def ask(question: str) -> int:
        if is_down:
            raise ValueError("the provider is broken")
        return 10

    @durable.workflow
    async def order() -> None:
        (price,) = await asyncio.gather(ask("price"), return_exceptions=True)
        await count("rows", price if isinstance(price, int) else 1)
        await asyncio.gather(ask("address"))

    async with with_counter(order) as service:
        run = await failed(service, order)
        is_down = False
        await (await run.rerun()).result(30)
        assert await STORES["rows"].get("count") == 1


async def test_a_rejected_step_gets_a_new_key():
    keys = []

    @durable.step
    async def charge() -> None:
        keys.append(durable.idempotency_key())
        if len(keys) == 1:
            raise Permanent("the card is broken")

    @durable.workflow
    async def order() -> None:
        await charge()

    async with memory_service(workflows=[order]) as service:
        await (await (await failed(service, order)).rerun()).result(30)
    assert len(set(keys)) == 2


async def test_a_changed_time_is_a_changed_argument():
    world = World("ship")
    read, ship = world.step("read", read_only=True), world.step("ship")

    @durable.workflow
    async def report() -> None:
        await read(datetime(2030, 1, 1 if world.broken else 2, tzinfo=timezone.utc))
        await ship()

    async with memory_service(workflows=[report]) as service:
        run = await failed(service, report)
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["read", "ship"]


@pytest.mark.parametrize("shape", ["loop", "gather", "window"])
@pytest.mark.parametrize("is_transaction", [False, True])
async def test_no_item_of_a_batch_takes_effect_twice(shape, is_transaction):
    """A failed item is completed if it has its own branch. Otherwise the rerun may fail."""
    paid, keys, is_down, users = [], set(), True, [0, 1, 2]

    @durable.step(max_retries=0, read_only=True)
    async def fetch(user: int) -> None:
        if is_down and user == bad:
            raise ValueError("it is broken")

    async def pay_in(tx, user: int, extra) -> None:
        tx.on("rows").put(str(user), 1)
        paid.append(user)

    @durable.step
    async def pay_outside(user: int, extra) -> None:
        if durable.idempotency_key() not in keys:
            keys.add(durable.idempotency_key())
            paid.append(user)

    pay = durable.transaction(pay_in) if is_transaction else pay_outside

    @durable.workflow
    async def batch(extra: str) -> None:
        done, errors = [], []

        async def one(user: int) -> bool:
            try:
                await fetch(user)
            except ValueError as error:
                errors.append(error)
                if extra == "fallback":
                    await pay(user, "default")
                return False
            values = {"now": durable.now, "id": durable.uuid4, "count": done.__len__}
            await pay(user, values.get(extra, int)())
            done.append(user)
            return True

        if shape == "loop":
            results = [await one(it) for it in users]
        else:
            results = await durable.map(one, users, window=2 if shape == "window" else None)
        if not all(results):
            raise errors[0] if bad else RuntimeError("an item is broken")

    async with with_counter(batch) as service:
        for extra, bad in product(["stable", "now", "id", "count", "fallback"], [0, 1]):
            is_down = True
            paid.clear()
            run = await failed(service, batch, extra, id=f"{extra} {bad}")
            is_down = False
            with suppress(durable.StepFailed, RuntimeError, ValueError):
                await (await run.rerun()).result(30)
            assert max(Counter(paid).values()) == 1, (extra, bad)
            assert sorted(paid) == users or (extra, shape) != ("stable", "gather")


@pytest.mark.parametrize("end", ["error in the block", "longer message", "lost response"])
async def test_a_call_does_not_take_effect_beside_its_fallback(end):
    is_down, paid = True, set()

    @durable.step(max_retries=0)
    async def card() -> None:
        if is_down:
            raise ValueError("broken")
        paid.add("card")

    @durable.step(max_retries=0)
    async def wallet() -> None:
        paid.add("wallet")
        if is_down and end == "lost response":
            raise ValueError("the connection is broken")

    @durable.workflow
    async def order() -> None:
        try:
            await card()
        except ValueError:
            await wallet()
            if is_down and end == "error in the block":
                raise LookupError("a broken key")  # noqa: B904
        if is_down:
            raise ValueError("broken, too")

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        is_down = False
        await (await run.rerun()).result(30)
    assert paid == {"wallet"}


@pytest.mark.parametrize("users", [["ann", "cy"], ["ann", "bob", "cy"]])
async def test_the_work_after_a_collected_error_does_not_commit_twice(users):
    world, booked = World(("fetch", "cy")), []
    fetch = world.step("fetch", read_only=True)

    @durable.transaction
    async def book(tx, user: str, note: str) -> None:
        tx.on("rows").put(user, note)
        booked.append(user)

    @durable.workflow
    async def batch() -> None:
        found = await asyncio.gather(*map(fetch, users), return_exceptions=True)
        good = [user for user, it in zip(users, found, strict=True) if isinstance(it, str)]
        for user in good:
            await book(user, f"{len(good)} of {len(users)}")
        if isinstance(found[-1], Exception):
            raise found[-1]

    async with with_counter(batch) as service:
        run = await failed(service, batch)
        world.fix()
        with suppress(durable.StepFailed):
            await (await run.rerun()).result(30)
    assert max(Counter(booked).values()) == 1


@pytest.mark.parametrize("second", ["card", "wallet"])
@pytest.mark.parametrize("error", [ValueError, Permanent])
async def test_a_step_is_not_retried_beside_another_call_of_it_that_is_in_doubt(error, second):
    paid, errors = {}, [error("refused"), ValueError("the connection is broken")]

    @durable.step(max_retries=0)
    async def pay(account: str) -> None:
        if len(errors) < 2:
            paid[durable.idempotency_key()] = account
        if errors:
            raise errors.pop(0)

    @durable.workflow
    async def order() -> None:
        try:
            await pay("card")
        except error:
            await pay(second)

    async with memory_service(workflows=[order]) as service:
        await (await (await failed(service, order)).rerun()).result(30)
    assert list(paid.values()) == [second]


async def test_a_branch_that_a_failure_has_cancelled_runs_again_despite_its_cleanup():
    world = World("pay")
    pay, unlock = world.step("pay"), world.step("unlock")

    @durable.step
    async def ship() -> None:
        if world.broken:
            await asyncio.Event().wait()
        world.calls.append("ship")

    async def shipping() -> None:
        try:
            await ship()
        finally:
            await unlock()

    @durable.workflow
    async def order() -> None:
        await durable.map(lambda it: it(), [pay, shipping])

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun(allow=["unlock"])).result(30)
    assert sorted(world.since_fix) == ["pay", "ship"]


@pytest.mark.parametrize("broken", ["ship", "close"])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_child_with_other_arguments_keeps_its_keys_or_is_not_called(is_nested, broken):
    world = World(broken)
    pay, ship, close = world.step("pay"), world.step("ship"), world.step("close")

    @durable.workflow
    async def payment() -> None:
        await pay()

    @durable.workflow
    async def shipping(parent: str) -> None:
        await (payment() if is_nested else pay())
        await ship(parent)

    @durable.workflow
    async def order() -> None:
        await shipping(durable.run_id())
        await close()

    async with memory_service(workflows=[order, shipping, payment]) as service:
        run = await failed(service, order)
        world.fix()
        run = await run.rerun()
        if broken == "close":
            with pytest.raises(durable.StepFailed, match="from_step='shipping'"):
                await run.result(30)
        else:
            await run.result(30)
    assert world.since_fix == ([] if broken == "close" else ["ship", "close"])
    assert len(set(world.keys["pay"])) == len(set(world.keys["ship"])) == 1


@pytest.mark.parametrize("broken", ["pay", "close"])
async def test_a_child_with_other_arguments_does_not_wait_for_a_message_that_it_had(broken):
    world = World(broken)
    ask, pay, close = world.step("ask"), world.step("pay"), world.step("close")

    @durable.workflow
    async def payment(parent: str) -> None:
        await ask()
        await pay(await durable.receive("approval"))

    @durable.workflow
    async def order() -> None:
        await payment.options(id=f"{durable.run_id()}-payment")(durable.run_id())
        await close()

    async with memory_service(workflows=[order, payment]) as service:
        run = await service.start_workflow(order, id="first")
        await until(lambda: world.calls)
        await service.get_workflow("first-payment").send("approval", "yes")
        with pytest.raises(ValueError, match="broken"):
            await run.result(30)
        world.fix()
        with pytest.raises(durable.StepFailed, match="from_step='payment'"):
            await (await run.rerun()).result(5)


async def test_a_rerun_does_not_repeat_a_compensable_step_that_is_in_effect():
    world = World()
    reserve, ship = world.step("reserve", undone=True), world.step("ship")

    @durable.workflow
    async def order() -> None:
        await reserve(durable.run_id())
        await ship(durable.run_id())

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await run.result(30)
        world.fix()
        world.broken.add("ship")
        with pytest.raises(durable.StepFailed, match="from_step='reserve'"):
            await (await run.rerun()).result(30)
    assert not world.since_fix


async def test_an_added_call_does_not_take_the_key_of_a_completed_one():
    world = World("close")
    pay, close = world.step("pay"), world.step("close")

    @durable.workflow
    async def order() -> None:
        for item in "b" if world.broken else "ab":
            await pay(item)
        await close()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await answered(run, allow=["pay"])).result(30)
    assert world.since_fix == ["pay", "close"] and len(set(world.keys["pay"])) == 2


@pytest.mark.parametrize(
    ("before", "after", "key"),
    [("x", "y", "the same"), ("ax", "axy", None)],
)
async def test_a_rerun_warns_of_a_call_that_may_be_for_another_item(caplog, before, after, key):
    world = World(("pay", "x"))
    pay = world.step("pay")

    @durable.workflow
    async def batch() -> None:
        for item in before if world.broken else after:
            await pay(item)

    async with memory_service(workflows=[batch]) as service:
        run = await failed(service, batch)
        world.fix()
        await (await run.rerun(id="second", keep=["pay"] if key else [])).result(30)
    warning = "the run second calls pay() with other arguments than the run first, and gives it "
    if key:
        await until(lambda: f"{warning}{key} idempotency key" in caplog.text)
    assert caplog.text.count(warning) == bool(key)
    assert (len(set(world.keys["pay"])) == 1) == (key == "the same")


@pytest.mark.parametrize("between", ["nothing", "a rerun", "an added step", "an early failure"])
async def test_a_response_to_a_chosen_step_is_dropped_after_any_rerun(between):
    world = World("pay")
    ask, check, pay = world.step("ask"), world.step("check", read_only=True), world.step("pay")
    is_checked = False

    @durable.workflow
    async def order() -> str:
        await durable.receive("start")
        if is_checked:
            await check()
        await ask()
        approval = await durable.receive("approval")
        await pay()
        return approval

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await run.send("start")
        await until(lambda: world.calls)
        await run.send("approval", "old")
        await shows(run, "failed")
        if between != "nothing":
            is_checked = between != "a rerun"
            world.broken |= {"check"} if between == "an early failure" else set()
            await shows(run := await run.rerun(), "failed")
        world.fix()
        assert (await run.rerun(from_step="ask", dry_run=True)).dropped_messages == ("approval",)
        run = await run.rerun(from_step="ask")
        await run.send("approval", "new")
        assert await run.result(30) == "new"


@pytest.mark.parametrize("has_reservation", [False, True])
@pytest.mark.parametrize("options", [{}, {"pivot": True}, {"undone": True}])
async def test_the_fallback_of_a_compensated_step_is_not_repeated(options, has_reservation):
    world = World("card")
    reserve, card = (world.step(name, undone=True) for name in ("reserve", "card"))
    voucher, mail = world.step("voucher", **options), world.step("mail")

    @durable.workflow
    async def order() -> None:
        try:
            with durable.saga():
                if has_reservation:
                    await reserve()
                await card()
        except ValueError:
            await voucher()
        await mail()

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await run.result(30)
        world.fix()
        run = await run.rerun(from_step="mail")
        await run.result(30)
        assert world.since_fix == ["reserve", "undo reserve"] * has_reservation + ["mail"]
        with pytest.raises(durable.StepFailed, match="voucher") if options else nullcontext():
            await (await run.rerun(from_step="card")).result(30)
    assert len(set(world.keys["card"])) == 2


async def test_a_rerun_asks_about_the_steps_and_messages_before_a_compensation():
    world = World("ship")
    reserve, ask, ship = world.step("reserve", undone=True), world.step("ask"), world.step("ship")

    @durable.workflow
    async def order() -> None:
        await reserve()
        await ask()
        await ship(await durable.receive("approval"))

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await until(lambda: "ask" in world.calls)
        await run.send("approval")
        await shows(run, "failed")
        world.fix()
        await (await answered(run, keep=["approval", "ask"])).result(30)
    assert world.since_fix == ["reserve", "ship"]


@pytest.mark.parametrize("has_timeout", [True, False])
async def test_a_handled_timeout_expires_again_after_an_added_step(has_timeout):
    world = World("close")
    check, ticket, close = (world.step(name) for name in ("check", "ticket", "close"))

    @durable.step
    async def pay() -> None:
        world.calls.append("pay")
        await asyncio.Event().wait()

    @durable.workflow
    async def order() -> None:
        if not world.broken:
            await check()
        try:
            await asyncio.wait_for(pay(), 0.05 if world.broken or has_timeout else None)
        except asyncio.TimeoutError:
            await ticket()
        await close()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        with nullcontext() if has_timeout else pytest.raises(durable.StepFailed):
            await (await answered(run, allow=["check"])).result(30)
    assert world.since_fix == ["check"] + ["close"] * has_timeout


@pytest.mark.parametrize("how", ["reads", "changes", "fails"])
async def test_an_approval_is_not_applied_to_the_result_of_a_changed_step(how):
    world, is_approved = World("pay"), asyncio.Event()
    pay = world.step("pay")

    @durable.step(read_only=how == "reads", max_retries=0)
    async def propose(is_old: bool) -> None:
        world.calls.append("propose")
        await is_approved.wait()
        if is_old and how == "fails":
            raise ValueError("the response is broken")

    @durable.workflow
    async def order() -> None:
        await propose(bool(world.broken))
        await pay(await durable.receive("approval"))

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await until(lambda: world.calls)
        await run.send("approval", "old")
        is_approved.set()
        await shows(run, "failed")
        world.fix()
        assert (await run.rerun(from_step="propose", dry_run=True)).dropped_messages
        with pytest.raises(durable.StepFailed, match="from_step='propose'"):
            await (run := await run.rerun()).result(30)
        assert (await run.rerun(from_step="propose", dry_run=True)).dropped_messages
        run = await run.rerun(from_step="propose")
        await run.send("approval", "new")
        await run.result(30)
    assert world.since_fix == ["propose", "pay"]


async def test_a_step_that_has_an_alternative_is_not_made_with_a_new_reservation():
    world = World("card", "close")
    reserve = world.step("reserve", undone=True)
    card, voucher, close = (world.step(name) for name in ("card", "voucher", "close"))

    @durable.workflow
    async def order() -> None:
        try:
            with durable.saga():
                await card(await reserve())
        except Exception:
            await voucher()
        await close()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["reserve", "undo reserve", "close"]


@pytest.mark.parametrize(
    ("answer", "calls"),
    [
        ({"from_step": "charge", "allow": ["refund"]}, ["charge", "ship"]),
        ({"allow": ["refund"]}, ["ship"]),
    ],
)
@pytest.mark.parametrize("is_in_child", [False, True])
async def test_a_rerun_asks_whether_the_cleanup_has_undone_a_step(answer, calls, is_in_child):
    world = World("ship")
    charge, ship, refund = map(world.step, ("charge", "ship", "refund"))

    @durable.workflow
    async def deliver() -> None:
        try:
            await ship()
        except ValueError:
            await refund()
            raise

    @durable.workflow
    async def order() -> None:
        await charge()
        await (deliver if is_in_child else deliver.function)()

    async with memory_service(workflows=[order, deliver]) as service:
        run = await failed(service, order)
        world.fix()
        failed_step = "deliver" if is_in_child else "ship"
        for no_answer in ({}, {"allow": ["ship"]}, {"from_step": failed_step}):
            with pytest.raises(InvalidRequest, match=r"refund\(\) cleaned up.*allow=\['refund'\]"):
                await run.rerun(**no_answer)
        for dry_run in (True, False):
            assert (await service.rerun_workflows(workflow=order, dry_run=dry_run)).failed == 1
        await (await run.rerun(**answer)).result(30)
    assert world.since_fix == calls


@pytest.mark.parametrize(("broken", "from_step"), [("charge", None), ("ship", "pack")])
async def test_a_cleanup_may_have_undone_a_failed_step_or_one_before_from_step(broken, from_step):
    world = World(broken)
    charge, pack, ship, refund = map(world.step, ("charge", "pack", "ship", "refund"))

    @durable.workflow
    async def order() -> None:
        try:
            for step in (charge, pack, ship):
                await step()
        except ValueError:
            await refund()
            raise

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        with pytest.raises(InvalidRequest, match=r"refund\(\) cleaned up"):
            await run.rerun(from_step=from_step)


@pytest.mark.parametrize("option", ["pivot", "undone"])
@pytest.mark.parametrize("is_changed", [False, True])
async def test_a_step_keeps_its_key_if_the_fix_declares_that_it_lasts(option, is_changed):
    world = World("ship")
    hold, ship = world.step("hold", undone=True), world.step("ship")
    steps = [world.step("pay")]

    @durable.workflow
    async def order() -> None:
        reservation = await hold()
        await steps[0](is_changed and reservation)
        await ship()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        steps[0] = world.step("pay", **{option: True})
        await (await answered(run, keep=["pay"])).result(30)
    assert world.since_fix == ["hold", "ship"]


@pytest.mark.parametrize("error", [ValueError, ConnectionResetError])
async def test_a_rejected_step_keeps_its_key_if_an_earlier_attempt_may_have_had_an_effect(error):
    errors, keys = [Permanent("the account is broken"), error("no response")], []

    @durable.step(backoff=durable.Backoff(first_seconds=0.01))
    async def pay() -> None:
        keys.append(durable.idempotency_key())
        if errors:
            raise errors.pop()

    @durable.workflow
    async def order() -> None:
        await pay()

    async with memory_service(workflows=[order]) as service:
        await (await (await failed(service, order)).rerun()).result(30)
    assert keys == keys[:1] * 3


async def test_a_fix_may_add_a_step_before_a_map_that_has_failed():
    world = World(("send", "a"))
    think, send = world.step("think", read_only=True), world.step("send")
    report, close = world.step("report"), world.step("close")

    @durable.workflow
    async def order() -> None:
        if not world.broken:
            await think()
        try:
            await durable.map(lambda it: send(it) if it == "a" else durable.sleep(3600), "ab")
        except ValueError:
            await report()
        await close()

    world.broken.add("close")
    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["think", "close"]


async def test_the_order_of_a_dict_does_not_change_a_call():
    world = World("close")
    pay, close = world.step("pay"), world.step("close")

    @durable.workflow
    async def order() -> None:
        for id in "ab":
            await pay([{"id": id, "sum": 1} if world.broken else {"sum": 1, "id": id}])
        await close()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["close"]


@pytest.mark.parametrize(
    ("record", "is_known"),
    [
        (lambda id: {"id": id}, True),
        (lambda id: {"invoice_id": id}, True),
        (make_dataclass("Invoice", ["invoice_id"]), True),
        (lambda id: SimpleNamespace(id=id), True),
        (Path, True),
        (lambda id: {"number": id}, False),
        (lambda id: {"customer_id": 7, "number": id}, False),
    ],
)
async def test_a_closure_is_recognized_by_the_ids_in_its_record(record, is_known):
    paid, is_broken = [], True

    @durable.workflow
    async def batch() -> None:
        for id in "abc" if is_broken else "bac":

            def pay(invoice=record(id)):  # noqa: B008
                paid.append((repr(invoice)[-3], durable.idempotency_key()))
                if len(paid) == 2:
                    raise ValueError("the response is broken")

            await durable.call("pay", pay, max_retries=0)

    async with memory_service(workflows=[batch]) as service:
        run = await failed(service, batch)
        is_broken = False
        if is_known:
            await (await answered(run, allow=["pay"])).result(30)
            assert [id for id, _ in paid] == list("abbc") and len(set(paid)) == 3
        else:
            with pytest.raises(InvalidRequest, match=r"only their order.*keep=\['pay'\]"):
                await run.rerun()


@pytest.mark.integration
async def test_recognizing_a_closure_evaluates_no_proxy():
    from django.utils.functional import SimpleLazyObject
    from flask import request

    @durable.workflow
    async def order() -> list:
        proxies = request, SimpleLazyObject(lambda: 1 / 0)
        return [await durable.call("read", lambda proxy=it: 1) for it in proxies]

    async with memory_service(workflows=[order]) as service:
        assert await (await service.start_workflow(order)).result(5) == [1, 1]


@pytest.mark.parametrize("is_in_doubt", [False, True])
@pytest.mark.parametrize("rows", ["xa", "xab", "xyab", "abxcd", "axbyc"])
async def test_a_branch_that_a_fix_has_moved_gets_no_new_key(rows, is_in_doubt):
    world, keys = World(("read", "x"), ("read", "y")), {}
    read = world.step("read", read_only=True)

    @durable.step(max_retries=0)
    async def pay(row: str, line: int) -> None:
        keys.setdefault(row, set()).add(durable.idempotency_key())
        if is_in_doubt and world.broken:
            raise ValueError("the response is broken")

    async def handle(line: int, row: str) -> None:
        await read(row)
        await pay(row, line)

    @durable.workflow
    async def batch() -> None:
        kept = [it for it in rows if world.broken or it not in "xy"]
        for error in await asyncio.gather(
            *starmap(handle, enumerate(kept)), return_exceptions=True
        ):
            if error:
                raise error

    async with memory_service(workflows=[batch]) as service:
        run = await failed(service, batch)
        world.fix()
        with pytest.raises(durable.StepFailed):
            await (await run.rerun()).result(30)
    assert sum(map(len, keys.values())) == len(set().union(*keys.values())) == len(keys)


@pytest.mark.parametrize("from_step", [False, True])
@pytest.mark.parametrize("unit", ["pay", "payment"])
async def test_no_item_is_paid_twice_however_often_fixes_change_the_order(unit, from_step):
    keys, items = {}, []

    @durable.step(name="pay", max_retries=0)
    async def pay(item: str) -> None:
        keys.setdefault(item, set()).add(durable.idempotency_key())
        if len(items) > 1:
            raise ValueError("the response is broken")

    @durable.workflow
    async def payment(item: str) -> None:
        await pay(item)

    @durable.workflow
    async def batch() -> None:
        for item in items[0]:
            await (pay if unit == "pay" else payment)(item)

    async with memory_service(workflows=[batch, payment]) as service:
        # Until the last fix, each run ends at its first item.
        for fixes in product(["ba"], ["ab", "ba", "c"], ["ab", "ba"]):
            keys.clear()
            items[:] = "ab", *fixes
            run = await service.start_workflow(batch)
            with suppress(durable.StepFailed):
                while len(items) > 1:
                    with pytest.raises(ValueError, match="broken"):
                        await run.result(30)
                    del items[0]
                    run = await run.rerun(from_step=unit if from_step else None)
                await run.result(30)
                assert not keys["a"] & keys["b"], fixes
            assert all(len(it) == 1 for it in keys.values()), fixes


@pytest.mark.parametrize("is_moved", [False, True])
async def test_a_call_of_a_child_is_not_repeated_by_its_parent(is_moved):
    world = World("close")
    pay, close = world.step("pay"), world.step("close")

    @durable.workflow
    async def payment() -> None:
        await pay("a")

    @durable.workflow
    async def order() -> None:
        await payment()
        if is_moved and not world.broken:
            await pay("a")
        await close()
        await pay("a")

    async with memory_service(workflows=[order, payment]) as service:
        run = await failed(service, order)
        world.fix()
        with pytest.raises(durable.StepFailed, match="has moved"):
            await (await run.rerun()).result(30)
    assert world.since_fix == ([] if is_moved else ["close"])


@pytest.mark.parametrize("broken", ["ship", "close"])
async def test_a_forwarded_message_that_no_longer_holds_is_replaced(broken):
    world = World(broken)
    book, ship, close = world.step("book", undone=True), world.step("ship"), world.step("close")
    pay = world.step("pay")

    @durable.workflow
    async def carrier() -> str:
        await pay()
        return await ship(await durable.receive("booking"))

    @durable.workflow
    async def shipping() -> str:
        child = await durable.start_child(carrier)
        await child.send("booking", await durable.receive("booking"))
        return await child.result()

    @durable.workflow
    async def order() -> str:
        child = await durable.start_child(shipping)
        await child.send("booking", await book())
        shipped = await child.result()
        await close()
        return shipped

    async with memory_service(workflows=[order, shipping, carrier]) as service:
        run = await failed(service, order)
        world.fix()
        assert "book#3" in await (await answered(run, allow=["unanimity.send"])).result(5)
    assert sorted(world.since_fix) == ["book", "book", "close", "ship", "undo book"]


@pytest.mark.parametrize("fixed", ["zab", "AB"])
async def test_a_child_in_a_loop_with_other_arguments_neither_repeats_nor_takes_a_key(fixed):
    world = World("close")
    pay, close = world.step("pay"), world.step("close")

    @durable.workflow
    async def payment(item: str) -> None:
        await pay(item)

    @durable.workflow
    async def order() -> None:
        for item in "ab" if world.broken else fixed:
            await payment(item)
        await close()

    async with memory_service(workflows=[order, payment]) as service:
        run = await failed(service, order)
        world.fix()
        with pytest.raises(durable.StepFailed, match="was not called"):
            await (await run.rerun()).result(30)
    assert not world.since_fix


@pytest.mark.parametrize("items", [["free", "b"], ["b"], ["b", "free"], ["free", "c"]])
@pytest.mark.parametrize("is_parallel", [False, True])
async def test_one_of_several_changed_children_neither_repeats_nor_takes_a_key(is_parallel, items):
    world = World("pay")
    pay = world.step("pay")

    @durable.workflow
    async def payment(item: str, parent: str) -> None:
        if item != "free":
            await pay(item, parent if items == ["free", "b"] else None)

    @durable.workflow
    async def order() -> None:
        chosen = ["free", "b"] if world.broken else items
        if is_parallel:
            await asyncio.gather(*(payment(item, durable.run_id()) for item in chosen))
        else:
            for item in chosen:
                await payment(item, durable.run_id())

    async with memory_service(workflows=[order, payment]) as service:
        run = await failed(service, order)
        world.fix()
        run = await run.rerun()
        with pytest.raises(durable.StepFailed, match="from_step='payment'"):
            await run.result(30)
        assert not world.since_fix
        if items[0] == "free":
            await (await run.rerun(from_step="payment")).result(30)
            assert world.since_fix == ["pay"]


async def test_a_failed_child_can_get_other_arguments_in_each_rerun():
    world = World("pay")
    pay = world.step("pay")

    @durable.workflow
    async def payment(parent: str) -> None:
        await pay()

    @durable.workflow
    async def order() -> None:
        await payment(durable.run_id())

    async with memory_service(workflows=[order, payment]) as service:
        run = await (await failed(service, order)).rerun()
        with pytest.raises(ValueError, match="broken"):
            await run.result(30)
        world.fix()
        await (await run.rerun()).result(30)
    assert len(set(world.keys["pay"])) == 1


@pytest.mark.parametrize("fixed", "ab")
@pytest.mark.parametrize("is_caught", [False, True])
@pytest.mark.parametrize("name", ["pay", "payment"])
async def test_a_chosen_failure_keeps_its_key_only_for_the_same_arguments(name, is_caught, fixed):
    world = World("pay", "close")
    pay, log, close = world.step("pay"), world.step("log"), world.step("close")

    @durable.workflow
    async def payment(item: str) -> None:
        await pay(item)

    @durable.workflow
    async def order() -> None:
        with suppress(ValueError) if is_caught else nullcontext():
            await (pay if name == "pay" else payment)("a" if world.broken else fixed)
        await log()
        await close()

    async with memory_service(workflows=[order, payment]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun(from_step=name)).result(30)
    assert len(set(world.keys["pay"])) == len({"a", fixed})


@pytest.mark.parametrize("is_in_child", [False, True])
async def test_a_changed_item_of_a_gather_neither_takes_nor_loses_a_key(is_in_child):
    world = World(("pay", "b", "old"))
    pay = world.step("pay")

    @durable.workflow
    async def payment(item: str, memo: str) -> None:
        await pay("deposit", item)
        await pay(item, memo)

    @durable.workflow
    async def order() -> None:
        memo = "old" if world.broken else "new"
        call, items = (payment, "bb") if is_in_child else (pay, "ab")
        results = await asyncio.gather(*(call(it, memo) for it in items), return_exceptions=True)
        raise next(it for it in results if isinstance(it, Exception))

    async with memory_service(workflows=[order, payment]) as service:
        run = await failed(service, order)
        world.fix()
        with pytest.raises(durable.StepFailed, match="was not called"):
            await (await run.rerun()).result(30)
    assert not world.since_fix


@pytest.mark.parametrize("id", [None, "chosen", "{}-child"])
async def test_a_completed_child_with_a_handle_and_other_arguments_runs_again_if_chosen(id):
    world = World("close")
    ship, close = world.step("ship"), world.step("close")

    @durable.workflow
    async def shipping(parent: str) -> str:
        return await ship(parent, await durable.receive("address"))

    @durable.workflow
    async def order() -> str:
        child = shipping.options(id=id.format(durable.run_id())) if id else shipping
        child = await durable.start_child(child, durable.run_id())
        await child.send("address", "Elm Street")
        shipped = await child.result()
        await close()
        return shipped

    async with memory_service(workflows=[order, shipping]) as service:
        run = await failed(service, order)
        world.fix()
        run = await run.rerun()
        with pytest.raises(durable.StepFailed, match="from_step='shipping'"):
            await run.result(5)
        run = await run.rerun(id="third", from_step="shipping")
        assert await run.result(5) == "ship['third', 'Elm Street']#2"


async def test_a_child_that_failed_before_its_siblings_had_started_runs_again():
    world = World(("pay", "a"))
    pay = world.step("pay")

    @durable.workflow
    async def payment(item: str) -> None:
        await pay(item)

    @durable.workflow
    async def order() -> None:
        first = await durable.start_child(payment, "a")
        await asyncio.wait([first.result()])
        await (await durable.start_child(payment, "b")).result()
        await first.result()

    async with memory_service(workflows=[order, payment]) as service:
        run = await failed(service, order)
        world.fix()
        await (await answered(run, allow=["payment"])).result(30)
    assert world.since_fix == ["pay"]


@pytest.mark.parametrize("broken", ["ship", "close"])
@pytest.mark.parametrize("change", ["compensation", "fix"])
async def test_a_child_does_not_use_a_message_that_no_longer_holds(change, broken):
    world = World(broken)
    book, ship, close = world.step("book", undone=True), world.step("ship"), world.step("close")

    pay = world.step("pay")

    @durable.workflow
    async def shipping() -> str:
        await pay(durable.uuid4())
        return await ship(await durable.receive("booking"))

    @durable.workflow
    async def order() -> str:
        child = await durable.start_child(shipping)
        await child.send("booking", bool(world.broken) if change == "fix" else await book())
        shipped = await child.result()
        await close()
        return shipped

    async with memory_service(workflows=[order, shipping]) as service:
        run = await failed(service, order)
        world.fix()
        run = await answered(run, from_step="unanimity.send")
        assert ("False" if change == "fix" else "book#3") in await run.result(30)
    assert len(set(world.keys["pay"])) == 1


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("shape", ["first two", "fallback", "checked"])
@pytest.mark.parametrize("has_times", [False, True])
async def test_reruns_add_no_effect_that_one_run_could_not_have(shape, has_times):
    """For every set of failing calls, whose effects happen before their responses are lost."""
    items, effects, broken = "abc", {}, set()

    @durable.step(max_retries=0)
    async def pay(account: str, at: object) -> None:
        if account in broken and shape != "checked":
            raise Permanent(f"{account} is broken")
        effects[durable.idempotency_key()] = effects.get(durable.idempotency_key(), account)
        if account in broken:
            raise ValueError(f"{account} is broken")

    @durable.step(max_retries=0, read_only=True)
    async def check(item: str) -> None:
        if item.upper() in broken:
            raise ValueError(f"the check of {item} is broken")

    @durable.workflow
    async def batch() -> None:
        paid = 0
        for item in items:
            at = durable.now() if has_times else None
            try:
                await check(item)
                await pay(item, at)
                paid += 1
            except (ValueError, Permanent):
                if shape == "fallback":
                    await pay(f"wallet of {item}", at)
            if shape == "first two" and paid == 2:
                break

    async with memory_service(workflows=[batch]) as service:
        for failing in [*combinations("abcABC", 1), *combinations("abcABC", 2)]:
            effects.clear()
            broken.update(failing)
            run = await service.start_workflow(batch)
            await run.result(30)
            for fixed in failing:
                broken.remove(fixed)
                run = await run.rerun()
                with suppress(durable.StepFailed):
                    await run.result(30)
            paid = [it[-1] for it in effects.values()]
            assert len(set(paid)) == len(paid) <= (2 if shape == "first two" else 3), failing


async def test_a_handled_error_stays_handled_if_a_rerun_does_not_reach_its_alternative():
    world, bugs = World("card"), ["after", "before"]
    card, invoice = world.step("card"), world.step("invoice")
    look = world.step("look", read_only=True)

    @durable.workflow
    async def order() -> None:
        try:
            await card()
        except ValueError:
            if bugs == ["before"]:
                await look()
                raise LookupError("a broken key") from None
            await invoice()
        if bugs:
            raise LookupError("a broken key")

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        del bugs[0]
        run = await run.rerun()
        await shows(run, "failed")
        bugs.clear()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["look"]


@pytest.mark.parametrize(("before", "after"), list(permutations(["parent", "child", "other"], 2)))
async def test_a_transaction_that_moves_to_another_workflow_does_not_commit_again(before, after):
    world = World("ship")
    ship = world.step("ship")

    @durable.workflow
    async def child() -> None:
        await count("rows")

    @durable.workflow
    async def other() -> None:
        await count("rows")

    @durable.workflow
    async def order() -> None:
        places = {"parent": lambda: count("rows"), "child": child, "other": other}
        await places[before if world.broken else after]()
        await ship()

    async with with_counter(order, child, other) as service:
        run = await failed(service, order)
        world.fix()
        for _ in range(2):
            run = await run.rerun()
            with pytest.raises(durable.StepFailed, match="moved to another workflow"):
                await run.result(30)
        after = before
        await (await run.rerun()).result(30)
        assert await STORES["rows"].get("count") == 1


@pytest.mark.parametrize("fallback", ["step", "child"])
async def test_a_handled_error_stays_handled_after_a_compensated_step(fallback):
    world = World("card", "wallet" if fallback == "step" else "ship")
    reserve, card = world.step("reserve", undone=True), world.step("card")
    wallet, ship = world.step("wallet"), world.step("ship")

    @durable.workflow
    async def child() -> None:
        await count("rows")

    @durable.workflow
    async def order() -> None:
        reservation = await reserve()
        try:
            await (card() if fallback == "step" else card(reservation))
        except Exception:
            await (wallet() if fallback == "step" else child())
        await ship()

    async with with_counter(order, child) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)
    assert "card" not in world.since_fix


async def test_a_call_in_doubt_keeps_its_random_id_after_a_compensated_step():
    world = World("pay")
    reserve, pay = world.step("reserve", undone=True), world.step("pay")

    @durable.workflow
    async def order() -> None:
        id = durable.uuid4()
        await reserve()
        await pay(id)

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)
    assert len(set(world.keys["pay"])) == 1


@pytest.mark.parametrize("fixed", ["ac", "acb", "aB"])
async def test_no_item_gets_the_key_of_another_that_has_failed(fixed):
    world = World(("pay", "b"))
    pay = world.step("pay")

    @durable.workflow
    async def batch() -> None:
        for item in "abc" if world.broken else fixed:
            await pay(item)

    async with memory_service(workflows=[batch]) as service:
        run = await failed(service, batch)
        world.fix()
        await (await answered(run, allow=["pay"])).result(30)
    assert len(set(world.keys["pay"])) == 3


async def test_a_call_runs_again_once_its_failed_cleanup_has_completed():
    world = World("pay", "mail")
    pay, mail = world.step("pay"), world.step("mail")

    @durable.workflow
    async def order() -> None:
        try:
            await pay()
        except ValueError:
            await mail()
            raise

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        run = await run.rerun()
        await shows(run, "failed")
        assert "followed its error: mail()" in (await run.describe()).message
        await (await run.rerun(allow=["mail"])).result(30)
    assert world.since_fix == ["mail", "pay"]


@pytest.mark.parametrize("broken", ["pay", "ship"])
@pytest.mark.parametrize("was_in_child", [False, True])
async def test_a_step_that_moves_to_another_workflow_gets_no_new_key(was_in_child, broken):
    world = World(broken)
    pay, ship = world.step("pay"), world.step("ship")

    @durable.workflow
    async def child() -> None:
        await pay()

    @durable.workflow
    async def order() -> None:
        await (child() if was_in_child == bool(world.broken) else pay())
        await ship()

    async with memory_service(workflows=[order, child]) as service:
        run = await failed(service, order)
        world.fix()
        with pytest.raises(durable.StepFailed, match="moved to another workflow"):
            await (await run.rerun()).result(30)
    assert not world.since_fix


async def test_a_fallback_in_a_loop_that_may_have_had_an_effect_is_repeated():
    world = World("card", ("wallet", "bob"))
    card, wallet = world.step("card"), world.step("wallet")

    @durable.workflow
    async def batch() -> None:
        for user in ("ann", "bob"):
            try:
                await card(user)
            except ValueError:
                await wallet(user)

    async with memory_service(workflows=[batch]) as service:
        run = await failed(service, batch)
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["wallet"]


async def test_a_rejection_in_a_rerun_keeps_a_key_that_is_in_doubt():
    keys, errors = set(), [ValueError("broken"), Permanent("broken")]

    @durable.step(max_retries=0)
    async def charge() -> None:
        keys.add(durable.idempotency_key())
        if errors:
            raise errors.pop(0)

    @durable.workflow
    async def order() -> None:
        await charge()

    async with memory_service(workflows=[order]) as service:
        run = await (await failed(service, order)).rerun()
        await shows(run, "failed")
        await (await run.rerun()).result(30)
    assert len(keys) == 1


@pytest.mark.parametrize("is_flag", [False, True])
async def test_the_notice_of_a_success_does_not_get_the_key_of_the_failure(is_flag):
    world = World("ship")
    ship, notify = world.step("ship"), world.step("notify")

    @durable.workflow
    async def order() -> None:
        state = "failed"
        try:
            await ship()
            state = "done"
        finally:
            await notify(state == "done" if is_flag else f"order 7 {state}")

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun(allow=["notify"])).result(30)
    assert len(set(world.keys["notify"])) == 2


@pytest.mark.parametrize("bad", [[0], [1], [3], [0, 2], [0, 1, 2, 3]])
@pytest.mark.parametrize("place", ["around the branches", "in each branch"])
async def test_no_notice_of_a_success_gets_the_key_of_a_failure_in_a_branch(place, bad):
    notices, is_down = {}, True

    @durable.step(max_retries=0)
    async def ship(item: int) -> None:
        if is_down and item in bad:
            raise ValueError("it is broken")

    @durable.step
    async def notify(state: str) -> None:
        assert notices.setdefault(durable.idempotency_key(), state) == state

    async def reported(work) -> None:
        state = "failed"
        try:
            await work
            state = "done"
        finally:
            await notify(state)

    @durable.workflow
    async def order() -> None:
        if place == "around the branches":
            return await reported(asyncio.gather(*map(ship, range(4))))
        for it in await durable.map(
            lambda it: reported(ship(it)), range(4), return_exceptions=True
        ):
            if it is not None:
                raise it

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        is_down = False
        await (await run.rerun(allow=["notify"])).result(30)


@pytest.mark.parametrize("is_reported", [False, True])
async def test_a_wait_whose_timeout_has_ended_the_run_begins_again(is_reported):
    world = World()
    ask, notify = world.step("ask"), world.step("notify")

    @durable.workflow
    async def order() -> None:
        await durable.sleep(60)
        await ask()
        try:
            await durable.receive("answer", timeout_seconds=3_600)
        except asyncio.TimeoutError:
            if is_reported:
                await notify("expired")
            raise
        await notify("answered")

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await skip_time(service, 4_000)
        await shows(run, "failed")
        world.fix()
        again = await run.rerun(allow=["notify"] * is_reported)
        await skip_time(service, 3_000)
        assert await again.send("answer")
        await again.result(30)
    assert world.since_fix == ["notify"] and len(set(world.keys["notify"])) == 1 + is_reported


@pytest.mark.parametrize("days", [1, 10])
async def test_the_rerun_of_a_cancelled_sleep_wakes_on_time(days):
    welcome = World().step("welcome")

    @durable.workflow
    async def trial() -> timedelta:
        await welcome()
        due = durable.now() + timedelta(days=10)
        while durable.now() < due:
            await durable.sleep(min(due - durable.now(), timedelta(days=days)))
        return durable.now() - due

    async with memory_service(workflows=[trial]) as service:
        run = await service.start_workflow(trial)
        await skip_time(service, 7.5 * 86_400)
        await run.cancel()
        await service.wait_for(run.id)
        again = await run.rerun()
        await skip_time(service, 11 * 86_400)
        assert await again.result(30) < timedelta(days=1)


async def test_a_cleanup_is_not_repeated_for_another_error():
    errors, world = ["broken", "refused"], World()
    credit = world.step("credit")

    @durable.step(max_retries=0)
    async def ship() -> None:
        if errors:
            raise ValueError(errors.pop(0))

    @durable.workflow
    async def order() -> None:
        try:
            await ship()
        except ValueError as error:
            await credit(str(error))
            raise

    async with memory_service(workflows=[order]) as service:
        run = await (await failed(service, order)).rerun(allow=["credit"])
        await shows(run, "failed")
        await (await run.rerun(allow=["credit"])).result(30)
    assert world.calls == ["credit"]


async def test_a_loop_that_had_enough_items_gets_no_further_one():
    world = World(("pay", "b"), "mail")
    pay, mail = world.step("pay"), world.step("mail")

    @durable.workflow
    async def order() -> None:
        paid = []
        for item in "abcd":
            with suppress(ValueError):
                paid += [await pay(item)] if len(paid) < 2 else []
        await mail()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["mail"]


async def test_a_fallback_with_the_same_step_is_kept():
    world = World(("ask", "first"), "ship")
    ask, ship = world.step("ask", read_only=True), world.step("ship")

    @durable.workflow
    async def order() -> None:
        try:
            answer = await ask("first")
        except ValueError:
            answer = await ask("second")
        await count("rows", len(answer))
        await ship()

    async with with_counter(order) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["ship"]


async def test_a_call_after_a_failure_in_the_background_is_no_cleanup():
    world = World("ship")
    quote, ship = world.step("quote", read_only=True), world.step("ship")

    @durable.workflow
    async def order() -> None:
        shipping = asyncio.ensure_future(ship())
        while not shipping.done():
            await durable.sleep(0.01)
        await quote()
        await count("rows", 1 if shipping.exception() else 10)
        await shipping

    async with with_counter(order) as service:
        run = await failed(service, order)
        world.fix()
        with pytest.raises(durable.StepFailed, match="was not called"):
            await (await run.rerun()).result(30)
        assert await STORES["rows"].get("count") == 1


async def test_a_transaction_in_effect_keeps_its_random_id_after_a_compensated_step():
    world = World("ship")
    reserve, ship = world.step("reserve", undone=True), world.step("ship")

    @durable.transaction
    async def insert(tx, id: str) -> None:
        tx.on("rows").put(id, 1)

    @durable.workflow
    async def order() -> str:
        await reserve()
        await insert(id := str(durable.uuid4()))
        await ship()
        return id

    async with with_counter(order) as service:
        run = await (await failed(service, order)).rerun()
        await shows(run, "failed")
        world.fix()
        assert await STORES["rows"].get(await (await run.rerun()).result(30)) == 1


async def test_a_rerun_does_not_replace_a_later_run():
    world = World(("store", 1))
    store = world.step("store")

    @durable.workflow(key="page", replace=True)
    async def index(page: str, version: int) -> None:
        await durable.receive("go")
        await store(version)

    async with memory_service(workflows=[index]) as service:
        old = await service.start_workflow(index, "home", 1)
        await old.send("go")
        await shows(old, "failed")
        new = await service.start_workflow(index, "home", 2)
        world.fix()
        with pytest.raises(durable.WorkflowCancelled, match="replaced"):
            await (await old.rerun()).result(30)
        await new.send("go")
        await new.result(30)


@pytest.mark.parametrize("fails", ["before", "after"])
async def test_a_draft_is_proposed_again_unless_it_was_applied(tmp_path, fails):
    world = World(fails)
    before, after = world.step("before"), world.step("after")

    @durable.workflow
    async def change() -> None:
        draft = durable.Draft("Count")
        await world_think()
        await draft.add(add_row)
        assert await draft.ask("admins")
        await before()
        await draft.apply()
        await after()

    async def add_row(tx) -> None:
        tx.on("rows").execute("INSERT INTO things VALUES (1)")

    async def approve(run):
        await shows(run, "'draft ")
        await (await service.drafts("admins"))[0].approve(by="ann")

    world_think, rows = world.step("think"), SqliteStore(tmp_path / "rows.db")
    stores = {"rows": rows, "drafts": SqliteStore(tmp_path / "drafts.db")}
    async with CoordinationService(stores, journal="memory:", workflows=[change]) as service:
        async with service.transaction() as tx:
            tx.on(rows).execute("CREATE TABLE things (id)")
        run = await service.start_workflow(change)
        await approve(run)
        await shows(run, "failed")
        world.fix()
        again = await run.rerun()
        if fails == "before":
            await approve(again)
        await again.result(30)
        assert await rows.fetch("SELECT * FROM things") == [{"id": 1}]


async def test_a_rerun_needs_an_unused_id():
    @durable.workflow
    async def job() -> None: ...

    async with memory_service(workflows=[job]) as service:
        run = await service.start_workflow(job, id="job")
        await run.result(30)
        with pytest.raises(InvalidRequest, match="already in use"):
            await run.rerun(id="job")
        with pytest.raises(InvalidRequest, match="there is no run"):
            await service.get_workflow("other").rerun()
        assert (await run.rerun(id="x" * 100)).id == "x" * 100


def test_a_synchronous_program_reruns(tmp_path):
    calls = []

    @sync.durable.step(max_retries=0)
    def work(name: str) -> str:
        calls.append(name)
        assert calls != ["a", "b"]
        return name

    @sync.durable.workflow(queue=durable.Queue("jobs", max_running=1))
    def job() -> str:
        return work("a") + work("b")

    with sync.CoordinationService({}, journal=tmp_path / "j.db", workflows=[job]) as service:
        run = service.start_workflow(job)
        with pytest.raises(AssertionError):
            run.result(30)
        assert run.rerun(dry_run=True).reused == ("work",)
        service.get_queue("jobs").override(max_running=2)
        assert service.rerun_workflows(job).changed == 1
        assert run.rerun().result(30) == "ab" and calls == ["a", "b", "b"]


async def test_a_rerun_enters_the_queue_that_a_fix_has_added_but_replaces_no_run(tmp_path):
    world = World("pay")
    pay = world.step("pay")

    def release(**options):
        @durable.workflow(**options)
        async def order() -> None:
            await pay()

        return CoordinationService({}, journal=tmp_path / "journal.db", workflows=[order])

    async with release() as service:
        await failed(service, "order")
    world.fix()
    async with release(queue=durable.Queue("slow", max_running=1), replace=True) as service:
        queue = service.get_queue("slow")
        await queue.pause()
        later = await service.start_workflow("order")
        again = await service.get_workflow("first").rerun()

        async def are_waiting():
            return world.since_fix or (await queue.describe()).waiting == 2

        await until(are_waiting)
        assert not world.since_fix
        await queue.resume()
        await asyncio.gather(later.result(30), again.result(30))


@pytest.mark.parametrize("is_transaction", [False, True])
async def test_a_branch_that_overtakes_another_is_not_mistaken_for_it(is_transaction):
    world, gates = World(("reserve", "b"), "ship"), {it: asyncio.Event() for it in "ab"}
    reserve, ship = world.step("reserve", undone=True), world.step("ship")

    @durable.step(read_only=True)
    async def turn(item: str) -> None:
        await gates[item].wait()

    @durable.step(read_only=True)
    async def let_go(item: str) -> None:
        gates[item].set()

    async def branch(item: str, other: str) -> None:
        await reserve(f"first {item}")
        await turn(item)
        try:
            await reserve(item)
            await (count("rows", ord(item)) if is_transaction else ship(item))
        finally:
            await let_go(other)

    @durable.workflow
    async def order() -> None:
        results = await asyncio.gather(branch("a", "b"), branch("b", "a"), return_exceptions=True)
        for error in filter(None, results):
            raise error

    async with with_counter(order) as service:
        gates["a"].set()
        run = await failed(service, order)
        world.fix()
        gates["a"].clear()
        # One branch waits inside a step for a change in the other, which must not be held back.
        await (await run.rerun(allow=["count_in", "ship"])).result(10)
        if is_transaction:
            assert await STORES["rows"].get("count") == ord("a") + ord("b")
        else:
            first, of_b, of_a = world.keys["ship"]
            assert first == of_a != of_b


async def test_restored_arguments_do_not_repeat_a_call_that_replaced_a_rejected_one():
    amounts, keys = [10], set()

    @durable.step
    async def pay(amount: int) -> None:
        if len(amounts) == 1:
            raise Permanent("broken")
        keys.add(durable.idempotency_key())

    @durable.workflow
    async def order() -> None:
        await pay(amounts[-1])
        raise ValueError("broken")

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        for amount in (20, 10):
            amounts.append(amount)
            run = await run.rerun()
            with pytest.raises(ValueError if amount == 20 else durable.StepFailed):
                await run.result(30)
    assert len(keys) == 1


@pytest.mark.parametrize("is_in_child", [False, True])
async def test_no_workflow_sees_a_stop_and_one_answer_serves_all_runs(is_in_child):
    world = World("ship")
    pay, invoice, ship = (world.step(it) for it in ("pay", "invoice", "ship"))

    async def work() -> None:
        await pay("old" if world.broken else "new")
        await ship()

    child = durable.workflow(work)

    @durable.workflow
    async def order() -> None:
        try:
            await (child() if is_in_child else work())
        except durable.StepFailed:
            await invoice()

    async with memory_service(workflows=[order, child]) as service:
        runs = [await failed(service, order, id=id) for id in "ab"]
        world.fix()
        runs = [await it.rerun() for it in runs]
        for run in runs:
            with pytest.raises(durable.StepFailed, match=f"rerun {run.id} --keep pay") as stop:
                await run.result(30)
        assert not world.since_fix and stop.value.code == "workflow.step_failed"
        assert (await service.rerun_workflows(order, keep=["pay"])).changed == 2
        for run in runs:
            await (await run.rerun()).result(30)
        with pytest.raises(InvalidRequest, match="already been run again"):
            await run.rerun(allow=["pay"])
        with pytest.raises(InvalidRequest, match="cannot be in allow"):
            await run.rerun(keep=["pay"], allow=["pay"])
        with pytest.raises(TypeError, match="lists of names"):
            await run.rerun(keep="pay")
    assert world.since_fix == ["ship", "ship"]


@pytest.mark.parametrize("read_only", [False, True])
async def test_an_added_optional_parameter_changes_no_call(read_only):
    world, paid = World("ship"), []
    check, ship = world.step("check", read_only=True), world.step("ship")
    step = durable.step(name="pay", read_only=read_only)
    steps = [step(lambda item: paid.append(item))]

    @durable.workflow
    async def order() -> None:
        if not world.broken:
            await check()
        for item in range(40):
            await steps[0](item)
        await ship()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        steps[0] = step(lambda item, tip=0: paid.append(item))
        await (await run.rerun()).result(30)
    assert paid == list(range(40))


@pytest.mark.parametrize("how", ["thread", "task", "cancellation", "unrecorded"])
async def test_cleanup_is_named_and_need_not_be_reached(how, monkeypatch):
    world = World("ship")
    ship, mark = world.step("ship"), world.step("mark")
    if how == "unrecorded":
        record = run_driver.record_of_failed_run

        def as_earlier_releases(*arguments):
            return {key: it for key, it in record(*arguments).items() if key != "unanimity.ending"}

        monkeypatch.setattr(run_driver, "record_of_failed_run", as_earlier_releases)

    def in_thread() -> None:
        try:
            ship()
        except ValueError:
            mark()
            raise

    async def in_task() -> None:
        try:
            await (durable.receive("go") if how == "cancellation" and world.broken else ship())
        except BaseException:
            await (asyncio.gather(mark(1), mark(2)) if how == "task" else mark())
            raise

    order = durable.workflow(in_thread if how == "thread" else in_task)
    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        if how == "cancellation":
            await shows(run, "'go'")
            await run.cancel()
        await shows(run, "failed")
        world.fix()
        assert (await run.rerun(dry_run=True)).cleanup == ("mark",)
        await (await run.rerun(allow=["mark"])).result(30)
    assert world.since_fix == ["ship"]


async def test_a_call_that_a_child_has_reached_again_has_not_moved():
    world = World("notify")
    notify = world.step("notify")

    @durable.workflow
    async def child() -> None:
        await notify()

    @durable.workflow
    async def order() -> None:
        await child()
        await notify()

    async with memory_service(workflows=[order, child]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["notify"] * 2 and len(set(world.keys["notify"])) == 2


@pytest.mark.parametrize("value", [durable.now, durable.uuid4, durable.run_id])
async def test_a_finally_block_does_not_repeat_its_call_with_another_time_or_id(value):
    world = World("ship")
    ship, bill = world.step("ship"), world.step("bill")

    @durable.workflow
    async def order() -> None:
        try:
            await ship()
        finally:
            await bill("ann", value())

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order, id="order-7")
        world.fix()
        run = await run.rerun(allow=["bill"])
        with pytest.raises(durable.StepFailed, match=re.escape("keep=['bill']")):
            await run.result(30)
        await (await run.rerun(keep=["bill"])).result(30)
    assert world.since_fix == ["ship"]


async def test_one_answer_resolves_the_stop_for_a_removed_step():
    world = World("fax")
    steps = [world.step(name) for name in ("fax", "ship", "close")]

    @durable.workflow
    async def order() -> None:
        for step in steps if world.broken else steps[1:]:
            await step()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await answered(run, allow=["fax"])).result(30)
    assert world.since_fix == ["ship", "close"]


async def test_a_short_timeout_does_not_stop_a_rerun_that_has_reached_every_effect():
    world = World("ship")
    ship, ping = world.step("ship"), world.step("ping")

    @durable.workflow
    async def order() -> None:
        await ship()
        for number in range(5):
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(ping(number), 1e-5)

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        await (await run.rerun()).result(30)


def test_an_error_that_is_handled_around_the_service_makes_no_call_a_cleanup():
    world = World("ship")
    ship, mark = world.step("ship"), world.step("mark")

    @durable.workflow
    async def order() -> None:
        try:
            await ship()
        except ValueError:
            await mark("failed")
            raise
        await mark("done")

    async def main() -> None:
        async with memory_service(workflows=[order]) as service:
            run = await failed(service, order)
            world.fix()
            await (await run.rerun(allow=["mark"])).result(30)

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        asyncio.run(main())
    assert world.since_fix == ["ship", "mark"]


@pytest.mark.parametrize("answer", ["allow", "keep"])
@pytest.mark.parametrize("how", ["loop", "thread", "map", "child"])
async def test_no_item_gets_the_key_of_a_skipped_first_item(how, answer):
    world = World("pay")
    pay = world.step("pay")

    @durable.workflow
    async def payment(item: str) -> None:
        await pay(item)

    def in_thread() -> None:
        for item in "ab" if world.broken else "b":
            pay(item)

    async def in_task() -> None:
        items = "ab" if world.broken else "b"
        if how == "map":
            await durable.map(pay, list(items), window=1)
        else:
            [await (payment if how == "child" else pay)(it) for it in items]

    batch = durable.workflow(in_thread if how == "thread" else in_task)
    async with memory_service(workflows=[batch, payment]) as service:
        run = await failed(service, batch)
        world.fix()
        await (await answered(run, **{answer: ["payment" if how == "child" else "pay"]})).result(30)
    first, second = world.keys["pay"]
    assert (first == second) == (answer == "keep")


@pytest.mark.parametrize("is_retry", [False, True])
async def test_a_step_that_waits_for_a_held_call_stops_the_rerun(is_retry):
    world = World("load", "ship")
    load, pay, ship = map(world.step, ("load", "pay", "ship"))

    @durable.step(read_only=True)
    async def until_loaded() -> None:
        world.calls.append("wait")
        await until(lambda: "load" in world.since_fix)

    async def paying() -> None:
        if not world.broken:
            await until_loaded()
        await pay()

    @durable.workflow
    async def order() -> None:
        others = [load()] if is_retry or not world.broken else []
        for error in await asyncio.gather(paying(), *others, return_exceptions=True):
            if isinstance(error, Exception):
                raise error
        await ship()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.fix()
        run, allow = await run.rerun(), ["load", "pay"] if is_retry else ["load"]
        await until(lambda: world.since_fix)
        # `skip_time` would wait for the step.
        Internals(service).workflows.runs.skip_time(4_000_000_000)
        with pytest.raises(durable.StepFailed, match=re.escape(f"allow={allow}")):
            await run.result(30)
        await (await run.rerun(allow=allow)).result(30)
    assert [it for it in world.since_fix if it != "wait"] == ["load", "ship"]


async def test_the_closures_of_one_task_are_matched_by_position_after_an_added_sleep():
    world = World("ship")
    ship = world.step("ship")

    @durable.workflow
    async def batch() -> None:
        for invoice in ({"number": it} for it in "abc"):
            await durable.call("pay", lambda it=invoice: world.calls.append(it["number"]))
            if not world.broken:
                await durable.sleep(0.01)
        await ship()

    async with memory_service(workflows=[batch]) as service:
        run = await failed(service, batch)
        world.fix()
        await (await answered(run, keep=["pay"])).result(30)
    assert world.calls == [*"abc", "ship", "fix", "ship"]


@pytest.mark.parametrize("sleep", ["added", "removed", "unchanged"])
async def test_tasks_that_share_a_list_never_get_each_others_results(sleep):
    world = World("ship")
    ship = world.step("ship")

    async def work(invoices, results, sleeps):
        for invoice in invoices:
            results[invoice["number"]] = await durable.call("pay", lambda it=invoice: it["number"])
            if sleeps:
                await durable.sleep(0.05)

    @durable.workflow
    async def batch() -> dict[str, str]:
        invoices = ({"number": it} for it in "abcdef")
        results = {}
        sleeps = sleep != ("added" if world.broken else "removed")
        await asyncio.gather(work(invoices, results, sleeps), work(invoices, results, False))
        await ship()
        return results

    async with memory_service(workflows=[batch]) as service:
        run = await failed(service, batch)
        world.fix()
        rerun = await run.rerun(keep=["pay"])
        (outcome,) = await asyncio.gather(rerun.result(30), return_exceptions=True)
    has_stopped = sleep != "unchanged" and "the rerun has stopped" in str(outcome)
    assert has_stopped or outcome == {it: it for it in "abcdef"}


@pytest.mark.parametrize("items", ["assigned", "shared"])
@pytest.mark.parametrize("adds_sleep", [False, True])
async def test_tasks_with_one_item_each_pay_once_or_stop_if_their_order_changes(items, adds_sleep):
    broken = {"a"}
    paid = []

    def pay(invoice):
        if invoice["number"] in broken:
            raise Permanent("broken")
        paid.append(invoice["number"])

    async def work(invoices, sleeps):
        if sleeps:
            await durable.sleep(0.05)
        invoice = invoices.pop(0)
        await durable.call("pay", lambda: pay(invoice))

    @durable.workflow
    async def batch() -> None:
        invoices = [{"number": it} for it in "ab"]
        lists = [invoices if items == "shared" else [it] for it in invoices]
        tasks = [work(lists[0], adds_sleep and not broken), work(lists[1], False)]
        for error in filter(None, await asyncio.gather(*tasks, return_exceptions=True)):
            raise error

    async with memory_service(workflows=[batch]) as service:
        run = await failed(service, batch)
        broken.clear()
        run = await run.rerun(keep=["pay"])
        if adds_sleep:
            # Both cases make the same calls, so only the operator knows who has which item.
            with pytest.raises(durable.StepFailed, match=r"has stopped.*keep=\['pay'\]"):
                await run.result(30)
            assert paid == ["b"]
            if items == "shared":
                return
            run = await run.rerun(keep=["pay"])
        await run.result(30)
    assert paid == ["b", "a"]


async def test_a_cleanup_is_asked_about_only_once():
    world = World("ship", "close")
    charge, ship, close, report = map(world.step, ("charge", "ship", "close", "report"))

    @durable.workflow
    async def order() -> None:
        await charge()
        try:
            await ship()
        except ValueError:
            await report()
            raise
        await close()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        world.broken = {"close"}
        run = await run.rerun(allow=["report"])
        await shows(run, "failed")
        world.fix()
        await (await run.rerun()).result(30)
    assert world.since_fix == ["close"]


async def test_a_child_is_not_repeated_if_only_an_earlier_generation_had_an_effect():
    world = World("ship")
    pay = world.step("pay")
    ship = world.step("ship")

    @durable.workflow
    async def settle(amount: int) -> None:
        if amount:
            await pay(amount)
            await durable.continue_as_new(settle, 0)

    @durable.workflow
    async def order() -> None:
        await settle(5 if world.broken else 6)
        await ship()

    async with memory_service(workflows=[order, settle]) as service:
        run = await failed(service, order)
        world.fix()
        with pytest.raises(durable.StepFailed, match="settle"):
            await (await run.rerun()).result(30)
    assert world.since_fix == []


async def test_choosing_a_skipped_step_repeats_no_step_that_ran_without_it():
    world = World("fax", "close")
    steps = [world.step(name) for name in ("fax", "ship", "bill", "close")]

    @durable.workflow
    async def order() -> None:
        for step in steps:
            await step()

    async with memory_service(workflows=[order]) as service:
        run = await failed(service, order)
        fax = steps.pop(0)
        run = await run.rerun(allow=["fax"])
        with pytest.raises(ValueError, match="close"):
            await run.result(30)
        world.fix()
        steps.insert(0, fax)
        await (await run.rerun(from_step="fax")).result(30)
    assert world.since_fix == ["fax", "close"]
