"""A paused queue with reruns in every stage, for tests that carry or remove records."""

from __future__ import annotations

from collections import Counter

from unanimity import CoordinationService, durable
from waiting import PATIENCE, until
from workflow_journals import shows

ORIGINALS = ("done", "begun", "queued", "left")
calls: Counter[tuple[str, str]] = Counter()
broken: set[str] = set()


@durable.step(read_only=True)
async def think(name: str) -> str:
    calls["think", name] += 1
    return f"thought of {name}"


@durable.step(max_retries=0)
async def ship(name: str, stamp: str) -> None:
    if name in broken:
        raise ValueError("broken")
    calls["ship", name] += 1


@durable.workflow
async def pack(name: str, stamp: str) -> None:
    await think(f"packing {name}")
    await ship(name, stamp)


@durable.workflow(queue=durable.Queue("orders", max_running=1))
async def order(name: str) -> str:
    # A replay has these arguments only with the original's time and random values.
    stamp = f"{durable.now()} {durable.uuid4()}"
    thought = await think(name)
    await pack(name, stamp)
    if name == "begun":
        await durable.receive("go")
    return thought


WORKFLOWS = (order, pack)


def new_service(journal: str = "memory:") -> CoordinationService:
    return CoordinationService({}, journal=journal, workflows=WORKFLOWS)


async def until_recorded(service: CoordinationService, *open_ids: str) -> None:
    """Wait until the journal has the end of every other coordination."""

    async def is_recorded() -> bool:
        history = await service.history()
        return all(it.completed_at or it.coordination_id in open_ids for it in history)

    await until(is_recorded, "the end records")


async def fill(service: CoordinationService) -> None:
    """Fail four runs. One rerun finishes, one begins, and one waits in the paused queue."""
    calls.clear()
    broken.update(ORIGINALS)
    runs = {it: await service.start_workflow(order, it, id=it) for it in ORIGINALS}
    for name in ORIGINALS:
        await service.wait_for(name)
    broken.clear()
    await (await runs["done"].rerun(id="done again")).result(PATIENCE)
    await shows(await runs["begun"].rerun(id="begun again"), "'go'")
    queue = service.get_queue("orders")
    await queue.override(max_running=7, by="ann")
    await queue.pause("an incident", by="bob")
    await shows(await runs["queued"].rerun(id="queued again"), "queued")
    await until_recorded(service, "begun again", "queued again")


async def finish(service: CoordinationService, *, has_originals: bool = True) -> None:
    """Check the queue and the links, and let every rerun finish."""
    queue = service.get_queue("orders")
    found = await queue.describe()
    assert (found.is_paused, found.max_running) == (True, 7)
    assert [(it.by, it.reason) for it in found.changes] == [("ann", ""), ("bob", "an incident")]
    await service.send("begun again", "go", "")
    assert await service.get_workflow("begun again").result(PATIENCE) == "thought of begun"
    waiting = await service.get_workflow("queued again").describe()
    assert (waiting.state, waiting.rerun_of) == ("queued", "queued")
    await queue.resume()
    assert await service.get_workflow("queued again").result(PATIENCE) == "thought of queued"
    done = await service.rerun_workflows(order, state="failed")
    assert (done.changed, done.skipped, done.failed) == ((1, 3, 0) if has_originals else (0, 0, 0))
    for name in ORIGINALS if has_originals else ():
        run = service.get_workflow(name)
        again = await run.rerun()
        assert await again.result(PATIENCE) == f"thought of {name}"
        assert ((await run.describe()).rerun_as, (await again.describe()).rerun_of) == (
            again.id if name == "left" else f"{name} again",
            name,
        )
    assert set(calls.values()) == {1} and len(calls) == 11 + has_originals
