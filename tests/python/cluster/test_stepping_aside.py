"""A service that loses only one dependency does not block the others, and returns by itself."""

from __future__ import annotations

import asyncio
import json
import sys
from asyncio.subprocess import PIPE
from collections import Counter
from contextlib import AsyncExitStack, closing, suppress

import pytest

from ledger import request
from servers.server_places import free_ports
from unanimity import (
    CommitResult,
    CoordinationService,
    CoordinationType,
    OperationResult,
    PostgresStore,
    PrepareResult,
    RaftConsensusService,
    durable,
)
from unanimity._base.ids import this_process
from unanimity._operate.control import deployment
from waiting import until

STORES = ["left", "right"]
TWO_PHASE, SAGA = CoordinationType.TWO_PHASE_COMMIT, CoordinationType.SAGA_ORCHESTRATION
SECONDS = 90


class Store:
    """Records which service has made each call. A call for an id in `gates` waits for its event."""

    compensable_operations = ("add",)

    def __init__(self, name, service, world):
        self.store_name, self.service, self.world = name, service, world

    async def call(self, work, id):
        self.world.calls[id, work, self.store_name, self.service] += 1
        if (gate := self.world.gates.get(id)) and self.service == "c":
            await gate.wait()

    async def prepare_transaction(self, request):
        await self.call("prepare", request.transaction_id)
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, transaction_id):
        await self.call("commit", transaction_id)
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, transaction_id):
        await self.call("abort", transaction_id)

    async def execute_operation(self, request):
        await self.call("execute", request.transaction_id)
        return OperationResult(self.store_name, "SUCCESS")

    async def apply_event(self, event):
        await self.call("apply", event.stream_id)

    async def compensate_operation(self, request):
        await self.call("compensate", request.transaction_id)
        return OperationResult(self.store_name, "SUCCESS")


class World(AsyncExitStack):
    """Services whose packets to a dependency vanish while `cut` has the pair of their names."""

    def __init__(self, folder, postgres, zookeeper):
        super().__init__()
        self.folder, self.postgres, self.zookeeper = folder, postgres, zookeeper
        self.cut, self.calls, self.gates, self.services = set(), Counter(), {}, {}
        # A connection waits while it is sending these bytes.
        self.slow = b""

    async def link(self, target, *routes):
        async def pump(reader, writer):
            # TCP would repeat what was lost, so the bytes are only delayed.
            with suppress(OSError), closing(writer):
                while True:
                    data = await reader.read(1 << 16)
                    while self.cut.intersection(routes) or (self.slow and self.slow in data):
                        await asyncio.sleep(0.05)
                    if not data:
                        return
                    writer.write(data)

        async def serve(reader, writer):
            with suppress(OSError, asyncio.CancelledError), closing(writer):
                back, out = await asyncio.open_connection("127.0.0.1", target)
                await asyncio.gather(pump(reader, out), pump(back, writer))

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        self.callback(server.close)
        return server.sockets[0].getsockname()[1]

    async def start(self, names, has_cluster=False, settings=(), **options):
        dsn, nodes = self.postgres.dsn(self.postgres.create_database()), {}
        self.ports = ports = dict(zip(names, free_ports(len(names)), strict=True))
        for own in names if has_cluster else ():
            far = {
                it: await self.link(port, (own, "consensus"), (it, "consensus"), (it, "port"))
                for it, port in ports.items()
            }
            members = [f"{it}=127.0.0.1:{(ports if it == own else far)[it]}" for it in names]
            nodes[own] = RaftConsensusService(own, members, 1500, 300, data_dir=self.folder / own)
            self.push_async_callback(nodes[own].close)
        await asyncio.gather(*(node.start() for node in nodes.values()))
        for own in names:
            journal = await self.link(self.postgres.port, (own, "journal"))
            locks = await self.link(self.zookeeper.port, (own, "lock_manager"))
            zookeeper = {
                "connection_string": f"127.0.0.1:{locks}",
                "session_timeout_ms": 10_000,
                "lock_root_path": f"/{self.folder.name}",
            }
            config = {
                "journal": dsn.replace(f":{self.postgres.port}", f":{journal}"),
                "lock_manager": {"zookeeper": zookeeper},
                "timeouts": {"drain_seconds": 1},
                **dict(settings),
            }
            file = self.folder / f"{own}.yaml"
            file.write_text(json.dumps({"coordination_service": config}))
            stores = {it: Store(it, own, self) for it in STORES}
            service = CoordinationService.from_config(
                file, stores, consensus_service=nodes.get(own), **options
            )
            self.services[own] = await self.enter_async_context(service)
            await self.commit(own, f"first-{own}")
        self.callback(self.cut.clear)
        return self.services.values()

    def send(self, service, id, key, kind=TWO_PHASE, timeout=SECONDS):
        operations = [{"store": it, "type": "add", "key": key} for it in STORES]
        fields = {"operations": operations, "timeout_seconds": timeout, "coordination_type": kind}
        work = request(id, consistency_level="strong", **fields)
        return asyncio.ensure_future(self.services[service].coordinate_transaction(work))

    async def commit(self, service, key):
        ids = (f"{key}-{service}-{number}" for number in range(1000))

        async def commits():
            return (await self.send(service, next(ids), key, timeout=5)).success

        await until(commits, f"a commit of {key}", SECONDS)

    async def hold(self, id, kind):
        """Send a request to c, and wait until it is in a call."""
        self.gates[id] = asyncio.Event()
        sent = self.send("c", id, id, kind)
        await until(lambda: self.count(id), "the first call")
        return sent

    def count(self, id, work=None, service=None):
        calls = (it for it in self.calls.elements() if it[0] == id)
        return sum(work in (None, it[1]) and service in (None, it[3]) for it in calls)

    async def aside(self, name):
        def has_stepped_aside():
            return any("stepped aside" in it[1] for it in engine.unreachable())

        engine = await self.services[name]._ready()
        await until(has_stepped_aside, f"{name} stepping aside", SECONDS)

    def open_gates(self):
        for gate in self.gates.values():
            gate.set()


@pytest.fixture
def world(tmp_path, postgres, zookeeper):
    return World(tmp_path, postgres, zookeeper)


@pytest.mark.long
async def test_a_service_without_the_cluster_hands_over_its_work_and_returns(world):
    async with world:
        a, _, c = await world.start("abc", has_cluster=True)
        sent = [await world.hold("ada", TWO_PHASE), await world.hold("bob", SAGA)]
        world.cut.add(("c", "consensus"))
        world.open_gates()

        async def names_the_key():
            causes = [it.why for it in await c.stuck(after_seconds=0)]
            return any("cannot reach the cluster" in it and "left/ada" in it for it in causes)

        await until(names_the_key, "the report of the blocked key", SECONDS)
        assert not await c.ready()
        for key in ("ada", "bob"):
            await world.commit("a", key)
        for result in await asyncio.gather(*sent):
            status = await a.get_coordination_status(result.coordination_id)
            assert result.final_state == status.final_state

        refused = await world.send("c", "late", "eve", timeout=2)
        assert (refused.code, world.count("late")) == ("transaction.aborted.queue", 0)
        assert "cannot reach the cluster" in refused.error_message
        waiting = world.send("c", "late", "eve")
        await world.commit("a", "eve")
        eventual = CoordinationType.EVENTUAL_CONSISTENCY
        assert (await world.send("c", "needs-no-cluster", "zoe", eventual)).success
        for number in range(6):
            id = f"route-{number}"
            assert (await world.send("a", id, id, CoordinationType.SAGA_CHOREOGRAPHY)).success
            assert world.count(id, service="c") == 0

        world.cut.clear()
        assert (await waiting).success
        await until(c.ready, "the return of c")


@pytest.mark.long
async def test_another_machine_names_the_service_its_dependency_and_its_keys(world, monkeypatch):
    async with world:
        await world.start("abc", has_cluster=True)
        sent = await world.hold("ada", SAGA)
        world.cut.add(("c", "consensus"))
        monkeypatch.setattr(deployment, "running_services", lambda *_, **__: [])
        journal = json.loads((world.folder / "a.yaml").read_text())["coordination_service"]

        def look():
            with closing(deployment.Deployment(journal["journal"])) as elsewhere:
                return [str(it) for it in elsewhere.problems()], elsewhere.open_work(0).stuck

        async def is_reported():
            return (await asyncio.to_thread(look))[0]

        await until(is_reported, "the report", SECONDS)
        (problem,), stuck = await asyncio.to_thread(look)
        cause = f"the service in process {this_process()} cannot reach the cluster"
        assert problem.endswith(cause)
        assert {it.why for it in stuck} == {f"{cause}, and keeps left/ada, right/ada locked"}
        assert "ada" in [it.coordination_id for it in stuck]
        world.cut.clear()
        world.open_gates()
        await sent


@pytest.mark.long
async def test_a_leader_whose_port_is_blocked_hands_over_its_leadership(world):
    async with world:
        await world.start("abc", has_cluster=True)
        old = world.services["a"].consensus.leader_id
        others = [it for it in "abc" if it != old]
        world.cut.add((old, "port"))
        for name in others:
            await world.commit(name, "ada")
        await world.aside(old)
        assert {world.services[it].consensus.leader_id for it in others} < set(others)
        world.cut.clear()
        await world.commit(old, "ada")


@pytest.mark.long
async def test_doctor_on_another_machine_names_a_service_without_the_journal(world):
    async with world:
        await world.start("abc", has_cluster=True)
        file = world.folder / "elsewhere.yaml"
        config = json.loads((world.folder / "a.yaml").read_text())
        nodes = [f"{name}=127.0.0.1:{port}" for name, port in world.ports.items()]
        config["coordination_service"]["consensus"] = {"cluster_nodes": nodes}
        file.write_text(json.dumps(config))

        async def doctor():
            command = ("-m", "unanimity", "doctor", "--config", file)
            process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=PIPE)
            words = (await process.communicate())[0].decode().split()
            return process.returncode, " ".join(words)

        async def is_named():
            code, text = await doctor()
            return code == 1 and f"{this_process()} cannot use the journal" in text

        async def passes():
            return (await doctor())[0] == 0

        assert await passes()
        world.cut.add(("c", "journal"))
        await until(is_named, "the report", SECONDS)
        world.cut.clear()
        await until(passes, "the end of the report", SECONDS)


@pytest.mark.long
async def test_a_failed_probe_does_not_keep_a_node_reporting_a_lost_journal(world):
    async with world:
        # The alerts would probe again.
        settings = {"monitoring": {"alerts": {"enabled": False}}}
        await world.start("a", has_cluster=True, settings=settings)
        service = world.services["a"]

        async def is_reported():
            return (await service.consensus.status())["without_journal"] is not None

        async def has_ended():
            return not await is_reported()

        world.cut.add(("a", "journal"))
        await until(is_reported, "the report", SECONDS)
        await asyncio.gather(service.overview(), service.ready(), return_exceptions=True)
        world.cut.clear()
        await until(has_ended, "the end of the report", SECONDS)


@pytest.mark.long
async def test_no_work_moves_if_every_service_has_lost_the_cluster(world):
    async with world:
        await world.start("abc", has_cluster=True)
        sent = await world.hold("ada", TWO_PHASE)
        world.cut.update((it, "consensus") for it in "abc")
        world.open_gates()
        for name in "abc":
            await world.aside(name)
        assert not (await world.send("a", "late", "ada", timeout=5)).success
        world.cut.clear()
        await sent
        await world.commit("a", "ada")
        assert world.count("ada") == world.count("ada", service="c")


@pytest.mark.long
async def test_a_service_without_the_journal_keeps_a_key_only_during_its_calls(world):
    async with world:
        a, c = await world.start("ac")
        sent = [await world.hold("ada", TWO_PHASE), await world.hold("bob", SAGA)]

        async def block():
            async with c.transaction("eve", timeout_seconds=SECONDS) as tx:
                await tx.lock("left", "eve")
                tx.add("left", "add", key="eve")

        world.gates["eve"] = asyncio.Event()
        locking = asyncio.ensure_future(block())
        await until(lambda: world.count("eve"), "the block's prepare")
        world.cut.add(("c", "journal"))
        world.gates["ada"].set()
        world.gates["eve"].set()
        for key in ("ada", "eve"):
            await world.commit("a", key)
        blocked = await world.send("a", "blocked", "bob", timeout=5)
        assert blocked.code == "transaction.aborted.lock_timeout"
        world.open_gates()
        await world.commit("a", "bob")
        refused = await world.send("c", "late", "zoe")
        assert refused.code == "request.journal_unavailable"

        world.cut.clear()
        for result in await asyncio.gather(*sent):
            status = await a.get_coordination_status(result.coordination_id)
            assert result.final_state == status.final_state
        await asyncio.gather(locking, return_exceptions=True)
        await world.commit("c", "bob")
        assert world.count("bob", "execute", "c") == 1
        assert world.count("ada", "commit") in (0, world.count("ada") - 2)


@pytest.mark.long
async def test_a_run_outlasts_an_outage_of_the_cluster(world):
    attempts = []

    @durable.transaction()
    async def debit(tx) -> None:
        attempts.append(None)
        await tx.lock("left", "ada")
        for store in STORES:
            tx.add(store, "add", key="ada")

    @durable.workflow
    async def pay() -> None:
        await debit()

    async with world:
        services = await world.start("abc", has_cluster=True, workflows=[pay])
        world.cut.update((it, "consensus") for it in "abc")
        for name in "abc":
            await world.aside(name)
        run = await next(iter(services)).start_workflow(pay)
        await until(lambda: len(attempts) > 8, "more than the usual attempts", SECONDS)
        world.cut.clear()
        await run.result()


@pytest.mark.long
async def test_the_only_service_resumes_its_work_when_the_journal_returns(world):
    async with world:
        (c,) = await world.start("c")
        sent = [await world.hold("ada", TWO_PHASE), await world.hold("bob", SAGA)]
        world.cut.add(("c", "journal"))
        world.open_gates()
        await world.aside("c")
        rival = await c.lock_manager.acquire_lock("left/bob", "exclusive", "rival", 3)
        assert not rival.acquired
        world.cut.clear()
        assert [it.success for it in await asyncio.gather(*sent)] == [True, True]
        assert (world.count("ada"), world.count("bob")) == (4, 2)
        for key in ("ada", "bob"):
            await world.commit("c", key)


@pytest.mark.long
@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@pytest.mark.parametrize("kind", list(CoordinationType))
async def test_a_caller_does_not_wait_for_the_journal_beyond_its_timeout(world, kind, consistency):
    async with world:
        (c,) = await world.start("c")
        world.gates["ada"] = asyncio.Event()
        subject = "stream" if kind is CoordinationType.EVENT_SOURCING else "key"
        operations = [{"store": "left", "type": "add", subject: "ada"}]
        fields = {"coordination_type": kind, "consistency_level": consistency}
        work = request("ada", "left", operations=operations, timeout_seconds=5, **fields)
        sent = asyncio.ensure_future(c.coordinate_transaction(work))
        await until(lambda: world.count("ada"), "the first call")
        world.cut.add(("c", "journal"))
        world.open_gates()
        result = await asyncio.wait_for(sent, 30)
        assert result.success or result.outcome.name == "UNKNOWN"
        world.cut.clear()
        assert (await c.wait_for("ada")).success


@pytest.mark.long
async def test_a_service_without_the_lock_server_leaves_the_steps_on_the_bus(world):
    async with world:
        _, c = await world.start("ac")
        world.cut.add(("c", "lock_manager"))
        world.send("c", "ada", "ada")
        kind = CoordinationType.SAGA_CHOREOGRAPHY
        sent = [world.send("a", f"route-{it}", f"key-{it}", kind) for it in range(10)]
        assert all(it.success for it in await asyncio.gather(*sent))
        await world.aside("c")
        assert not await c.ready()
        world.cut.clear()
        await world.commit("c", "ada")
        await until(c.ready, "the return of c")


@pytest.mark.long
async def test_a_service_whose_readers_are_all_busy_does_not_step_aside(world):
    pool = {"connection_pool": {"min_connections": 3, "max_connections": 3}}
    async with world:
        (c,) = await world.start("c", settings={"database": pool})
        engine, sent = await c._ready(), await world.hold("ada", SAGA)
        world.slow = b"a-slow-query"
        queries = [asyncio.ensure_future(c.history(store="a-slow-query")) for _ in range(3)]
        # Each query occupies the only reader until its timeout of 15 seconds.
        while not queries[1].done():
            assert not engine.unreachable()
            await asyncio.wait(queries[1:2], timeout=0.2)
        world.slow = b""
        await asyncio.gather(*queries, return_exceptions=True)
        world.open_gates()
        assert (await sent).success


async def test_the_server_has_keepalives_before_and_after_a_transaction(postgres, make_service):
    store = PostgresStore(
        postgres.database_with("CREATE TABLE seen (idle text)"), max_connections=2
    )
    idle = "SELECT current_setting('tcp_keepalives_idle') AS idle"
    async with make_service({"shop": store}) as service:
        for _ in range(3):
            assert (await store.fetch(idle))[0]["idle"] == "10"
            async with service.transaction() as tx:
                tx.on("shop").execute(f"INSERT INTO seen {idle}")
        assert [it["idle"] for it in await store.fetch("SELECT idle FROM seen")] == ["10"] * 3
