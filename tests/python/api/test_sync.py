"""`unanimity.sync`: blocking versions of the async classes, for programs without asyncio."""

from __future__ import annotations

import asyncio
import gc
import inspect
import operator
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import anyio
import pytest

import unanimity.memory
from unanimity import (
    CoordinationType,
    InvalidUse,
    LockLost,
    TransactionAborted,
    stores,
    sync,
)
from unanimity.staged import StagedStore
from waiting import eventually

# Only the engine calls the async methods of these classes.
CALLED_BY_THE_ENGINE = {
    "CoordinationEventHandler",
    "LogAlerting",
    "Participant",
    "WebhookAlerting",
}
# Interfaces, which others implement.
INTERFACES = {name for name in unanimity.__all__ if name.startswith("I") and name[1].isupper()}
# Internal methods, which a blocking wrapper does not need.
NOT_FOR_USERS = {"for_service", "blocking", *dir(unanimity.IStorageStore)}
# Methods that a subclass of `StagedStore` implements for its base class.
NOT_FOR_USERS |= {"read_keys", *dir(StagedStore)} - {"get", "list_keys"}
# Users do not construct these.
NOT_MADE = (unanimity.Transaction, unanimity.Subscription)


def async_classes() -> Iterator[type]:
    """Yield the public classes that have async methods."""
    for module in (unanimity, stores, unanimity.memory):
        for name in module.__all__:
            kind = getattr(module, name)
            if (
                isinstance(kind, type)
                and name not in CALLED_BY_THE_ENGINE | INTERFACES
                and any(is_async(value) for _, value in inspect.getmembers(kind))
            ):
                yield kind


def is_async(value: object) -> bool:
    return inspect.iscoroutinefunction(value) or inspect.isasyncgenfunction(value)


@pytest.mark.parametrize("kind", list(async_classes()), ids=lambda kind: kind.__name__)
def test_each_async_class_has_one_that_blocks_with_the_same_methods(kind: type) -> None:
    derived = getattr(sync, kind.__name__)
    assert derived.__name__ in sync.__all__ and derived.__doc__
    public = {name for name in dir(kind) if not name.startswith("_")} - NOT_FOR_USERS
    assert public <= set(dir(derived)), f"missing: {sorted(public - set(dir(derived)))}"
    for name in public if kind in NOT_MADE else {*public, "__init__"}:
        there, here = getattr(kind, name), getattr(derived, name)
        assert not is_async(here), name
        if inspect.isfunction(there):
            assert shape(here) == shape(there), name
            assert here.__doc__, name


def test_the_same_import_gives_the_same_names_without_asyncio() -> None:
    assert set(unanimity.__all__) <= set(sync.__all__)
    names: dict[str, object] = {}
    exec("from unanimity.sync import *", names)
    for name in unanimity.__all__:
        own = names[name]
        # Either the same object, or its blocking version.
        assert own is getattr(unanimity, name) or name in map(
            operator.attrgetter("__name__"), async_classes()
        )
    assert set(sync.__all__) <= set(dir(sync))
    with pytest.raises(ImportError, match="Transactoin"):
        exec("from unanimity.sync import Transactoin")


def test_a_program_without_asyncio_remembers_facts(tmp_path: Path) -> None:
    pytest.importorskip("numpy")
    rows, vectors = sync.SqliteStore(tmp_path / "r.db"), sync.SqliteStore(tmp_path / "v.db")
    service = sync.CoordinationService({"rows": rows, "vectors": vectors}, journal="memory:")

    def embed(texts: list[str]) -> list[list[int]]:
        return [[text.count("tea"), text.count("sea"), 1] for text in texts]

    with service, sync.Memory(rows, vectors, service=service, embed=embed) as memory:
        memory.remember("tea", "Ann drinks tea", metadata={"cups": 1})
        with service.transaction() as tx:
            memory.put("sea", "Bob likes the sea", subject="bob", tx=tx)
            # Callbacks may block.
            memory.revise(
                "tea", metadata=lambda old: {"cups": old["cups"] + len(memory.recall())}, tx=tx
            )
        assert [fact.id for fact in memory.recall("the sea", limit=1)] == ["sea"]
        fact = memory.get("tea")
        assert fact is not None and fact.metadata == {"cups": 2}
        memory.forget("tea")
        assert memory.compare().is_same and memory.erase("bob").left == []
        assert memory.recall() == [] and memory.service.stores.keys() == {"rows", "vectors"}


def shape(method: Callable[..., Any]) -> list[tuple[Any, ...]]:
    parameters = inspect.signature(method).parameters.values()
    return [(one.name, one.kind, one.default) for one in parameters]


class Seen:
    """An event store with async methods."""

    def __init__(self) -> None:
        self.events: list[str] = []

    async def apply_event(self, event: unanimity.Event) -> None:
        self.events.append(event.event_type)

    async def last(self) -> str:
        return self.events[-1]


@pytest.fixture
def service(tmp_path: Path) -> Iterator[sync.CoordinationService]:
    """Rows, files and a cache, with nothing opened yet."""
    rows = sync.SqliteStore(tmp_path / "rows.db")
    files = sync.FileStore(tmp_path / "files")
    kept = {"rows": rows, "files": files, "cache": sync.MemoryStore("cache"), "seen": Seen()}
    with sync.CoordinationService(kept, journal=tmp_path / "journal.db") as service:
        yield service


def put(service: sync.CoordinationService, key: str, **more: Any) -> None:
    with service.transaction(**more) as tx:
        tx.add("files", "put", key=key, value="x")
        tx.add("cache", "put", key=key, value=1)


def test_a_program_without_asyncio_changes_two_stores_and_looks_at_them(
    service: sync.CoordinationService,
) -> None:
    with service.transaction(coordination_id="first") as tx:
        tx.add("rows", "execute", statement="CREATE TABLE t (n INT)")
        tx.add("files", "put", key="a", value="b")
    assert tx.result is not None and tx.result.success
    with pytest.raises(TransactionAborted, match="no such table"), service.transaction() as tx:
        tx.add("rows", "execute", statement="INSERT INTO missing VALUES (1)")
        tx.add("files", "put", key="a", value="c")
    with pytest.raises(ZeroDivisionError), service.transaction() as tx:
        tx.add("files", "put", key="a", value="c")
        raise ZeroDivisionError
    assert service.stores["files"].get_text("a") == "b"
    assert service.stores["rows"].fetch("SELECT count(*) AS n FROM t") == [{"n": 0}]
    assert service.wait_for("first", timeout=30).success
    record = service.describe("first")
    assert record is not None and record.coordination_id == "first"
    assert {record.coordination_id for record in service.history(limit=10)} >= {"first"}
    eventually(lambda: len(service.locks()) == 0 and service.list_active_coordinations() == [])


def test_threads_share_a_service(service: sync.CoordinationService) -> None:
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda number: put(service, str(number)), range(40)))
    assert all(service.stores["cache"].get(str(number)) == 1 for number in range(40))


def test_sagas_events_and_streams_are_there_too(
    service: sync.CoordinationService, tmp_path: Path
) -> None:
    saga = sync.Saga("trip")
    saga.step("cache", "put", {"key": "seat", "value": "12A"}, compensation=None)
    assert saga.run(service).success and service.stores["cache"].get("seat") == "12A"

    with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
        tx.add("seen", "opened", stream="s", expected_version=0, data={})
    # An iterator that is dropped stops reading.
    assert next(service.subscribe_events()).event_type == "opened"
    assert service.stores["seen"].last() == "opened"

    told: list[Any] = []
    heard = threading.Event()

    def handle(event: dict[str, Any]) -> None:
        # A handler may block, and use the service.
        told.append(service.stores["cache"].get("seat"))
        heard.set()

    with sync.InProcessEventBus() as bus, bus.subscribe("seen", handle):
        bus.publish_event({"type": "seen"})
        assert heard.wait(30) and told == ["12A"]


def test_locks_are_held_for_a_with_block() -> None:
    with sync.LocalLockManager() as manager:
        with manager.lock("r", "exclusive", "me") as held:
            assert held.requester_id == "me"
            (info,) = manager.check_lock_status("r")
            assert info.lock_id == held.lock_id
        assert not manager.acquire_lock("r", "shared", "you", 1).error_message
        lost: list[str] = []
        heard = threading.Event()

        def tell(lock_id: str, requester_id: str, reason: str) -> None:
            lost.append(manager.list_locks()[0].requester_id if manager.list_locks() else "none")
            heard.set()

        manager.on_lost(tell)
        short = manager.lock("short", "exclusive", "me", lease_seconds=0.01)
        with pytest.raises(LockLost), short:
            assert heard.wait(30)
        assert heard.wait(30) and lost == ["you"]


def test_in_an_event_loop_the_async_twin_is_named(service: sync.CoordinationService) -> None:
    async def endpoint() -> None:
        with pytest.raises(InvalidUse, match=r"await.*unanimity\.CoordinationService"):
            service.describe("x")
        with pytest.raises(InvalidUse, match=r"await.*unanimity\.stores\.MemoryStore"):
            service.stores["cache"].get("x")
        # Blocking is allowed in a thread.
        assert await asyncio.to_thread(service.describe, "x") is None

    asyncio.run(endpoint())


def test_system_exit_in_a_store_only_aborts_its_transaction(tmp_path: Path) -> None:
    class Leaves:
        async def prepare_transaction(self, request: Any) -> Any:
            raise SystemExit("enough")

        async def commit_transaction(self, transaction_id: str) -> Any: ...

        async def abort_transaction(self, transaction_id: str) -> Any:
            return unanimity.AbortResult("leaves", "SUCCESS")

    kept = {"leaves": Leaves(), "cache": sync.MemoryStore("cache")}
    with sync.CoordinationService(kept, journal="memory:") as service:
        with pytest.raises(TransactionAborted), service.transaction() as tx:
            tx.add("leaves", "go")
            tx.add("cache", "put", key="a", value=1)
        assert service.stores["cache"].get("a") is None


class Interrupted(BaseException):
    """Like Celery's soft time limit, gunicorn's abort, or Ctrl-C."""


def test_an_interrupted_wait_leaves_nothing_behind() -> None:
    """A signal interrupts the wait for a lock, and the request is withdrawn."""

    def interrupt(*_: object) -> None:
        raise Interrupted

    def when_it_waits(thread: int | None) -> None:
        while len(manager.check_lock_status("r")) < 2:
            pass
        assert thread is not None
        signal.pthread_kill(thread, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with sync.LocalLockManager() as manager, manager.lock("r", "exclusive", "first"):
            watcher = threading.Thread(target=when_it_waits, args=(threading.get_ident(),))
            watcher.start()
            with pytest.raises(Interrupted), manager.lock("r", "exclusive", "second"):
                raise AssertionError("it was granted")
            watcher.join()
            # The request is withdrawn on the thread of the event loop.
            eventually(lambda: len(manager.check_lock_status("r")) == 1)
            assert [info.requester_id for info in manager.check_lock_status("r")] == ["first"]
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_the_garbage_collector_exits_an_abandoned_block(
    service: sync.CoordinationService,
) -> None:
    left = threading.Event()

    def half() -> Iterator[None]:
        try:
            with service.transaction() as tx:
                tx.add("cache", "put", key="half", value=1)
                yield
        finally:
            left.set()

    def die() -> None:
        next(half())

    thread = threading.Thread(target=die)
    thread.start()
    thread.join()
    gc.collect()
    assert left.wait(30) and service.stores["cache"].get("half") is None


def test_an_async_service_serves_threads_too(tmp_path: Path) -> None:
    """FastAPI, for example, runs plain endpoints in threads alongside its event loop."""

    async def program(is_started: bool) -> None:
        kept = {"files": stores.FileStore(tmp_path / "f"), "cache": stores.MemoryStore("cache")}
        service = unanimity.CoordinationService(kept, journal="memory:")
        with pytest.raises(InvalidUse, match="await"):
            service.blocking.describe("x")
        if is_started:
            await service.start()
            await asyncio.to_thread(put, service.blocking, "a")
        else:
            # An anyio thread knows its event loop, so the service can start there.
            await anyio.to_thread.run_sync(put, service.blocking, "a")
        assert await kept["cache"].get("a") == 1
        async with service.transaction() as tx:
            tx.add("cache", "delete", key="a")
        assert service.blocking.stores["cache"] is not kept["cache"]
        await service.close()
        return service

    asyncio.run(program(True))
    ended = asyncio.run(program(False))
    with pytest.raises(RuntimeError, match="is not running"):
        ended.blocking.describe("x")
    fresh = unanimity.CoordinationService({"cache": stores.MemoryStore()}, journal="memory:")
    with pytest.raises(InvalidUse, match="start it first"):
        fresh.blocking.describe("x")


# The service is created at module level, as under `gunicorn --preload` or in Celery's main process.
PREFORK = """
import os, signal, sys, threading
from unanimity import ServiceElsewhere
from unanimity.sync import CoordinationService, FileStore, SqliteStore

folder = sys.argv[1]


def made(name):
    stores = {"rows": SqliteStore(f"{folder}/rows.db"), "files": FileStore(f"{folder}/files")}
    return CoordinationService(stores, journal=f"{folder}/{name}.db")


service, others = made("shared"), made("parent")
assert threading.active_count() == 1 and not os.listdir(folder), "something was opened"


def order(service, number):
    with service.transaction() as tx:
        tx.add("rows", "execute", statement="INSERT INTO t VALUES (?)", parameters=[number])
        tx.add("files", "put", key=str(number), value="x")


with others.transaction() as tx:
    tx.add("rows", "execute", statement="CREATE TABLE t (n INT)")
children = []
for worker in range(3):
    if (child := os.fork()) == 0:
        signal.alarm(60)
        try:
            others.describe("x")
        except ServiceElsewhere as error:
            assert error.code == "service.forked", error
        for number in range(5):
            order(service, worker * 10 + number)
        # As any program ends: nothing is closed, and nothing keeps it.
        sys.exit(0)
    children.append(child)
for child in children:
    assert os.waitpid(child, 0)[1] == 0
assert others.stores["rows"].fetch("SELECT count(*) AS n FROM t") == [{"n": 15}]
assert len(os.listdir(f"{folder}/files")) >= 15
"""


def run(program: str, *arguments: str) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_a_service_of_the_module_serves_forked_workers(tmp_path: Path) -> None:
    run(PREFORK, str(tmp_path))


# The thread outlives the main thread, and the service is closed only after it finishes.
EXIT = """
import sys, threading
from unanimity.sync import CoordinationService, MemoryStore


class Store:
    def prepare_transaction(self, request): ...
    def commit_transaction(self, transaction_id): ...
    def abort_transaction(self, transaction_id): ...
    def close(self):
        open(sys.argv[1], "w").close()


service = CoordinationService({"own": Store(), "cache": MemoryStore()}, journal="memory:")
service.start()


def work():
    threading.main_thread().join()
    with service.transaction() as tx:
        tx.add("cache", "put", key="a", value=1)


threading.Thread(target=work).start()
"""


def test_at_exit_threads_end_their_work_and_the_service_is_closed(tmp_path: Path) -> None:
    run(EXIT, str(tmp_path / "closed"))
    assert (tmp_path / "closed").exists()


GEVENT = """
import sys

patches_first = sys.argv[1] == "first"
if patches_first:
    from gevent import monkey
    monkey.patch_all()
import time
from unanimity import durable
from unanimity.sync import CoordinationService, InProcessEventBus, LocalLockManager, MemoryStore


class Slow:
    def prepare_transaction(self, request):
        time.sleep(0.01)
        from unanimity import PrepareResult
        return PrepareResult("slow", "COMMIT")
    def commit_transaction(self, transaction_id):
        from unanimity import CommitResult
        return CommitResult("slow", "SUCCESS")
    def abort_transaction(self, transaction_id):
        from unanimity import AbortResult
        return AbortResult("slow", "SUCCESS")


@durable.step
def double(number):
    return 2 * number


@durable.workflow
def quadruple(number):
    return double(double(number))


manager = LocalLockManager()
stores = {"slow": Slow(), "cache": MemoryStore()}
service = CoordinationService(stores, journal="memory:", workflows=[quadruple])


# As gunicorn's workers do, when the application was loaded before them.
if not patches_first:
    from gevent import monkey
    monkey.patch_all()
import gevent


def request(number):
    with service.transaction() as tx:
        tx.add("slow", "x")
        tx.add("cache", "put", key=str(number), value=number)
    return service.stores["cache"].get(str(number))


assert request(0) == 0
assert service.start_workflow(quadruple, 3).result() == 12
greenlets = [gevent.spawn(request, number) for number in range(20)]
gevent.joinall(greenlets, timeout=60, raise_error=True)
assert [one.value for one in greenlets] == list(range(20))
# Whoever waits lets the other greenlets of his thread run.
with manager.lock("r", "exclusive", "first"):
    second = gevent.spawn(manager.acquire_lock, "r", "exclusive", "second", 60)
    while len(manager.check_lock_status("r")) < 2:
        gevent.sleep(0)
assert second.get(timeout=60).acquired
third = gevent.spawn(manager.acquire_lock, "r", "exclusive", "third", 60)
while len(manager.check_lock_status("r")) < 2:
    gevent.sleep(0)
third.kill()
while len(manager.check_lock_status("r")) != 1:
    gevent.sleep(0)
heard = []
with InProcessEventBus() as bus, bus.subscribe("seen", lambda event: heard.append(request(1))):
    bus.publish_event({"type": "seen"})
    while not heard:
        gevent.sleep(0)
"""


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("patches", ["first", "last"])
def test_under_gevent_other_greenlets_run_while_one_waits(patches: str) -> None:
    pytest.importorskip("gevent")
    run(GEVENT, patches)


GEVENT_LOCK = """
from gevent import monkey
monkey.patch_all()
import sys, threading, time
from unanimity import AbortResult, CommitResult, PrepareResult
from unanimity.sync import CoordinationService

lock, together = threading.Lock(), []


class Store:
    def prepare_transaction(self, request):
        together.append(request)
        time.sleep(0)
        with lock:
            # The other store's thread comes to wait for the lock.
            while len(together) % 2:
                time.sleep(0.001)
            time.sleep(0.001)
        return PrepareResult("store", "COMMIT")
    def commit_transaction(self, transaction_id):
        return CommitResult("store", "SUCCESS")
    def abort_transaction(self, transaction_id):
        return AbortResult("store", "SUCCESS")


# Threads are then often interrupted while they hold the lock of a future.
sys.setswitchinterval(1e-6)
for _ in range(3):
    with CoordinationService({"a": Store(), "b": Store()}, journal="memory:") as service:
        for _ in range(20):
            with service.transaction(timeout_seconds=30) as tx:
                tx.add("a", "x")
                tx.add("b", "x")
"""


def test_under_gevent_a_thread_wakes_the_next_holder_of_a_lock() -> None:
    pytest.importorskip("gevent")
    run(GEVENT_LOCK)


GEVENT_EXIT = """
from gevent import monkey
monkey.patch_all()
import atexit, sys, threading, time
# This runs after the package's handler.
atexit.register(lambda: [print(it, "is running") for it in hubs if it.loop is not None])
import gevent
from unanimity import OperationResult
from unanimity.sync import CoordinationService

hubs = []


class Store:
    def execute_operation(self, request):
        hubs.append(gevent.get_hub())
        threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
        return OperationResult("a", "SUCCESS")
    def compensate_operation(self, request):
        return OperationResult("a", "SUCCESS")


service = CoordinationService({"a": Store()}, journal="memory:")
with service.transaction(coordination_type="saga_orchestration") as tx:
    tx.add("a", "x", compensation=True)
assert hubs
if sys.argv[1] == "closed":
    service.close()
if sys.argv[1] == "hung":
    # This pool is the first that the exit waits for.
    from unanimity._runtime.threads import Threads
    Threads(1, "hung").submit(monkey.get_original("time", "sleep"), 1000)
"""


@pytest.mark.parametrize("service", ["closed", "open", "hung"])
def test_under_gevent_idle_threads_end_before_the_interpreter(service: str) -> None:
    pytest.importorskip("gevent")
    run(GEVENT_EXIT, service)
