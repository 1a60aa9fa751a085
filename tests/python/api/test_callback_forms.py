"""Every callback works with `def` and with `async def`, or is rejected when it is passed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import wraps
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import unanimity
from unanimity import (
    AbortResult,
    CommitResult,
    ConfigError,
    CoordinationEventHandler,
    CoordinationService,
    CoordinationType,
    InProcessEventBus,
    InvalidUse,
    MemoryStore,
    OperationResult,
    Participant,
    PrepareResult,
    SqliteStore,
    TransactionAborted,
    durable,
)
from unanimity.aggregates import Aggregates, event, upcast
from unanimity.memory import Memory
from unanimity.staged import StagedStore
from waiting import PATIENCE, until


class Form:
    """Gives functions one form, and records the names of those that have not run yet."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.uncalled: set[str] = set()

    def __call__(self, name: str, function: Any = lambda *_, **__: None) -> Any:
        loop = asyncio.get_running_loop()
        self.uncalled.add(name)

        def plain(*args: Any, **kwargs: Any) -> Any:
            self.uncalled.discard(name)
            return function(*args, **kwargs)

        async def on_loop(*args: Any, **kwargs: Any) -> Any:
            await asyncio.sleep(0)
            assert asyncio.get_running_loop() is loop
            return plain(*args, **kwargs)

        def decorated(*args: Any, **kwargs: Any) -> Any:
            return on_loop(*args, **kwargs)

        made = wraps(function)({"def": plain, "async": on_loop, "decorated": decorated}[self.kind])
        made.__name__ = made.__qualname__ = name
        return made

    def methods(self, **functions: Any) -> dict[str, Any]:
        return {name: self(name, it) for name, it in functions.items()}


@pytest.fixture(
    params=["async", *(pytest.param(it, marks=pytest.mark.long) for it in ("def", "decorated"))]
)
def form(request: pytest.FixtureRequest) -> Form:
    return Form(request.param)


def new_service(stores: dict[str, Any], **options: Any) -> CoordinationService:
    return CoordinationService(stores, journal="memory:", **options)


@pytest.mark.parametrize("has_batches", [False, True])
async def test_the_methods_of_a_staged_store(form: Form, has_batches: bool, tmp_path: Path) -> None:
    data = {"old": 1}
    methods = form.methods(
        read=lambda _, key: data.get(key),
        delete=lambda _, key: data.pop(key, None),
        read_keys=lambda _, prefix: list(data),
    )
    if has_batches:
        methods |= {"write": None} | form.methods(
            write_many=lambda _, values: data.update(values),
            check_many=lambda _, values: list(map(int, values.values())),
        )
    else:
        methods |= form.methods(
            write=lambda _, key, value: data.update({key: value}),
            check_value=lambda _, key, value: int(value),
        )
    store = type("Documents", (StagedStore,), methods)(tmp_path / "staging.db")
    async with new_service({"documents": store}) as service:
        async with service.transaction() as tx:
            tx.add(store, "check", key="old", value=1)
            tx.on(store).delete("old")
            tx.on(store).put("a", 2)
        async with service.transaction(coordination_type=CoordinationType.SAGA_ORCHESTRATION) as tx:
            tx.add(store, "put", key="b", value=3, compensation=None)
        with pytest.raises(TransactionAborted, match="invalid"):
            async with service.transaction() as tx:
                tx.on(store).put("c", "many")
        found = {key: await store.get(key) async for page in store.list_keys() for key in page}
    assert found == data == {"a": 2, "b": 3}
    assert not form.uncalled


async def test_an_async_store_keeps_its_own_staging_area_and_yields_its_keys() -> None:
    form = Form("async")
    saved = [None]

    class Documents(StagedStore):
        read = form("read")
        write = delete = form("write")
        load_staging = form("load", lambda _: saved[-1])
        save_staging = form("save", lambda _, text: saved.append(text))

        async def read_keys(self, prefix: str) -> AsyncIterator[str]:
            for number in range(2500):
                yield str(number)

    async with (
        new_service({"documents": Documents(None)}) as service,
        service.transaction("first") as tx,
    ):
        tx.on("documents").put("a", 1)
    assert not form.uncalled
    assert any("first" in it for it in saved[1:])
    assert [len(it) async for it in Documents(None).list_keys()] == [1000, 1000, 500]


async def test_stores_and_observers(form: Form) -> None:
    done = OperationResult("own", "SUCCESS")
    store = form.methods(
        prepare_transaction=lambda _: PrepareResult("own", "COMMIT"),
        commit_transaction=lambda _: CommitResult("own", "SUCCESS"),
        abort_transaction=lambda _: AbortResult("own", "SUCCESS"),
        list_prepared_transactions=lambda: [],
        execute_operation=lambda _: done,
        compensate_operation=lambda _: done,
        apply_event=lambda _: None,
        close=lambda: None,
    )
    shop = Participant("shop")
    shop.operation("sell")(form("sell", lambda _: None)).compensation(
        form("refund", lambda _: None)
    )
    async with new_service(
        {"own": SimpleNamespace(**store), "shop": shop, "stock": MemoryStore()},
        metrics_collector=SimpleNamespace(
            increment_counter=form("count"), record_histogram=form("record")
        ),
        event_bus=SimpleNamespace(publish_event=form("publish")),
    ) as service:

        async def fail(kind: CoordinationType, *stores: str) -> None:
            async with service.transaction(coordination_type=kind) as tx:
                for name in stores:
                    tx.add(
                        name,
                        "sell",
                        **({"compensation": {"type": "undo"}} if name == "own" else {}),
                    )
                tx.add("stock", "check", key="lamp", exists=True, compensation=None, max_retries=0)

        for kind in (CoordinationType.TWO_PHASE_COMMIT, CoordinationType.EVENT_SOURCING):
            async with service.transaction(coordination_type=kind) as tx:
                tx.add("own", "sold", stream="lamp")
        with pytest.raises(TransactionAborted):
            await fail(CoordinationType.TWO_PHASE_COMMIT, "own")
        with pytest.raises(TransactionAborted):
            await fail(CoordinationType.SAGA_ORCHESTRATION, "own", "shop")
        await service.read(form("read"))
        await service.recover()
    assert not form.uncalled


async def test_an_async_collector_that_fails_or_hangs_affects_nothing() -> None:
    calls = []

    class Collector:
        async def increment_counter(self, name: str, labels: Any = None) -> None:
            calls.append(name)
            raise ConnectionError("the gateway is down")

        async def record_histogram(self, name: str, value: float) -> None:
            await asyncio.Event().wait()

    async with new_service({"stock": MemoryStore()}, metrics_collector=Collector()) as service:
        for number in range(3):
            async with service.transaction() as tx:
                tx.on("stock").put("lamp", number)
    assert len(calls) >= 2


async def test_lock_managers_consensus_services_and_drafts(form: Form, tmp_path: Path) -> None:
    locks = form.methods(
        acquire_lock=lambda resource, *_: unanimity.LockAcquisitionResult(True, resource),
        release_lock=lambda *_: True,
    )
    consensus = form.methods(propose_coordination_decision=lambda *_, **__: True)
    async with new_service(
        {"stock": MemoryStore()},
        lock_manager=SimpleNamespace(**locks, check_lock_status=lambda _: None),
        consensus_service=SimpleNamespace(**consensus, get_consensus_status=lambda _: None),
    ) as service:
        async with service.transaction(consistency_level="strong") as tx:
            tx.on("stock").put("lamp", 2)
        await until(lambda: not form.uncalled)
    async with (
        new_service({"rows": SqliteStore(tmp_path / "rows.db")}) as service,
    ):
        await service.draft("prices").add(form("change", lambda tx: None))
    assert not form.uncalled


async def test_the_position_of_a_projection(form: Form, tmp_path: Path) -> None:
    view = SimpleNamespace(apply_event=form("apply"), projected_position=form("read", lambda: 1))
    for _ in range(2):
        service = CoordinationService({"view": view}, journal=tmp_path / "journal.db")
        async with (
            service,
            service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx,
        ):
            tx.add("view", "sold", stream="lamp")
    assert not form.uncalled


async def test_event_handlers(form: Form) -> None:
    metrics = SimpleNamespace(increment_counter=form("count"), record_histogram=form("record"))
    handler = CoordinationEventHandler(None, metrics, SimpleNamespace(send_alert=form("alert")))
    async with InProcessEventBus() as bus:
        await bus.subscribe("*", form("handler"))
        for kind in ("COORDINATION_COMPLETED", "DEADLOCK_DETECTED"):
            await bus.publish_event({"type": kind})
            await handler.handle_coordination_event({"type": kind, "execution_duration_ms": 5})
        assert form.uncalled <= {"handler"}
        await until(lambda: not form.uncalled)


@pytest.mark.parametrize("form", ["def", "async"], indirect=True)
async def test_the_calls_of_workflows_and_the_progress_of_bulk_actions(form: Form) -> None:
    step = durable.step(compensation=form("undo", lambda: None))(form("step", lambda: None))
    change = durable.transaction(compensation=form("revert", lambda tx: None))(
        form("change", lambda tx: None)
    )
    closure = form("closure", lambda: None)

    @durable.workflow
    async def order() -> None:
        await step()
        await change()
        await durable.call("closure", closure)
        raise unanimity.Permanent("rejected")

    async with new_service({"stock": MemoryStore()}, workflows=[order]) as service:
        with pytest.raises(unanimity.Permanent):
            await (await service.start_workflow(order)).result(PATIENCE)
        await service.cancel_workflows(workflow=order, reason="test", progress=form("cancel"))
        await service.retry_workflows(workflow=order, progress=form("retry"))
        await service.rerun_workflows(workflow=order, dry_run=True, progress=form("rerun"))
    assert not form.uncalled


async def test_the_functions_of_memories_repairs_and_lifespans(form: Form, tmp_path: Path) -> None:
    from unanimity.contrib.starlette import service_lifespan

    embed = form("embed", lambda texts: [[1.0, 0.0] for _ in texts])
    async with Memory(
        SqliteStore(tmp_path / "facts.db"), vectors=MemoryStore(), embed=embed, journal="memory:"
    ) as memory:
        await memory.remember("drink", "tea")
        await memory.revise(
            "drink",
            **form.methods(
                text=lambda old: f"green {old}",
                metadata=lambda _: {"cups": 2},
                embedding=lambda _: [0.0, 1.0],
            ),
        )
        assert (await memory.get("drink")).text == "green tea"
    service = new_service(
        {"stock": MemoryStore(), "cache": MemoryStore(), "rows": SqliteStore(tmp_path / "rows.db")}
    )
    async with service_lifespan(form("make_service", lambda: service))(None):
        async with service.transaction() as tx:
            tx.on("stock").put("lamp", 2)
        rebuild = {"cache": form("rebuild", lambda id: {"type": "put", "key": id, "value": 2})}
        await service.compare(
            {"stock": "{}", "cache": "{}"}, truth="stock", repair=True, rebuild=rebuild
        )
        assert await service.stores["cache"].get("lamp") == 2
    assert not form.uncalled


@pytest.mark.integration
async def test_a_callback_that_cannot_be_awaited_is_rejected(tmp_path: Path) -> None:
    from unanimity.contrib.langchain import LangChainStore
    from unanimity.contrib.langgraph import LangGraphCheckpointer, LangGraphStore

    async def function(value: Any) -> Any:
        return value

    class Door:
        @event("built")
        def __init__(self) -> None:
            pass

    memory = Memory(SqliteStore(tmp_path / "facts.db"), journal="memory:")
    uses: list[Callable[[], object]] = [
        lambda: unanimity.register_type(Door, function, str),
        lambda: unanimity.register_type(Door, str, function),
        lambda: upcast("painted", 1)(function),
        lambda: event("opened")(function),
        lambda: unanimity.WebhookAlerting("http://127.0.0.1/", payload=function),
        lambda: unanimity.MetricsServer(function, "127.0.0.1", 0),
        lambda: LangGraphStore(memory, subject=function),
        lambda: LangGraphCheckpointer(memory, subject=function),
    ]
    for use in uses:
        with pytest.raises(ConfigError, match=r"synchronous|async"):
            use()
    async with new_service({"audit": SimpleNamespace(apply_event=lambda _: None)}) as service:
        with pytest.raises(ConfigError, match="filter must be a synchronous"):
            await LangChainStore(memory).asimilarity_search("tea", filter=function)
        doors = Aggregates(service, Door, "audit")
        await doors.add("front", Door())
        with pytest.raises(InvalidUse, match="async"):
            await doors.change("front", function)
        with pytest.raises(TypeError, match="async"):
            await service.retry("first", lambda tx: None)


async def test_async_methods_may_wait_for_the_threads_of_other_stores(tmp_path: Path) -> None:
    class Secrets(StagedStore):
        def read(self, key: str) -> Any:
            return "secret"

        write = delete = print

    class Documents(Secrets):
        async def write(self, key: str, value: Any) -> None:
            await asyncio.wait_for(secrets.get(key), PATIENCE)
            written.append(key)

    written: list[str] = []
    secrets = Secrets(tmp_path / "secrets.db")
    stores = {"documents": Documents(tmp_path / "documents.db"), "secrets": secrets}
    config = {"performance": {"coordination_worker_threads": 1}}
    async with CoordinationService(stores, journal="memory:", config=config) as service:
        async with service.transaction() as tx:
            tx.on("documents").put("a", 1)
        assert written == ["a"]


async def test_a_collector_need_not_know_the_counter_of_rejections(
    caplog: pytest.LogCaptureFixture,
) -> None:
    collector = SimpleNamespace(increment_counter=lambda name, labels: {}[name])
    handler = CoordinationEventHandler(None, collector, None)
    for _ in range(2):
        await handler.handle_coordination_event({"type": "COORDINATION_FAILED", "rejected": True})
    assert caplog.text.count("cannot count rejected requests") == 1
