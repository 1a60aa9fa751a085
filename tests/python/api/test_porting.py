"""Code that the original interface allows either works as it says, or is told what differs."""

from __future__ import annotations

import asyncio
import dataclasses
import pickle
import warnings
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import ClassVar
from unittest.mock import AsyncMock, Mock, call, patch

import pydantic
import pytest

import unanimity
from servers.server_places import free_port
from unanimity import (
    CommitResult,
    CoordinationConfig,
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    FileStore,
    InvalidUse,
    MemoryStore,
    OperationResult,
    PrepareResult,
    RaftConsensusService,
    TransactionState,
    ZooKeeperLockManager,
    durable,
    sync,
)
from user_code.own_consensus import Agreement
from waiting import until

TWO_PHASE = CoordinationType.TWO_PHASE_COMMIT
CHOREOGRAPHY = CoordinationType.SAGA_CHOREOGRAPHY


class Store:
    compensable_operations = ("add",)

    def __init__(self):
        self.staged, self.saved, self.undone = {}, [], []
        self.entered, self.proceed = asyncio.Event(), asyncio.Event()
        self.proceed.set()

    async def _pause(self):
        self.entered.set()
        await self.proceed.wait()

    async def prepare_transaction(self, request):
        self.staged[request.transaction_id] = request.operations
        await self._pause()
        return PrepareResult("facts", "COMMIT")

    async def commit_transaction(self, transaction_id):
        self.saved += self.staged.pop(transaction_id, [])
        return CommitResult("facts", "SUCCESS")

    async def abort_transaction(self, transaction_id):
        self.staged.pop(transaction_id, None)

    async def execute_operation(self, request):
        await self._pause()
        if request.operation.get("fails"):
            return OperationResult("facts", "FAILED", error_message="no", retryable=False)
        self.saved.append(request.operation)
        return OperationResult("facts", "SUCCESS")

    async def compensate_operation(self, request):
        self.undone.append(request.operation)
        return OperationResult("facts", "SUCCESS")

    async def apply_event(self, event):
        self.saved.append(event.data)


def request(id="a", kind=TWO_PHASE, stores=("facts",), level="strong", **fields):
    fields |= {"stream": id, "data": {}} if kind is CoordinationType.EVENT_SOURCING else {"key": id}
    operations = [{"store": it, "type": "add", **fields} for it in stores]
    return CoordinationRequest(id, kind, list(stores), operations, 60, level, {})


@contextmanager
def warned(count=1):
    """Collect the texts of the block's warnings, and check their number and their place."""
    texts = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield texts
    caught = [it for it in caught if it.category is RuntimeWarning]
    texts += [str(it.message) for it in caught]
    assert [it.filename for it in caught] == [__file__] * count, texts


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


# ---- repeats ----


@durable.workflow
async def greet() -> str:
    return "hello"


async def by_request(service, id):
    assert await service.coordinate_transaction(request(id))


async def by_block(service, id):
    async with service.lock("report"), service.transaction(id) as tx:
        tx.add("facts", "add")


async def by_retry(service, id):
    async def work(tx):
        tx.add("facts", "add")

    await service.retry(id, work)


async def by_workflow(service, id):
    assert await (await service.start_workflow(greet, id=id)).result() == "hello"


@pytest.mark.parametrize("submit", [by_request, by_block, by_retry, by_workflow])
@pytest.mark.parametrize("options", [{}, {"journal": "unanimity.db"}], ids=["unnamed", "named"])
async def test_a_repeat_from_an_unnamed_journal_warns_once(submit, options, tmp_path):
    for is_first in (True, False):
        store = Store()
        with warned(0 if is_first or options else 1) as texts:
            async with CoordinationService({"facts": store}, workflows=[greet], **options) as it:
                for id in "aab":
                    await submit(it, id)
        assert is_first or not store.saved
        assert all(str(tmp_path / "unanimity.db") in text for text in texts)


async def test_a_warning_that_is_an_error_is_shown_and_does_not_hide_the_result():
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("error", RuntimeWarning)
        for _ in range(2):
            async with CoordinationService({"facts": Store()}) as service:
                await by_request(service, "a")
        with pytest.raises(RuntimeWarning, match="_send_abort_messages"):
            type("Own", (CoordinationService,), {"_send_abort_messages": None})
    assert [(it.filename, "unanimity.db" in str(it.message)) for it in shown] == [(__file__, True)]


# ---- stores ----


@pytest.mark.parametrize("mock", [AsyncMock, Mock])
@pytest.mark.parametrize("was_async", [True, False])
@pytest.mark.parametrize(
    ("kind", "method", "refusal"),
    [
        (TWO_PHASE, "prepare_transaction", PrepareResult("facts", "ABORT")),
        (
            CoordinationType.SAGA_ORCHESTRATION,
            "execute_operation",
            OperationResult("facts", "FAILED", retryable=False),
        ),
    ],
)
async def test_a_method_is_looked_up_when_it_is_called(mock, was_async, kind, method, refusal):
    store = Store()
    if not was_async:
        store.prepare_transaction = lambda _: PrepareResult("facts", "COMMIT")
        store.execute_operation = lambda _: OperationResult("facts", "SUCCESS")
    async with CoordinationService({"facts": store}, journal="memory:") as service:
        assert await service.coordinate_transaction(request("a", kind))
        with patch.object(store, method, mock(return_value=refusal)):
            assert not await service.coordinate_transaction(request("b", kind))
        assert await service.coordinate_transaction(request("c", kind))


async def test_a_store_may_be_a_mock():
    store = AsyncMock()
    store.prepare_transaction.return_value = PrepareResult("facts", "COMMIT")
    store.commit_transaction.return_value = CommitResult("facts", "SUCCESS")
    with warned(0):
        async with CoordinationService({"facts": store}, journal="memory:") as service:
            await by_request(service, "a")
    assert store.commit_transaction.mock_calls == [call("a")]


async def test_a_patched_method_of_a_built_in_part_is_rejected():
    early, late, locks = MemoryStore(), MemoryStore(), unanimity.LocalLockManager()
    early.prepare_transaction = locks.acquire_lock = AsyncMock()
    async with locks:
        for parts in (({"early": early},), ({}, None, locks)):
            with pytest.raises(InvalidUse, match="cannot be replaced"):
                async with CoordinationService(*parts, journal="memory:"):
                    pass
    async with CoordinationService({"late": late}, journal="memory:"):
        with pytest.raises(InvalidUse, match="prepare_transaction"):
            late.prepare_transaction = AsyncMock()


CHANGES = {
    "item": lambda service, new: service.stores.__setitem__("facts", new),
    "update": lambda service, new: service.stores.update(facts=new),
    "union": lambda service, new: service.stores.__ior__({"facts": new}),
    "attribute": lambda service, new: setattr(service, "stores", {"facts": new}),
    "pop": lambda service, new: (service.stores.pop("facts"), service.stores.update(facts=new)),
    "clear": lambda service, new: (service.stores.clear(), service.stores.setdefault("facts", new)),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
async def test_a_store_can_be_replaced_only_before_the_start(change):
    first, second, third = Store(), Store(), Store()
    service = CoordinationService({"facts": first}, journal="memory:")
    change(service, second)
    async with service:
        change(service, third)
        for kind in CoordinationType:
            with pytest.raises(InvalidUse):
                await service.coordinate_transaction(request("b", kind))
        service.stores["facts"] = second
        assert service.stores == {"facts": second}
        await by_request(service, "a")
    assert [len(it.saved) for it in (first, second, third)] == [0, 1, 0]
    service.stores.clear()


PATCHES = {
    "object": lambda service, stores: patch.object(service, "stores", service.stores | stores),
    "dict": lambda service, stores: patch.dict(service.stores, stores),
}


@pytest.mark.parametrize("patched", PATCHES.values(), ids=PATCHES)
async def test_a_patch_of_the_stores_ends_with_its_block(patched):
    real, fake = Store(), Store()
    service = CoordinationService({"facts": real}, journal="memory:")
    with patched(service, {"facts": fake}):
        pass
    async with service:
        await by_request(service, "a")
    assert (len(real.saved), len(fake.saved)) == (1, 0)


@pytest.mark.parametrize("patched", PATCHES.values(), ids=PATCHES)
async def test_a_patch_around_the_first_request_rejects_only_later_uses_of_its_store(patched):
    real, fake = Store(), Store()
    service = CoordinationService({"facts": real, "index": Store()}, journal="memory:")
    with patched(service, {"facts": fake}):
        await by_request(service, "a")
    async with service:
        assert await service.coordinate_transaction(request("b", stores=["index"]))
        with pytest.raises(InvalidUse):
            await by_request(service, "c")
        with pytest.raises(InvalidUse):
            await service.coordinate_transaction(
                request("d", CoordinationType.EVENT_SOURCING, ["index"])
            )
    assert (len(real.saved), len(fake.saved)) == (0, 1)


def test_the_blocking_service_follows_the_same_rule():
    first, second = sync.MemoryStore(), sync.MemoryStore()
    service = sync.CoordinationService({"facts": first}, journal="memory:")
    service.stores["facts"] = second
    with service:
        service.stores["facts"] = first
        with pytest.raises(InvalidUse), service.transaction() as tx:
            tx.on("facts").put("key", 2)
        service.stores["facts"] = second
        with service.transaction() as tx:
            tx.on("facts").put("key", 1)
        assert (first.get("key"), second.get("key")) == (None, 1)


async def test_changes_that_the_engine_would_not_follow_are_rejected():
    stores = {"facts": Store(), "index": Store()}
    async with CoordinationService(stores, journal="memory:") as service:
        stores["facts"] = Store()
        for id in "ab":
            with pytest.raises(InvalidUse, match="replaced in the dict"):
                await by_request(service, id)
        assert await service.coordinate_transaction(request(stores=["index"]))
        for name in ("consensus", "lock_manager", "event_bus", "metrics", "alerting"):
            before = getattr(service, name)
            with pytest.raises(InvalidUse, match=name):
                setattr(service, name, AsyncMock())
            assert getattr(service, name) is before
        with pytest.raises(InvalidUse, match="never called"):
            service._execute_2pc = AsyncMock()


# ---- subclasses ----


@pytest.mark.parametrize(
    ("base", "name"),
    [
        (CoordinationService, "_execute_saga_orchestration"),
        (CoordinationService, "_handle_commit_failure"),
        (CoordinationService, "_submit"),
        (RaftConsensusService, "_send_append_entries"),
        (ZooKeeperLockManager, "_wait_for_lock"),
    ],
)
def test_an_override_that_is_no_hook_warns_once(base, name):
    with warned() as texts:
        type("Derived", (type("Own", (base,), {name: lambda self: None}),), {})
    assert name in texts[0]


@pytest.mark.parametrize(
    ("base", "name"),
    [
        (CoordinationService, "_execute_2pc"),
        (sync.CoordinationService, "_execute_2pc"),
        (CoordinationService, "_send_prepare_messages"),
        (CoordinationService, "_send_prepare_to_store"),
        (RaftConsensusService, "_replicate_to_majority"),
        (ZooKeeperLockManager, "_check_lock_compatibility"),
        (ZooKeeperLockManager, "_are_locks_compatible"),
    ],
)
def test_an_override_of_what_the_original_implements_is_rejected(base, name):
    for bases, members in (((base,), {name: None}), ((type("Mixin", (), {name: None}), base), {})):
        with pytest.raises(InvalidUse, match=name):
            type("Own", bases, members)


def test_an_override_in_a_mixin_warns_too():
    with warned():
        type("Own", (type("Mixin", (), {"_send_abort_messages": None}), CoordinationService), {})


def subclass_with(place, name, value):
    def construct(self, stores):
        if place == "before":
            setattr(self, name, value)
        CoordinationService.__init__(self, stores, journal="memory:")
        if place == "after":
            setattr(self, name, value)

    bases = (type("Mixin", (), {name: value}),) if place == "mixin" else ()
    members = {name: value} if place == "class" else {}
    return type("Own", (*bases, CoordinationService), {"__init__": construct, **members})


PLACES = ["before", "after", "class", "mixin"]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", ["config", "alerting", "enabled", "alerts", "_health"])
async def test_a_subclass_has_ordinary_attributes(place, name):
    store = Store()
    with warned(0):
        async with subclass_with(place, name, {"own": 1})({"facts": store}) as service:
            with patch.object(service, name, {"own": 2}):
                assert vars(service)[name] == {"own": 2}
                await by_block(service, "a")
            service.name_keys({"facts": "{}"})
            await service.recover()
            assert await service.ready()
    assert (len(store.saved), getattr(service, name)) == (1, {"own": 1})


async def test_config_may_be_a_property():
    kind = subclass_with("mixin", "config", property(lambda self: "own"))
    async with kind({"facts": Store()}) as service:
        await by_request(service, "a")
    assert service.config == "own"


@pytest.mark.parametrize("place", PLACES)
def test_every_collision_with_a_name_of_the_service_is_reported(place):
    plain = CoordinationService({}, journal="memory:")
    free = {"stores", "consensus", "lock_manager", "event_bus", "metrics", "config", "alerting"}
    free.add("_health")
    # No subclass would choose these.
    free |= {"_DISPLAY_NAME", "_bound_stores", "_replaced_stores", "_is_loop_running"}
    for name in sorted(it for it in {*dir(plain)} - free if not it.startswith(("__", "_abc"))):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                subclass_with(place, name, ["own"])({})
            except Exception as error:
                reported = [error]
            else:
                reported = []
        assert any(name in str(it) for it in [*reported, *(it.message for it in caught)]), name


@pytest.mark.parametrize("place", PLACES)
def test_a_function_that_hides_a_private_method_is_reported(place):
    with warned() as texts:
        subclass_with(place, "_ready", lambda *_: True)({})
    assert "_ready" in texts[0]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", ["_started", "_attempts", "_pid"])
def test_a_subclass_cannot_share_a_name_with_the_state_of_the_service(place, name):
    with pytest.raises(InvalidUse, match=name):
        subclass_with(place, name, ["own"])({})


async def test_a_subclass_may_call_the_constructor_of_the_service_twice():
    class Twice(CoordinationService):
        def __init__(self):
            # As do two base classes that each call it by name.
            for _ in range(2):
                CoordinationService.__init__(self, {}, journal="memory:")

    async with Twice() as service:
        assert await service.history() == []
        with pytest.raises(InvalidUse, match="_pid"):
            service._pid = "own"


async def test_a_subclass_can_still_give_the_service_its_alerting():
    class Own(CoordinationService):
        def __init__(self):
            super().__init__({}, journal="memory:")
            self.alerting = Mock()

    service = Own()
    assert service._service_alerting is service.alerting


async def test_from_config_calls_the_constructor_of_the_interface(tmp_path):
    class Own(CoordinationService):
        def __init__(self, stores, consensus, lock_manager, event_bus, metrics_collector):
            super().__init__(stores, consensus, lock_manager, event_bus, metrics_collector)
            self.config = {"bus": event_bus}

    bus, config = AsyncMock(), {"journal": "own.db"}
    async with Own.from_config(config, {"facts": Store()}, event_bus=bus, workflows=[greet]) as it:
        await by_request(it, "a")
        await by_workflow(it, "b")
        assert it.config == {"bus": bus}
    assert (tmp_path / "own.db").exists()
    assert not (tmp_path / "unanimity.db").exists()


async def test_from_config_leaves_the_optional_parameters_of_a_subclass_alone(tmp_path):
    class Tenant(CoordinationService):
        def __init__(self, stores, tenant="acme"):
            super().__init__(stores)
            self.tenant = tenant

    class Configured(CoordinationService):
        def __init__(self, stores, config=None):
            super().__init__(stores)
            self.config = {}

    bus = AsyncMock()
    for kind in (Tenant, Configured):
        config = {"journal": f"{kind.__name__}.db"}
        async with kind.from_config(config, {"facts": Store()}, event_bus=bus) as service:
            await by_request(service, "a")
        assert (getattr(service, "tenant", "acme"), service.event_bus) == ("acme", bus)
        assert (tmp_path / config["journal"]).exists()


def test_a_keyword_only_field_has_no_default():
    @dataclass(kw_only=True)
    class Own(CoordinationRequest):
        tenant: str
        secret: str = field(repr=False)

    assert {"tenant", "secret"} <= set(pydantic.TypeAdapter(Own).json_schema()["required"])


@dataclass
class TenantRequest(CoordinationRequest):
    kind: ClassVar[str]
    tenant: str
    secret: str = field(repr=False)
    region: str = "eu"


@pytest.mark.parametrize("options", [{}, {"slots": True}, {"kw_only": True}])
async def test_requests_and_results_may_get_required_fields(options):
    @dataclass(**options)
    class TenantResult(CoordinationResult):
        tenant: str

    class Plain(CoordinationRequest):
        tenant: str

    fields = dataclasses.astuple(request())
    sent = TenantRequest(*fields, "acme", "s3")
    assert (sent.tenant, sent.region, "s3" in repr(sent)) == ("acme", "eu", False)
    assert pickle.loads(pickle.dumps(sent)) == dataclasses.replace(sent) == sent
    assert not hasattr(Plain(*fields), "tenant")
    async with CoordinationService({"facts": Store()}, journal="memory:") as service:
        result = await service.coordinate_transaction(sent)
    given = dataclasses.astuple(result)[:8]
    assert TenantResult(*given, tenant="acme").tenant == "acme"
    for incomplete in (lambda: TenantResult(*given), lambda: TenantRequest(*fields)):
        with pytest.raises(TypeError, match="tenant"):
            incomplete()


# ---- the five arguments ----


def lone_node():
    address = f"127.0.0.1:{free_port()}"
    return RaftConsensusService(address, [address], 1000, 200, data_dir="node")


async def test_five_arguments_run_all_five_types_in_any_letter_case():
    stores = {"facts": Store(), "index": Store()}
    async with (
        lone_node() as node,
        unanimity.LocalLockManager() as locks,
        CoordinationService(stores, node, locks, AsyncMock(), Mock()) as service,
    ):
        for kind in CoordinationType:
            for level in ("STRONG", "Session", "eventuaL"):
                sent = request(f"{kind.name}-{level}", kind, stores, level)
                await service.coordinate_transaction(sent)
                assert await service.wait_for(sent.coordination_id)
                record = await service.describe(sent.coordination_id)
                assert record.consistency_level == level.lower()
        failing = request("undone", CHOREOGRAPHY, stores)
        failing.operations[1]["fails"] = True
        assert (await service.coordinate_transaction(failing)).final_state.value == "aborted"
        assert [it["key"] for it in stores["facts"].undone] == ["undone"]
        elsewhere = request("far", CHOREOGRAPHY, ["facts", "other"], compensation=None)
        assert (await service.coordinate_transaction(elsewhere)).code == "request.no_durable_bus"


@pytest.mark.parametrize("level", ["eventual", "EVENTUAL"])
async def test_an_eventual_request_of_a_projection_waits_for_no_other(level):
    slow, states = Store(), []
    slow.proceed.clear()

    async def apply_slowly(event):
        if event.stream_id == "inner":
            await slow.proceed.wait()

    class Relay:
        async def apply_event(self, event):
            if event.stream_id == "outer":
                inner = request("inner", CoordinationType.EVENT_SOURCING, level=level)
                states.append((await service.coordinate_transaction(inner)).final_state)
                slow.proceed.set()

    slow.apply_event = apply_slowly
    config = {"timeouts": {"commit_phase_timeout_seconds": 600}}
    stores = {"facts": slow, "relay": Relay()}
    async with CoordinationService(stores, journal="memory:", config=config) as service:
        outer = request("outer", CoordinationType.EVENT_SOURCING, ["relay"])
        assert await asyncio.wait_for(service.coordinate_transaction(outer), 20)
    assert states == [TransactionState.COMMITTING]


async def test_a_lock_block_lends_its_lock_in_any_letter_case():
    service = CoordinationService({"facts": Store()}, journal="memory:")
    async with service, service.lock("facts/a"):
        assert await service.coordinate_transaction(request(level="STRONG"))


async def test_a_choreography_in_a_cluster_is_resumed_by_a_service_with_its_stores():
    stores = {"facts": Store(), "index": Store()}
    stores["index"].proceed.clear()
    config = {"recovery": {"recovery_interval_seconds": 0.1}}
    async with lone_node() as node, CoordinationService(stores, node, config=config) as first:
        await first.coordinate_transaction(request("a", CHOREOGRAPHY, stores, "eventual"))
        await stores["index"].entered.wait()
        await first.close(0)
    stores["index"].proceed.set()
    address = node.node_id
    for known in ({"facts": stores["facts"]}, stores):
        async with (
            RaftConsensusService(address, [address], 1000, 200, data_dir="node") as node,
            CoordinationService(known, node, config=config) as service,
        ):
            if known is stores:
                assert await service.wait_for("a")
            else:
                await service.recover()
                assert not (await service.get_coordination_status("a")).success
    assert [len(it.saved) for it in stores.values()] == [1, 1]


@pytest.fixture(params=["raft", "custom"])
async def consensus(request):
    if request.param == "custom":
        yield Agreement()
    else:
        async with lone_node() as node:
            yield node


@pytest.mark.parametrize("case", ["wins", "loses", "saga"])
async def test_any_service_aborts_a_transaction_if_its_proposal_wins(consensus, case):
    store = Store()
    store.proceed.clear()
    kind = CoordinationType.SAGA_ORCHESTRATION if case == "saga" else TWO_PHASE
    async with (
        CoordinationService({"facts": store}, consensus, journal="shared.db") as owner,
        CoordinationService({}, consensus, journal="shared.db") as other,
    ):
        running = asyncio.ensure_future(owner.coordinate_transaction(request("a", kind)))
        await store.entered.wait()
        await until(lambda: other.get_coordination_status("a"))
        if case == "loses":
            assert await consensus.propose_coordination_decision("a", "COMMIT", {})
        assert await other.abort_coordination("a", "not wanted") is (case != "loses")
        assert not await other.abort_coordination("unknown", "not wanted")
        assert await consensus.get_consensus_status("unknown") is None
        store.proceed.set()
        result = await running
        final = (await other.wait_for("a")).final_state
        expected = "COMMIT" if case == "loses" else "ABORT"
        assert (await consensus.get_consensus_status("a"))["decision"] == expected
    assert result.success is (final is TransactionState.COMMITTED) is (case == "loses")
    assert (len(store.saved), store.staged) == (case == "loses", {})


def test_a_blank_address_is_rejected(tmp_path):
    (tmp_path / "a.yaml").write_text("coordination_service:\n  database:\n    connection_string:\n")
    with pytest.raises(unanimity.ConfigError, match=r"database\.connection_string"):
        CoordinationConfig.from_yaml("a.yaml", environment={})
    with warned(0):
        environment = {"UNANIMITY_DATABASE_CONNECTION_STRING": "postgresql://db/app"}
        CoordinationConfig.from_yaml("a.yaml", environment=environment)


class Proxy:
    """Passes `isinstance` for the object that it wraps, like `wrapt.ObjectProxy`."""

    def __init__(self, wrapped):
        self.wrapped, self.used = wrapped, set()

    @property
    def __class__(self):
        return type(self.wrapped)

    def __getattr__(self, name):
        self.used.add(name)
        return getattr(self.wrapped, name)


@pytest.mark.parametrize("is_durable", [False, True])
async def test_a_built_in_store_and_lock_manager_are_called_through_a_proxy(is_durable, tmp_path):
    store = Proxy(FileStore(tmp_path / "rows") if is_durable else MemoryStore())
    async with unanimity.LocalLockManager() as locks:
        service = CoordinationService({"rows": store}, None, Proxy(locks), journal="memory:")
        async with service:
            store.used.clear()
            async with service.transaction() as tx:
                tx.on("rows").put("key", b"one")
            assert await store.get("key") == b"one"
    assert {"prepare_transaction", "commit_transaction"} <= store.used


@pytest.mark.xfail(
    strict=True,
    raises=TypeError,
    reason="a signature does not tell where a constructor passes its *args and **kwargs",
)
def test_from_config_passes_through_a_subclass_to_the_constructor_of_the_interface():
    class Five(CoordinationService):
        def __init__(self, stores, consensus, lock_manager, event_bus, metrics_collector):
            super().__init__(stores, consensus, lock_manager, event_bus, metrics_collector)

    class PassesOn(Five):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)

    PassesOn.from_config({"journal": "memory:"}, {})
