"""A closed service has released what it used, and nothing that others still need."""

import asyncio
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from types import SimpleNamespace

import anyio
import pytest

from ledger import Ledger, request
from programs.guarantee_work import resources
from servers.server_places import free_port, free_ports
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Participant,
    Permanent,
    RaftConsensusService,
    Saga,
    ZooKeeperLockManager,
    durable,
)
from unanimity._runtime.hooks import watch_threads
from unanimity.stores import MemoryStore
from waiting import PATIENCE, until


class Closable(Ledger):
    def __init__(self):
        super().__init__("a")
        self.commits_at_close = []

    async def close(self):
        self.commits_at_close.append(len(self.values))


def _saga(*types, **options):
    saga = Saga("order")
    for type in types:
        saga.step("shop", type, compensation=None, **options)
    return saga


async def test_a_draining_service_keeps_its_store_and_every_caller_of_close():
    store = Closable()
    store.gate = asyncio.Event()
    busy, idle = (CoordinationService({"a": store}, journal="memory:") for _ in range(2))
    await idle.start()
    writing = asyncio.ensure_future(busy.coordinate_transaction(request("t", "a")))
    await until(lambda: store.asked("prepare"))
    closes = [asyncio.ensure_future(busy.close(PATIENCE)) for _ in range(2)]
    await idle.close()
    returned = [it.done() for it in closes]
    store.gate.set()
    await asyncio.gather(writing, *closes)
    assert (returned, store.commits_at_close) == ([False, False], [1])


async def test_a_service_that_has_not_started_keeps_its_store():
    store = Closable()
    first, second = (CoordinationService({"a": store}, journal="memory:") for _ in range(2))
    await first.close()
    async with second:
        await second.coordinate_transaction(request("t", "a"))
    assert store.commits_at_close == [1]


@pytest.mark.parametrize("is_awaited", [True, False])
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    "kind", [CoordinationType.SAGA_ORCHESTRATION, CoordinationType.SAGA_CHOREOGRAPHY]
)
async def test_close_lets_a_saga_run_its_remaining_steps(kind, fails, is_awaited, make_service):
    shop, called, is_closing = Participant("shop"), [], asyncio.Event()

    @shop.operation("do")
    async def do(request):
        called.append(request.operation["name"])
        await is_closing.wait()
        if fails and called[-1] == "c":
            raise Permanent("sold out")

    service, undo = make_service({"shop": shop}), {"type": "do", "name": "undo"}
    steps = [{"store": "shop", "type": "do", "name": it, "compensation": undo} for it in "abc"]
    saga = CoordinationRequest("order", kind, ["shop"], steps)
    call = asyncio.ensure_future(service.coordinate_transaction(saga))
    await until(lambda: called)
    if not is_awaited:
        # The next service resumes it, and has no caller.
        await service.close(0)
        await asyncio.wait([call])
        service = make_service({"shop": shop})
        called.clear()
        await service.describe("order")
        await until(lambda: called)
    closed = asyncio.ensure_future(service.close(PATIENCE))
    await until(lambda: service._closed)
    is_closing.set()
    await closed
    assert called == ["a", "b", "c", *["undo", "undo"] * fails]
    assert not is_awaited or (await call).success is not fails


@pytest.mark.parametrize("kind", list(CoordinationType))
async def test_a_caller_whose_work_outlasts_the_drain_is_told_that_it_is_in_doubt(
    kind, make_service
):
    class Stuck(Ledger):
        async def hang(self, _):
            is_called.set()
            await asyncio.Event().wait()

        prepare_transaction = execute_operation = compensate_operation = apply_event = hang

    is_called, service = asyncio.Event(), make_service({"shop": Stuck("shop")})
    operation = {"store": "shop", "type": "put", "key": "k"}
    if kind is CoordinationType.EVENT_SOURCING:
        operation = {"store": "shop", "type": "placed", "stream": "orders"}
    elif kind.value.startswith("saga"):
        operation["compensation"] = None
    call = asyncio.ensure_future(
        service.coordinate_transaction(CoordinationRequest("order", kind, ["shop"], [operation]))
    )
    await until(lambda: is_called.is_set() or call.done())
    await service.close(0)
    result = await call
    assert (result.outcome.name, result.code) == ("UNKNOWN", "transaction.under_way")


async def test_the_file_has_the_records_of_a_closed_service_while_another_is_open(tmp_path):
    journal = tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal):
        async with CoordinationService({"a": Ledger("a")}, journal=journal) as service:
            await service.coordinate_transaction(request("t", "a"))
        with closing(sqlite3.connect(journal)) as file:
            states = file.execute("SELECT state FROM coordination_transactions").fetchall()
    assert states == [("committed",)]


def test_a_closed_service_keeps_no_descriptor_of_its_loop():
    async def use():
        async with CoordinationService({}, journal="memory:") as service:
            return service

    kept = [asyncio.run(use())]
    before = resources().count("anon_inode:[eventfd]")
    kept.append(asyncio.run(use()))
    assert resources().count("anon_inode:[eventfd]") <= before


async def test_a_shared_node_passes_on_the_runs_of_a_closed_service(tmp_path):
    calls = []

    @durable.step
    async def ship():
        calls.append("ship")
        await until(lambda: len(calls) > 1)

    @durable.workflow
    async def order():
        await ship()

    node = RaftConsensusService("a", [f"a=127.0.0.1:{free_port()}"], 1_500, 60, data_dir=tmp_path)
    old, new, other = (CoordinationService({}, node, workflows=[order]) for _ in range(3))
    async with node, CoordinationService({}, node, workflows=[]):
        await old.start_workflow(order, id="order")
        await until(lambda: calls)
        async with new, other:
            await old.close(0)
            await asyncio.gather(new.recover(), other.recover())
            await new.get_workflow("order").result(timeout=30)
    assert calls == ["ship", "ship"]
    assert [it for it in resources() if str(tmp_path) in it] == []


async def test_a_shared_node_passes_on_the_locks_and_projections_of_a_closed_service(tmp_path):
    peers = [f"{name}=127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)]
    a, b = (RaftConsensusService(it, peers, 1_500, 60, data_dir=tmp_path / it) for it in "ab")
    store, applied = Ledger("s"), []
    stores = {"s": store, "view": SimpleNamespace(apply_event=applied.append)}
    sold = {
        "coordination_type": CoordinationType.EVENT_SOURCING,
        "operations": [{"store": "view", "type": "sold", "stream": "lamp"}],
    }
    async with a, b, CoordinationService({}, a), CoordinationService(stores, a) as old:
        await old.coordinate_transaction(request("first", "view", **sold))
        store.commit_answer = ConnectionError("down")
        locking = [request(id, "s", consistency_level="strong") for id in ("open", "later")]
        writing = asyncio.ensure_future(old.coordinate_transaction(locking[0]))
        await until(lambda: applied and store.asked("commit"))
        await old.close(0)
        await asyncio.gather(writing, return_exceptions=True)
        store.commit_answer = None
        async with CoordinationService(stores, b) as new:
            assert (await new.coordinate_transaction(locking[1])).success
            await new.coordinate_transaction(request("second", "view", **sold))
            await until(lambda: applied[-1].global_position == 2)


async def test_a_lock_manager_that_stays_open_gives_up_the_locks(zookeeper, make_service):
    store = Ledger("shutdown")
    store.commit_answer = ConnectionError("down")
    managers = [ZooKeeperLockManager(zookeeper.hosts) for _ in range(2)]
    first, second = (make_service({"shutdown": store}, lock_manager=it) for it in managers)
    requests = [request(id, "shutdown", consistency_level="strong") for id in ("open", "later")]
    async with managers[0], managers[1]:
        writing = asyncio.ensure_future(first.coordinate_transaction(requests[0]))
        await until(lambda: store.asked("commit"))
        await first.close(0)
        await asyncio.gather(writing, return_exceptions=True)
        store.commit_answer = None
        async with second:
            assert (await second.coordinate_transaction(requests[1])).success


async def test_a_step_that_outlasts_the_drain_uses_the_service_and_costs_no_retry(make_service):
    shop, began, may_end = Participant("shop"), threading.Event(), threading.Event()
    stores = {"shop": shop, "a": Ledger("a"), "notes": MemoryStore()}

    @shop.operation("export")
    def export(_):
        began.set()
        may_end.wait(PATIENCE)
        first.blocking.coordinate_transaction(request("nested", "a", "notes")).raise_for_state()

    shop.operation("pay")(lambda _: None)
    first = make_service(stores)
    running = asyncio.ensure_future(_saga("export", "pay", max_retries=0).run(first))
    await until(began.is_set)
    await first.close(0)
    may_end.set()
    await asyncio.gather(running, return_exceptions=True)
    async with make_service(stores) as second:
        assert (await second.wait_for("order", PATIENCE)).success


async def _fails_beside(work):
    async def fail():
        raise OSError("another task has failed")

    await asyncio.gather(asyncio.to_thread(work), fail())


async def _gives_up(work, run=asyncio.to_thread):
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(run(work), 0.05)


async def _gives_up_on_anyio(work):
    await _gives_up(work, lambda it: anyio.to_thread.run_sync(it, abandon_on_cancel=True))


@pytest.mark.parametrize("wait", [_fails_beside, _gives_up, _gives_up_on_anyio])
async def test_nothing_follows_a_thread_that_its_step_has_stopped_waiting_for(make_service, wait):
    shop, log, may_end, has_left = Participant("shop"), [], threading.Event(), asyncio.Event()
    once = threading.Lock()

    def work():
        # The step starts another thread if the first is slow to begin.
        if once.acquire(blocking=False):
            log.append("begin")
            may_end.wait(PATIENCE)
            log.append("end")

    @shop.operation("book")
    async def book(_):
        try:
            while not log:
                await wait(work)
        finally:
            has_left.set()

    async with make_service({"shop": shop, "a": Ledger("a")}) as service:
        running = asyncio.ensure_future(_saga("book", max_retries=0).run(service))
        await has_left.wait()
        for id in "xyz":
            await service.coordinate_transaction(request(id, "a"))
        was_done = running.done()
        may_end.set()
        await running
    assert (was_done, log) == (False, ["begin", "end"])


async def test_a_step_that_succeeds_may_leave_a_thread_in_the_background(make_service):
    shop, may_end, threads = Participant("shop"), threading.Event(), []

    @shop.operation("listen")
    async def listen(_):
        threads.append(asyncio.get_running_loop().run_in_executor(pool, may_end.wait, PATIENCE))

    with ThreadPoolExecutor(1) as pool:
        async with make_service({"shop": shop}) as service:
            assert (await _saga("listen").run(service)).success
        may_end.set()
        assert await threads[0]


@pytest.mark.parametrize("is_key", [False, True])
async def test_a_cancelled_step_keeps_its_lock_until_its_thread_ends(make_service, is_key):
    shop, log, may_end = Participant("shop"), [], threading.Event()

    @asynccontextmanager
    async def locked():
        async with service.transaction() if is_key else service.lock("lamp") as block:
            if is_key:
                await block.lock("a", "lamp")
            yield

    def work():
        log.append("begin")
        may_end.wait(PATIENCE)
        log.append("end")

    @shop.operation("convert")
    async def convert(_):
        async with locked():
            await asyncio.to_thread(work)

    async def rival():
        async with locked():
            log.append("rival")

    async with make_service({"shop": shop, "a": Ledger("a")}) as service:
        tasks = [asyncio.ensure_future(_saga("convert").run(service))]
        await until(lambda: log)
        tasks.append(asyncio.ensure_future(rival()))
        await service.abort_coordination("order", "it is no longer needed")
        for id in "xyz":
            await service.coordinate_transaction(request(id, "a"))
        may_end.set()
        await asyncio.gather(*tasks)
    assert log == ["begin", "end", "rival"]


async def test_a_store_may_close_the_service_that_is_closing_it():
    class Application(Closable):
        async def close(self):
            await service.close()
            await super().close()

    async with CoordinationService({"a": Application()}, journal="memory:") as service:
        pass
    assert service.stores["a"].commits_at_close == [0]


async def test_a_long_wait_for_a_thread_is_logged(make_service, monkeypatch, caplog):
    monkeypatch.setattr("unanimity._runtime.attempt._SILENT_SECONDS", 0)
    shop, may_end = Participant("shop"), threading.Event()

    @shop.operation("book")
    async def book(_):
        await _fails_beside(lambda: may_end.wait(PATIENCE))

    async with make_service({"shop": shop}) as service:
        running = asyncio.ensure_future(_saga("book", max_retries=0).run(service))
        await until(lambda: "until its threads have" in caplog.text)
        may_end.set()
        await running


def test_an_unknown_version_of_anyio_only_causes_a_warning(monkeypatch, caplog):
    monkeypatch.setattr("asyncio.futures._chain_future", asyncio.futures._chain_future)
    monkeypatch.delattr("anyio._backends._asyncio.AsyncIOBackend")
    watch_threads(lambda *_: None)
    assert "this version of anyio" in caplog.text


EXITING = """
import asyncio, atexit, threading
from unanimity import Participant, Saga
from unanimity.sync import CoordinationService

shop, has_left, is_exiting = Participant("shop"), threading.Event(), threading.Event()

def work(loop, began):
    loop.call_soon_threadsafe(began.set)
    is_exiting.wait()
    print("thread")

@shop.operation("book")
async def book(_):
    from anyio.to_thread import run_sync

    loop, began = asyncio.get_running_loop(), asyncio.Event()
    waiting = loop.create_task(run_sync(work, loop, began, abandon_on_cancel=True))
    await began.wait()
    waiting.cancel()
    await asyncio.wait([waiting])
    has_left.set()

shop.operation("pay")(lambda _: print("next step"))
shop.operation("other")(lambda _: None)
atexit.register(lambda: service.close() or print("clients"))
service = CoordinationService({"shop": shop}, journal="memory:")

def run(id, *types):
    saga = Saga(id)
    for type in types:
        saga.step("shop", type, compensation=None)
    service.coordinate_transaction(saga.request())

threading.Thread(target=run, args=("order", "book", "pay"), daemon=True).start()
has_left.wait()
for id in "xyz":
    run(id, "other")
is_exiting.set()
"""


def test_the_exit_drains_a_step_that_imports_anyio_before_the_clients_are_closed():
    output = subprocess.check_output([sys.executable, "-c", EXITING], text=True, timeout=PATIENCE)
    assert output.splitlines() == ["thread", "next step", "clients"]
