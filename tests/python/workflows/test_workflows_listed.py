"""Finding runs, the ids of runs and steps, and what a history stores."""

from __future__ import annotations

import asyncio
import json
import random
from pathlib import Path
from typing import Any

import pytest

from suite import seed
from unanimity import CoordinationService, InvalidRequest, InvalidUse, durable, sync
from unanimity._workflows.client import run_listing
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.testing import memory_service
from waiting import until
from workflow_journals import NewService, next_due, on_journal  # noqa: F401

done: list[Any] = []


@pytest.fixture(autouse=True)
def _nothing_done() -> None:
    done.clear()


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 120))


@durable.step
async def echo(value: Any) -> Any:
    done.append(durable.run_id())
    return value


@durable.step(pivot=True)
async def pay() -> None:
    pass


@durable.step(max_retries=0)
async def deliver() -> str:
    if "repaired" not in done:
        raise RuntimeError("no van")
    return "delivered"


async def meet(fate: str) -> Any:
    if fate == "failed":
        raise ValueError("no address")
    if fate == "parked":
        await pay()
        return await deliver()
    return await durable.receive("go") if fate == "waiting" else None


@durable.workflow
async def ingest(fate: str) -> Any:
    return await meet(fate)


@durable.workflow
async def export(fate: str) -> Any:
    return await meet(fate)


# ---- listing -------------------------------------------------------------------------------------


def test_every_filter_lists_what_a_plain_list_would(
    on_journal: NewService,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(run_listing, "_PAGE", 4)
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 3600)
    chance = random.Random(seed())
    states, values = ["completed", "failed", "waiting", "parked"], ["a", "a%", "", "ü'\"\\"]

    def some_labels() -> dict[str, str]:
        return {name: chance.choice(values) for name in ("user", "a.b") if chance.random() < 0.6}

    model = [
        (f"run-{n:02}", chance.choice([ingest, export]), chance.choice(states), some_labels())
        for n in range(30)
    ]

    async def check(service: CoordinationService) -> None:
        for _ in range(30):
            workflow = chance.choice([None, ingest, "export"])
            wanted, labels = chance.sample(states, chance.randrange(3)), some_labels()
            found = service.list_workflows(workflow, state=wanted or None, labels=labels)
            assert [(it.id, it.state, it.labels) async for it in found] == [
                (id, state, has)
                for id, its, state, has in reversed(model)
                if workflow in (None, its, its.name)
                and state in (wanted or states)
                and labels.items() <= has.items()
            ]

    async def main() -> None:
        async with on_journal(workflows=[ingest, export]) as service:
            for id, workflow, state, labels in model:
                await service.start_workflow(workflow.options(labels=labels), state, id=id)
                assert (await anext(service.list_workflows())).id == id
            await next_due(service)
            await check(service)
        async with on_journal() as reader:
            await check(reader)

    run(main())


def test_children_and_runs_of_transactions_have_labels_and_a_blocking_service_lists_them() -> None:
    @durable.workflow
    async def parent() -> None:
        await ingest.options(labels={"by": "parent"})("completed")

    with sync.CoordinationService({}, journal="memory:", workflows=[parent, ingest]) as service:
        with service.transaction() as tx:
            tx.start_workflow(parent.options(labels={"by": "transaction"}), id="p")
        service.get_workflow("p").result(60)
        assert [(it.id, it.parent, it.labels["by"]) for it in service.list_workflows()] == [
            ("p//0", "p", "parent"),
            ("p", None, "transaction"),
        ]
    assert ingest.labels == {}


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ({"page": 7}, "convert it with str"),
        ({"text": "x" * 401}, "at most 400 characters"),
        ({"text": "a\0"}, "must not contain NUL"),
        ({str(n): "" for n in range(17)}, "at most 16 labels"),
        (["user"], "must be a dict"),
    ],
)
def test_invalid_labels_are_rejected(labels: Any, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        ingest.options(labels=labels)


def test_an_unknown_state_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="state must be one of queued, running"):
        memory_service().list_workflows(state="stuck")


# ---- ids -----------------------------------------------------------------------------------------


@durable.transaction()
async def noop(tx: Any) -> str:
    return "committed"


@durable.workflow
async def nested(depth: int) -> list[Any]:
    return [await echo(depth), await noop(), *(await nested(depth - 1) if depth else ())]


@pytest.mark.parametrize("id", ["https://example.org/a?b=//1", "//", "a//0", "ü" * 100, "a/"])
def test_any_short_string_is_a_run_id(id: str) -> None:
    async def main() -> None:
        async with memory_service(workflows=[nested]) as service:
            started = await service.start_workflow(nested, 9, id=id)
            assert (await started.result())[::2] == [*range(9, -1, -1)]
            assert done[0] == id and len(set(done)) == 10

    run(main())


@pytest.mark.parametrize("taken", ["a//1", "a//2"])
def test_a_call_never_takes_the_result_of_a_run_that_has_its_id(taken: str) -> None:
    async def main() -> None:
        async with memory_service(workflows=[nested]) as service:
            await (await service.start_workflow(nested, 0, id=taken)).result()
            with pytest.raises(InvalidUse, match=f"needs the id '{taken}'"):
                await (await service.start_workflow(nested, 1, id="a")).result()

    run(main())


@pytest.mark.parametrize("action", ["retry", "redrive", "redrive_all", "commit", "abort"])
def test_an_operator_handles_a_parked_step_by_its_id(action: str, tmp_path: Path) -> None:
    async def main() -> None:
        async with CoordinationService(
            {}, journal=tmp_path / "j.db", workflows=[ingest]
        ) as service:
            started = await service.start_workflow(ingest, "parked", id="a")
            await until(service.dead_letters)
            (letter,) = await service.dead_letters()
            step = letter.coordination_id
            assert (step, letter.operation_type) == ("a//1", "deliver")
            assert (await service.describe(step)).steps[0].state == "parked"
            assert "no van" in (await service.wait_for(step)).error_message
            done.append("repaired")
            if action == "abort":
                assert not (await service.resolve(step, "abort", "lost")).success
                await next_due(service)
                assert "resolved by an operator: lost" in (await started.describe()).message
                return
            if action == "commit":
                assert (await service.resolve(step, "commit", "by hand")).success
            elif action == "redrive":
                assert await service.redrive(letter.operation_id)
            else:
                assert await (started.retry() if action == "retry" else service.redrive_all())
            assert await started.result() == (None if action == "commit" else "delivered")
            assert (await service.get_coordination_status(step)).success
            assert await service.dead_letters() == []

    run(main())


# ---- values --------------------------------------------------------------------------------------


@pytest.mark.sampled(every=3)
def test_values_at_the_limit_of_nesting_survive_a_restart(on_journal: NewService) -> None:  # noqa: F811
    deep = json.loads("[" * 390 + "]" * 390)

    @durable.workflow
    async def passes() -> Any:
        first = await echo(deep)
        return first == deep and await echo(await durable.receive("value"))

    async def main() -> None:
        async with on_journal(workflows=[passes]) as service:
            await service.start_workflow(passes, id="a")
            await next_due(service)
        async with on_journal(workflows=[passes]) as service:
            await service.send("a", "value", deep)
            assert await service.get_workflow("a").result() == deep
            assert len((await service.get_workflow("a").describe()).steps) == 2

    run(main())


def test_an_agent_that_passes_its_growing_history_uses_linear_space(tmp_path: Path) -> None:
    chance, turns = random.Random(seed()), 30

    @durable.step
    async def answer(messages: list[dict[str, str]], document: str) -> dict[str, str]:
        done.append({"role": "assistant", "content": chance.randbytes(500).hex()})
        assert messages == done[:-1] and len(document) == 100_000
        return done[-1]

    @durable.workflow
    async def agent(document: str) -> list[dict[str, str]]:
        messages: list[dict[str, str]] = []
        for turn in range(turns):
            messages.append(await answer(messages, document))
            if turn == turns // 2:
                await durable.receive("go")
        return messages

    async def main() -> int:
        options = {"journal": tmp_path / "j.db", "workflows": [agent]}
        async with CoordinationService({}, **options) as service:
            await service.start_workflow(agent, chance.randbytes(50_000).hex(), id="a")
            await next_due(service)
        async with CoordinationService({}, **options) as service:
            await service.send("a", "go")
            assert await service.get_workflow("a").result() == done
            return len(await service._workflows.call(service._workflows.runs.read, "a"))

    assert asyncio.run(asyncio.wait_for(main(), 120)) < 100_000 + turns * 2_500
