"""The scenarios of workflows and of `Memory`. Each docstring says what `n` counts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy

import unanimity.memory
import unanimity.sync.durable
from sweep.bench import Bench, done, entered, taken
from sweep.service import COUNT, LATEST, ONE, until
from unanimity import durable

_DIMENSIONS = 384


def _workflows(b: Bench) -> SimpleNamespace:
    """Declare the same workflows for either interface."""
    api: Any = unanimity.sync.durable if b.is_blocking else durable

    def declared(decorator: Any, **options: Any) -> Callable[[Any], Any]:
        return lambda it: decorator(name=it.__name__, **options)(b.callback(it))

    @declared(api.step)
    async def step(number: int) -> int:
        return number

    @declared(api.workflow)
    async def steps(count: int) -> None:
        for number in range(count):
            await done(step(number))

    @declared(api.workflow, queue=durable.Queue("work", max_running=10))
    async def queued(number: int) -> None:
        await done(step(number))

    @declared(api.workflow)
    async def parent(count: int) -> None:
        await done(api.map(steps, [1] * count, window=20))

    @declared(api.workflow)
    async def listener(count: int) -> None:
        for _ in range(count):
            await done(api.receive("number", int))

    @declared(api.workflow)
    async def speaker(count: int) -> None:
        for number in range(count):
            await done(api.publish("numbers", number))

    @declared(api.workflow)
    async def tidy() -> None:
        pass

    declarations = steps, queued, parent, listener, speaker, tidy
    return SimpleNamespace(**{it.name: it for it in declarations})


async def workflows(b: Bench) -> None:
    """Runs, or the steps, children or messages of one run. Plain: one commit for each."""
    flows, ids = _workflows(b), range(b.n)
    service = await b.start({}, workflows=list(vars(flows).values()))

    def start(flow: Any, argument: int, id: str | None = None) -> Any:
        return done(service.start_workflow(flow, argument, id=id))

    async def run(flow: Any, argument: int, id: str | None = None) -> None:
        await done((await start(flow, argument, id)).result())

    async def enqueue() -> None:
        for each in [await start(flows.queued, i) for i in ids]:
            await done(each.result())

    async def send() -> None:
        listening = await start(flows.listener, b.n)
        for i in ids:
            await done(listening.send("number", i))
        await done(listening.result())

    async def cancel() -> None:
        await done(service.cancel_workflows(flows.listener))
        await until(has_none, b)

    async def has_none() -> bool:
        return not await taken(
            service.list_workflows(flows.listener, state=("running", "waiting", "asleep")), 1
        )

    commits = partial(b.plain.put_each, b.n)
    await b.each("runs of one step", lambda i: run(flows.steps, 1), b.plain.put)
    await b.time("steps", partial(run, flows.steps, b.n, "long"), commits)
    await b.time("children", partial(run, flows.parent, b.n), commits)
    await b.time("a queue", enqueue, commits)
    await b.time("messages", send, commits)
    await b.time("publish", partial(run, flows.speaker, b.n, "speaker"), commits)
    speaker, long = service.get_workflow("speaker"), service.get_workflow("long")
    await b.time("follow", lambda: taken(speaker.follow("numbers", int)), b.plain.read)
    await b.read(
        "describe a run",
        ("",),
        service=lambda it: long.describe(),
        inspector=lambda it: it.describe("long"),
        command="show long",
        page="/run?id=long",
    )
    await b.time("plan a rerun", lambda: long.rerun(dry_run=True), b.plain.read)
    await b.each(
        "schedule",
        lambda i: service.schedule(flows.tidy, id=f"s{i}", every_seconds=86_400),
        b.plain.put,
    )
    await b.each("start a waiting run", lambda i: start(flows.listener, 1), b.plain.put)
    await b.read(
        "the latest 100 runs",
        LATEST,
        service=lambda it: taken(it.list_workflows(), 100),
        inspector=lambda it: it.runs(),
        command="list --runs",
        page="/workflows",
        work=1,
    )
    await b.read("queues", ONE, both=lambda it: it.queues(), command="list --queues", work=1)
    await b.read(
        "schedules",
        ("",),
        both=lambda it: it.schedules(),
        command="list --schedules",
        page="/workflows?show=schedules",
    )
    await b.read("overview", COUNT, both=lambda it: it.overview(), command="status", page="/")
    await b.read("stuck", ("",), both=lambda it: it.stuck(), command="stuck", page="/stuck")
    await b.command("export", ["export"], ("",))
    await b.time("cancel all", cancel, commits)
    rerun = partial(service.rerun_workflows, flows.listener, state="cancelled")
    await b.time("rerun all", rerun, commits)
    await b.command("cancel all", ["cancel-all", "--workflow", "listener"])
    await b.command("`gc`", ["gc", "--older-than", "0s"], COUNT)


def _embed(texts: list[str]) -> Any:
    return [numpy.random.default_rng(hash(it) % 2**32).random(_DIMENSIONS) for it in texts]


async def memory(b: Bench) -> None:
    """Facts in a `Memory` with history, a graph, and vectors in SQLite. Plain: rows, and numpy."""
    rows, vectors = b.store("rows", table=False), b.api.SqliteStore(b.folder / "vectors.db")
    service = await b.start({"rows": rows, "vectors": vectors})
    kind = unanimity.sync.Memory if b.is_blocking else unanimity.memory.Memory
    facts: Any = kind(rows, vectors, service=service, embed=_embed, history=True, graph=True)
    await b.stack.enter_async_context(entered(facts))
    texts = [f"Person {i} drinks tea number {i % 50}" for i in range(b.n)]
    matrix, some = numpy.array(_embed(texts)), range(10)

    async def ten(feature: str, call: Any, plain: Any = None, work: int = 1) -> None:
        async def calls() -> None:
            for i in some:
                await done(call(i))

        await b.time(
            f"{feature}, 10 calls", calls, plain and (lambda: [*map(plain, some)]), work=work
        )

    def two(i: int) -> None:
        b.plain.put(i)
        b.plain.put(-i, body=matrix[0].tobytes().hex())

    def put_all() -> None:
        b.plain.put(*range(b.n))
        b.plain.put(*range(-b.n, 0), body=numpy.array(_embed(texts))[0].tobytes().hex())

    def nearest(i: int) -> object:
        best = numpy.argsort(matrix @ _embed(["tea"])[0])[-10:]
        return b.plain.read(f"WHERE id IN {tuple(map(str, best))}")

    async def propose() -> None:
        async def correct(tx: Any) -> None:
            for i in range(b.n // 10):
                await done(facts.put(f"draft{i}", "Ann drinks milk", tx=tx))

        draft = service.draft("Correct facts")
        await done(draft.add(b.callback(correct)))
        await done(draft.propose("editors"))

    async def approve() -> None:
        [proposal] = await done(service.drafts("editors"))
        await done(proposal.approve(by="bob"))

    async def revert() -> None:
        [change] = await done(facts.changes(limit=1))
        await done(facts.revert(change.id))

    await b.time("`put_document`", lambda: facts.put_document("doc", texts, subject="ann"), put_all)
    await b.time(
        "`put_document`, unchanged",
        lambda: facts.put_document("doc", texts, subject="ann"),
        b.plain.read,
    )
    await ten("`remember`", lambda i: facts.remember(str(i), "Bob rows", entities=["Bob"]), two)
    await ten("`revise`", lambda i: facts.revise(str(i), "Bob sails"), two)
    await ten("`get`", lambda i: facts.get(str(i)), lambda i: b.plain.read(*ONE))
    await ten("`history`", lambda i: facts.history(str(i)), lambda i: b.plain.read(*ONE))
    await ten("`recall`", lambda i: facts.recall("tea"), nearest, b.n)
    await ten("`recall` by words", lambda i: facts.recall(words=f"number {i}"), work=b.n)
    await ten("`related`", lambda i: facts.related("Bob"), lambda i: b.plain.read("LIMIT 10"))
    await ten("`forget`", lambda i: facts.forget(str(i)), two)
    await b.time("`documents`", facts.documents, partial(b.plain.read, *COUNT))
    await b.time("`compare`", facts.compare, b.plain.read)
    await b.time("propose a draft of n / 10", propose, partial(b.plain.put, *range(b.n // 10)))
    await b.read("list drafts", ONE, service=lambda it: it.drafts(), page="/drafts")
    await b.time("approve the draft", approve, partial(b.plain.put, *range(b.n // 10)))
    await b.time("revert the draft", revert, partial(b.plain.put, *range(b.n // 10)))
    await b.time("`erase`", lambda: facts.erase("ann"), partial(b.plain.run, "DELETE FROM items"))
