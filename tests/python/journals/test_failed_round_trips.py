"""A request takes effect once, whichever message between a process and its journal is lost."""

import asyncio
import contextlib
import sys
from collections import Counter
from functools import partial

import pytest

import forked
import suite
from faulty.wire_faults import WireFaults
from oracles.counted_requests import (
    EXPECTED,
    check_effects,
    counting_service,
    gates,
    order,
    request_until_done,
    seen,
)
from servers.journal_databases import journal_database
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationService,
    LockError,
    MemoryStore,
    PostgresEventBus,
    PostgresLockManager,
    PostgresStore,
    UnanimityError,
    durable,
)
from waiting import until
from workflow_journals import quick_suspension as quick_suspension
from workflow_journals import until_suspended

SITUATIONS = ["new", "finished", "finished elsewhere", "open", "open elsewhere"]
FAULTS = ["cut", pytest.param("restart", marks=pytest.mark.long)]


@pytest.fixture(params=suite.sized(gate=FAULTS, long=suite.rotated(FAULTS, every=2)))
def faults(request):
    """A server, and a proxy in front of it that has not been entered."""
    if request.param == "cut":
        server = request.getfixturevalue("postgres")
        each_message = suite.sized(gate=False, long=True)
        yield server, WireFaults(server, each_message=each_message, restarts=False)
    else:
        with PostgresCluster() as server:
            yield server, WireFaults(server, each_message=False, restarts=True)


@pytest.mark.parametrize(
    ("kind", "situation"),
    [
        pytest.param(kind, situation, marks=() if in_gate else pytest.mark.long)
        for kind in EXPECTED
        for situation in SITUATIONS
        for in_gate in [
            situation == "finished"
            or (kind, situation)
            in {
                ("two_phase_commit", "new"),
                ("saga_orchestration", "new"),
                ("event_sourcing", "new"),
                ("saga_orchestration", "finished elsewhere"),
            }
        ]
    ],
)
async def test_a_request_takes_effect_once(faults, kind, situation):
    server, proxy = faults
    database = journal_database(server)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(proxy)
        first = service = await stack.enter_async_context(counting_service(proxy.dsn(database)))
        if situation.endswith("elsewhere"):
            first = await stack.enter_async_context(counting_service(server.dsn(database)))
        if is_finished := situation.startswith("finished"):
            await request_until_done(first, kind, "finished")
            await first.wait_for("finished", 60)
        async for new_id, failing in proxy.sweep():
            id, earlier = "finished" if is_finished else new_id, []
            if situation.startswith("open"):
                gates[id] = asyncio.Event()
                earlier.append(asyncio.ensure_future(request_until_done(first, kind, id)))
                await until(lambda id=id: seen.get(id))
            with failing():
                repeat = asyncio.ensure_future(request_until_done(service, kind, id))
                if earlier:
                    # The journal serves this query after the write of the repeated request.
                    await asyncio.sleep(0)
                    await service.describe("unknown")
                    gates[id].set()
                await asyncio.gather(repeat, *earlier)
        await check_effects(first, kind)


@pytest.mark.long
async def test_a_lost_adoption_is_repeated(faults):
    server, proxy = faults
    database = journal_database(server)
    async with proxy, counting_service(proxy.dsn(database)) as service:
        # The test decides when the other service's run is adopted.
        async for id, failing in proxy.sweep():
            other = CoordinationService({}, journal=server.dsn(database), workflows=[waiting_order])
            async with other:
                await other.start_workflow(waiting_order, id, id=id)
            with failing(), contextlib.suppress(UnanimityError):
                await service.recover()
            await request_until_done(service, "workflow", id)
        await check_effects(service, "workflow")


@durable.workflow(name=order.name)
async def waiting_order(id: str) -> str:
    await asyncio.Future()


@pytest.mark.parametrize("is_pooler", [False, True])
async def test_a_message_whose_confirmation_is_lost_counts_as_delivered(faults, is_pooler):
    @durable.workflow
    async def listener():
        return await durable.receive("word")

    server, proxy = faults
    proxy.is_pooler = is_pooler
    database = journal_database(server)
    async with (
        proxy,
        CoordinationService({}, journal=server.dsn(database), workflows=[listener]) as worker,
        CoordinationService({}, journal=proxy.dsn(database), workflows=[]) as web,
    ):
        async for id, failing in proxy.sweep():
            run = await worker.start_workflow(listener, id=id)
            with failing():
                assert await web.send(id, "word", id) is True
            assert await run.result(timeout=60) == id
    messages = "SELECT run_id FROM workflow_records WHERE kind = 'message'"
    assert server.query(database, messages + " GROUP BY 1 HAVING count(*) > 1") == []


@pytest.mark.parametrize(
    "failing_process",
    [
        "the only one",
        *(
            pytest.param(it, marks=pytest.mark.long)
            for it in ("the queue's owner", "another worker", "the producer", "a suspending one")
        ),
    ],
)
async def test_a_queued_run_takes_effect_once_and_frees_its_slots(faults, failing_process, request):
    steps = Counter()

    @durable.step(queue=durable.Queue("steps", max_running=1))
    async def work(id: str):
        steps[id] += 1

    @durable.workflow(queue=durable.Queue("runs", max_running=1, max_starts=999, per_seconds=1))
    async def job(id: str):
        await work(id)

    server, proxy = faults
    database = journal_database(server)
    if failing_process == "a suspending one":
        request.getfixturevalue("quick_suspension")
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(proxy)
        # The first service owns the queues, and the last one starts the runs.
        for via, workflows in {
            "the queue's owner": [(proxy, [job]), (server, [])],
            "another worker": [(server, [job]), (proxy, [job])],
            "the producer": [(server, [job]), (proxy, [])],
        }.get(failing_process, [(proxy, [job])]):
            service = CoordinationService({}, journal=via.dsn(database), workflows=workflows)
            await stack.enter_async_context(service)
            await (await service.start_workflow(job, f"first {len(steps)}")).result()
        # Polling through the proxy would add its own messages to the sweep.
        observer = CoordinationService({}, journal=server.dsn(database))
        stack.push_async_callback(observer.close)
        async for id, failing in proxy.sweep():
            with failing():
                await (await service.start_workflow(job, id, id=id)).result(timeout=60)
                if failing_process == "a suspending one":
                    await until_suspended(observer, "unanimity.queue/runs", "unanimity.queue/steps")

        async def are_empty():
            return [(it.waiting, it.running) for it in await service.queues()] == [(0, 0)] * 2

        await until(are_empty)
    assert set(steps.values()) == {1}


@pytest.mark.parametrize("kind", EXPECTED)
@pytest.mark.sampled(every=4)
def test_a_request_takes_effect_once_if_the_journal_file_cannot_grow(kind, tmp_path):
    program = suite.SUPPORT / "programs/failed_writes_program.py"
    forked.run([sys.executable, program, kind, tmp_path / "journal.db"], check=True)


@pytest.mark.parametrize("mode", ["prepared", "last resource", "saga"])
async def test_a_store_applies_a_change_once(faults, mode, tmp_path):
    server, proxy = faults
    database = server.database_with("CREATE TABLE entries (id text)").rpartition("/")[2]
    kind = "saga_orchestration" if mode == "saga" else "two_phase_commit"
    fields = {"compensation": None} if mode == "saga" else {}
    async with proxy:
        rows = PostgresStore(proxy.dsn(database), last_resource=mode == "last resource")
        stores, committed = {"rows": rows, "cache": MemoryStore()}, []
        async with CoordinationService(stores, journal=str(tmp_path / "journal.db")) as service:
            async for id, failing in proxy.sweep():
                with failing(), contextlib.suppress(UnanimityError):
                    async with service.transaction(id, coordination_type=kind) as tx:
                        statement = f"INSERT INTO entries VALUES ('{id}')"
                        tx.add("rows", "execute", statement=statement, **fields)
                        tx.add("cache", "put", key=id, value=1, **fields)
                has_committed = (await service.wait_for(id, 60)).success
                committed += [id] * has_committed
                assert (await stores["cache"].get(id) == 1) == has_committed
            await until(lambda: not server.prepared())
    assert sorted(id for (id,) in server.query(database, "TABLE entries")) == sorted(committed)


async def test_the_outbox_runs_each_row_once(faults, tmp_path):
    server, proxy = faults
    database = server.create_database()
    async with proxy:
        counting = counting_service("memory:").stores
        stores = {**counting, "rows": PostgresStore(proxy.dsn(database), serves_outbox=True)}
        async with CoordinationService(stores, journal=str(tmp_path / "journal.db")) as service:
            operations = '[{"store": "left", "type": "put"}, {"store": "right", "type": "put"}]'

            def has_no_rows(statement):
                # The proxy may be restarting the server.
                with contextlib.suppress(RuntimeError):
                    return not server.query(database, statement)

            async for id, failing in proxy.sweep():
                insert = (
                    "INSERT INTO unanimity_outbox (id, participating_stores, operations) "
                    f"""VALUES ('{id}', '["left", "right"]', '{operations}') """
                    "ON CONFLICT DO NOTHING"
                )
                with failing():
                    for statement in (insert, "SELECT id FROM unanimity_outbox"):
                        await until(partial(asyncio.to_thread, has_no_rows, statement))
                await until(lambda id=id: seen.get(id))
            await check_effects(service, "eventual_consistency")


async def test_a_lock_has_one_holder_and_is_released(faults):
    server, proxy = faults
    database = journal_database(server)

    def service_on(dsn):
        return CoordinationService({}, journal="memory:", lock_manager=PostgresLockManager(dsn))

    async with (
        proxy,
        service_on(proxy.dsn(database)) as one,
        service_on(server.dsn(database)) as two,
    ):
        async with one.lock("connect"):
            pass
        async for id, failing in proxy.sweep():
            with failing():
                async with one.lock(id, timeout_seconds=60):
                    with pytest.raises(LockError):
                        async with two.lock(id, timeout_seconds=0.01):
                            pass
            async with two.lock(id, timeout_seconds=60):
                pass


async def test_the_bus_delivers_each_published_event_in_order(faults):
    server, proxy = faults
    database, published, received = journal_database(server), [], []

    async def handle(event):
        received.append(event["name"])

    async with (
        proxy,
        PostgresEventBus(proxy.dsn(database)) as bus,
        await bus.subscribe("PAID", handle, group="shipping"),
    ):
        async for id, failing in proxy.sweep():
            with failing():
                await bus.publish_event({"type": "PAID", "name": id})
                published.append(id)
                await until(lambda id=id: id in received)
    # Delivery is at least once.
    assert list(dict.fromkeys(received)) == published


async def test_a_start_is_not_acknowledged_before_the_standby_has_it():
    with contextlib.ExitStack() as servers:
        primary, standby = PostgresCluster(), PostgresCluster()
        servers.callback(standby.close)
        standby.follow(primary)
        servers.enter_context(primary)
        async with counting_service(primary.dsn()) as service:

            def waiting_commits():
                sql = "SELECT query FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                return [query for query, *_ in primary.query("postgres", sql)]

            await request_until_done(service, "workflow", "first")
            primary.query("postgres", "ALTER SYSTEM SET synchronous_standby_names = '*'")
            primary.query("postgres", "SELECT pg_reload_conf()")
            await until(waiting_commits)
            start = asyncio.ensure_future(service.start_workflow(order, "second", id="second"))
            await until(lambda: any("coordination_transactions" in it for it in waiting_commits()))
            primary.kill()
            await asyncio.to_thread(primary.start)
            await until(lambda: start.done() or any("DO $$" in it for it in waiting_commits()))
            assert not start.done()
            assert not seen.get("second")
            await asyncio.to_thread(standby.start)
            await request_until_done(service, "workflow", "second")
            await start
            await check_effects(service, "workflow")


async def test_the_checker_detects_a_planted_repetition(tmp_path):
    async with counting_service(str(tmp_path / "journal.db")) as service:
        await request_until_done(service, "two_phase_commit", "once")
        await service.stores["left"].commit_transaction("once")
        await until(lambda: seen["once"]["commit left"] == 2, "both commits")
        with pytest.raises(AssertionError, match="'commit left': 2"):
            await check_effects(service, "two_phase_commit")
