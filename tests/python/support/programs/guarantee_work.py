"""An application that does one kind of work, for the matrix of guarantees.

It executes the commands on its standard input. Its user code writes to a log that all processes
share: "begin" and "end" around the call under test, "next" for what follows it, and "undo".
Files in the working directory make that call wait or fail.
"""

from __future__ import annotations

import asyncio
import json
import re
import signal
import socket
import sqlite3
import sys
import threading
from collections import Counter
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace

from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    InProcessEventBus,
    JournalEventBus,
    Participant,
    Permanent,
    PostgresEventBus,
    PrepareResult,
    RaftConsensusService,
    durable,
)
from unanimity._workflows.worker.service_workflows import Workflows
from unanimity.stores import SqliteStore
from waiting import PATIENCE, eventually, until

TIMEOUT = 0.15
KINDS: dict[str, type[Work]] = {}


class Work:
    """The base class of the kinds. Work with the id "later" only logs that word."""

    type = CoordinationType.SAGA_ORCHESTRATION
    is_ordered = False
    """Whether later work on the same key must wait for it."""
    is_undone = True
    """Whether it is undone after a cancellation or a failure. If not, it is already decided."""
    outcome = "committed"
    """How it ends if nothing undoes it."""
    has_next = True
    """Whether a step follows the call under test."""

    styles = ("thread", "sync", "async")

    def __init_subclass__(cls, title):
        KINDS[title] = cls

    def __init__(self, name, style, has_timeout):
        self.name, self.style, self.has_timeout = name, style, has_timeout
        self.limits = {"timeout_seconds": TIMEOUT, "max_retries": 500} if has_timeout else {}
        self.shop = Participant("shop")
        self.stores, self.workflows, self.timeouts = {"shop": self.shop}, None, {}
        self.tasks = []
        self.shop.operation("call")(self.call(lambda it: it.transaction_id))
        self.shop.operation("next")(self.logs("next"))
        self.shop.operation("undo")(self.logs("undo"))
        for operation in (self.nothing, self.reject, self.slow, self.elsewhere):
            self.shop.operation(operation.__name__)(operation)
        self.define()

    def define(self):
        """Add the kind's stores and workflows."""

    async def subscribe(self):
        """Add the kind's event handlers."""

    # ---- user code ----

    def log(self, word):
        with Path("log").open("a") as file:
            file.write(f"{self.name} {word}\n")

    def logs(self, word, result=None):
        async def function(item=None):
            self.log(word)
            return result

        return function

    def call(self, id_of=str, result=None):
        """Return the function under test, in the chosen style."""

        def is_free():
            return not Path("hold").exists()

        def begin(item):
            self.log(word := "later" if id_of(item) == "later" else "begin")
            return word == "begin"

        def end():
            is_down = Path("outage").exists()
            self.log("end")
            if is_down:
                raise ConnectionRefusedError("the target is down")
            if Path("error").exists():
                raise Permanent("the target rejects it")

        def synchronous(item):
            if begin(item):
                eventually(is_free)
                end()
            return result

        async def in_thread(item):
            return await asyncio.to_thread(synchronous, item)

        async def on_loop(item):
            if begin(item):
                try:
                    await until(is_free)
                except asyncio.CancelledError:
                    Path("cancelled").touch()
                    raise
                finally:
                    # After a cancellation, this is a slow cleanup.
                    await until(is_free)
                    end()
            return result

        async def fail():
            await until(lambda: "begin" in Path("log").read_text())
            Path("gather").unlink()
            raise ConnectionRefusedError("the other target is down")

        async def gathering(item):
            if Path("gather").exists():
                await asyncio.gather(on_loop(item), fail())
            return await on_loop(item)

        return {"async": gathering, "sync": synchronous, "thread": in_thread}[self.style]

    async def nothing(self, request=None):
        pass

    async def reject(self, request):
        raise Permanent("the order is rejected")

    async def slow(self, request):
        if request.attempt <= 2:
            await asyncio.Event().wait()

    async def elsewhere(self, request):
        Path("bystander").touch()
        if self.name == "first":
            await asyncio.Event().wait()

    def operations(self):
        undo = {"type": "undo"}
        return [{"type": "call", "compensation": undo, **self.limits}, {"type": "next"}]

    def request(self, id, operations=None):
        kind = CoordinationType.SAGA_ORCHESTRATION if operations else self.type
        is_saga = kind.name.startswith("SAGA")
        usual = {"store": "shop", **({"compensation": None} if is_saga else {})}
        operations = [usual | it for it in operations or self.operations()]
        level = "strong" if kind is CoordinationType.TWO_PHASE_COMMIT else "eventual"
        return CoordinationRequest(id, kind, [operations[0]["store"]], operations, PATIENCE, level)

    def spawn(self, work):
        self.tasks.append(asyncio.ensure_future(work))

    # ---- commands ----

    async def start(self, id):
        self.spawn(self.service.coordinate_transaction(self.request(id)))

    async def cancel(self):
        await self.service.abort_coordination("work", "it is no longer needed")

    async def finish(self, id="work"):
        await self.service.recover()
        return (await self.service.wait_for(id, PATIENCE)).outcome.value

    async def start_bystander(self):
        """Start a saga that only another process can finish."""
        request = self.request("bystander", [{"type": "elsewhere"}])
        self.spawn(self.service.coordinate_transaction(request))
        await until(Path("bystander").exists)

    async def overtake(self):
        """Adopt what can be adopted, and finish a newer step that times out twice."""
        await self.service.recover()
        step = {"type": "slow", "timeout_seconds": TIMEOUT}
        request = self.request(f"witness-{self.name}-{len(self.tasks)}", [step])
        self.spawn(self.service.coordinate_transaction(request))
        (await self.tasks[-1]).raise_for_state()

    async def stuck(self):
        return " ".join(it.why for it in await self.service.stuck(after_seconds=0))

    async def close(self, seconds):
        await self.service.close(seconds)

    async def drain(self):
        self.spawn(self.close(PATIENCE))

        async def is_draining():
            return not await self.service.ready()

        await until(is_draining)


class Step(Work, title="workflow step"):
    def define(self):
        call, following = self.called(), durable.step(name="next")(self.logs("next"))

        @durable.workflow
        async def order(item):
            await call(item)
            await following()

        self.workflows = [order]

    def step(self, name, function, compensation):
        options = {"backoff": durable.Backoff(0.02, 2, 0.1), **self.limits}
        return durable.step(name=name, compensation=compensation, **options)(function)

    def called(self):
        return self.step("call", self.call(), self.logs("undo"))

    async def start(self, id):
        await self.service.start_workflow(self.workflows[0], id, id=id)

    async def cancel(self):
        await self.service.get_workflow("work").cancel("it is no longer needed")


class TransactionFunction(Step, title="transaction function"):
    def called(self):
        call = self.call()

        def synchronous(tx, item):
            tx.lock("shop", "lamp")
            call(item)

        async def on_loop(tx, item):
            await tx.lock("shop", "lamp")
            await call(item)

        return durable.transaction(synchronous if self.style == "sync" else on_loop)

    async def cancel(self):
        async def take_lock():
            async with self.service.transaction() as tx:
                await tx.lock("shop", "lamp")
                self.log("undo")

        await super().cancel()
        self.spawn(take_lock())


class Compensation(Step, title="workflow compensation"):
    outcome = "aborted"
    is_undone = False

    def called(self):
        async def nothing(item):
            pass

        steps = self.step("a", nothing, self.logs("next")), self.step("b", nothing, self.call())

        async def fail(item):
            for step in steps:
                await step(item)
            raise Permanent("the order is rejected")

        return fail


class SagaStep(Work, title="saga step"):
    pass


class SagaCompensation(Work, title="saga compensation"):
    outcome = "aborted"
    is_undone = False

    def operations(self):
        return [
            {"type": "nothing", "compensation": {"type": "next"}},
            {"type": "nothing", "compensation": {"type": "call"}, **self.limits},
            {"type": "reject"},
        ]


class ChoreographedStep(Work, title="choreographed step"):
    type = CoordinationType.SAGA_CHOREOGRAPHY


class EventualOperation(Work, title="eventual operation"):
    type = CoordinationType.EVENTUAL_CONSISTENCY
    is_ordered, is_undone = True, False

    def operations(self):
        return [{"type": "call", "key": "lamp", **self.limits}, {"type": "next", "key": "lamp"}]


class OutboxRequest(EventualOperation, title="outbox request"):
    def define(self):
        self.stores["rows"] = SqliteStore("rows.db", serves_outbox=True)

    async def start(self, id):
        with closing(sqlite3.connect("rows.db", PATIENCE)) as connection:
            with connection:
                await self.stores["rows"].outbox(connection, self.request(id))
            waiting = "SELECT position FROM unanimity_outbox WHERE id = ?"
            await until(lambda: not connection.execute(waiting, (id,)).fetchall())


class Projection(Work, title="projection"):
    has_next = False
    type = CoordinationType.EVENT_SOURCING
    is_ordered, is_undone = True, False

    def define(self):
        apply = self.call(lambda event: "work" if event.global_position == 1 else "later")
        self.stores["view"] = SimpleNamespace(apply_event=apply)
        self.timeouts = {"commit_phase_timeout_seconds": TIMEOUT}

    def operations(self):
        return [{"store": "view", "type": "sold", "stream": "lamp"}]


class EventHandler(Work, title="event handler"):
    is_ordered, is_undone = True, False

    async def subscribe(self):
        limits = {"timeout_seconds": TIMEOUT, "attempts": 50} if self.has_timeout else {}
        handler = self.call(lambda event: event["event_id"])
        await self.bus.subscribe("SOLD", handler, group="shop", **limits)
        await self.bus.subscribe("NEXT", self.logs("next"), group="shop")

    async def start(self, id):
        for kind, event_id in (("SOLD", id), ("NEXT", f"after-{id}")):
            await self.bus.publish_event({"type": kind, "event_id": event_id, "stream": "lamp"})

    async def finish(self, id="work"):
        if id != "work":
            return await super().finish(id)
        await until(lambda: "next" in Path("log").read_text())
        return self.outcome

    async def close(self, seconds):
        self.spawn(self.bus.close())
        await super().close(seconds)


class Commit(Work, title="commit of a Python store"):
    has_next = False
    type = CoordinationType.TWO_PHASE_COMMIT
    is_ordered, is_undone = True, False

    def define(self):
        async def vote(request):
            return PrepareResult("own", "COMMIT")

        self.stores["own"] = SimpleNamespace(
            prepare_transaction=vote,
            commit_transaction=self.call(result=CommitResult("own", "SUCCESS")),
            abort_transaction=self.logs("undo", AbortResult("own", "SUCCESS")),
        )
        self.timeouts = {"commit_phase_timeout_seconds": TIMEOUT}

    def operations(self):
        return [{"store": "own", "type": "put", "key": "lamp", "value": 1}]


class Prepare(Commit, title="prepare of a Python store"):
    has_next = True
    is_undone = True

    def define(self):
        super().define()
        store, vote = self.stores["own"], PrepareResult("own", "COMMIT")
        store.prepare_transaction = self.call(lambda it: it.transaction_id, vote)
        store.commit_transaction = self.logs("next", CommitResult("own", "SUCCESS"))
        self.timeouts = {"prepare_phase_timeout_seconds": 2}


class StartAndMessage(Work, title="start and message in a transaction"):
    """The call under test is the delivery of the message, after the run has been started."""

    type = CoordinationType.TWO_PHASE_COMMIT
    is_undone = False
    has_next = False
    styles = ("thread", "async")
    topic = "lost if the target rejects it"

    def define(self):
        call = self.call()
        send = Workflows.send_with_commit
        topic = self.topic

        @durable.workflow
        async def order():
            return await durable.receive(topic)

        async def send_after_call(workflows, operation):
            try:
                await call("work")
            except Permanent:
                await self.service.get_workflow("order").cancel("it ends before the message")
                await self.service.wait_for("order")
            return await send(workflows, operation)

        Workflows.send_with_commit = send_after_call
        self.workflows = [order]
        self.timeouts = {"commit_phase_timeout_seconds": TIMEOUT}

    async def start(self, id):
        async def commit():
            async with self.service.transaction(id, timeout_seconds=PATIENCE) as tx:
                tx.start_workflow(self.workflows[0], id="order")
                tx.send("order", self.topic, 90)

        self.spawn(commit())

    async def finish(self, id="work"):
        outcome = await super().finish(id)
        if id == "work":
            assert await self.service.get_workflow("order").result(PATIENCE) == 90
            assert "dropped" not in await self.stuck()
        return outcome

    async def stuck(self):
        if Path("error").exists():
            await self.service.wait_for("work", PATIENCE)
        return await super().stuck()


def resources():
    """List the threads and descriptors, except for the pools of asyncio and of the process."""
    pool = {str(it.native_id) for it in threading.enumerate() if it.name.startswith("asyncio")}
    found = []
    for path in Path("/proc/self/task").iterdir():
        with suppress(OSError):
            found += [] if path.name in pool else [(path / "comm").read_text()]
    for path in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            found.append(re.sub(r"\[\d+]", "", str(path.readlink())))
    return sorted(it for it in found if not it.startswith("unanimity-work"))


async def serve(work, journal, stack):
    """Open the service. `journal` is a path, the address of a database, or a list of nodes."""
    is_postgres = "://" in journal
    work.bus = PostgresEventBus(journal) if is_postgres else JournalEventBus("events.db")
    stack.push_async_callback(work.bus.close)
    options = {"journal": journal}
    if isinstance(journal, list):
        node = RaftConsensusService(work.name, journal, 1_500, 60, data_dir=work.name)
        options = {"consensus_service": await stack.enter_async_context(node)}
    if isinstance(work, ChoreographedStep | EventHandler):
        options["event_bus"] = work.bus
    config = {"timeouts": work.timeouts if work.has_timeout else {}}
    service = CoordinationService(work.stores, config=config, workflows=work.workflows, **options)
    work.service = await stack.enter_async_context(service)
    await work.subscribe()


async def main(kind, journal, *settings):
    work = KINDS[kind](*settings)
    commands, responses = await asyncio.open_connection(sock=socket.socket(fileno=0))

    async def terminate():
        await work.drain()
        Path("draining").touch()

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, lambda: work.spawn(terminate()))
    # The first use creates what the process shares, and its first lock file a pipe.
    async with InProcessEventBus():
        before = Counter([*resources(), "pipe:"])
    async with AsyncExitStack() as stack:
        await serve(work, journal, stack)
        async for line in commands:
            command, *arguments = json.loads(line)
            responses.write(json.dumps(await getattr(work, command)(*arguments)).encode() + b"\n")
        await work.service.close(0)
    await asyncio.gather(*work.tasks, return_exceptions=True)

    def leaked():
        # Closing a SQLite file that is in use could release the locks of Python's `sqlite3`.
        kept = (".db", "-bus", "-shm") if Path("shared").exists() else ()
        return [it for it in Counter(resources()) - before if not it.endswith(kept)]

    with suppress(AssertionError):
        await until(lambda: not leaked(), seconds=30)
    assert not leaked(), leaked()


if __name__ == "__main__":
    asyncio.run(main(*json.loads(sys.argv[1])))
