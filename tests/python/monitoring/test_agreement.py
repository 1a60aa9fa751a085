"""Every report has the same runs, locks and stores, in a process that owns none of them."""

from __future__ import annotations

import asyncio
import json
import random
import re
from collections import Counter
from contextlib import AsyncExitStack
from contextvars import Context
from dataclasses import replace

import pytest

import suite
from operating.alert_recorder import Heard
from operating.cli_journals import run
from operating.console_client import Outline, console
from operating.metric_readings import Reading, reading_when
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Inspector,
    MemoryStore,
    Participant,
    Permanent,
    PrepareResult,
    RaftConsensusService,
    ZooKeeperLockManager,
    durable,
)
from unanimity._observe import run_gauges
from unanimity._observe.history.census import OPEN_STATES, RUN_STATES, Census
from unanimity._observe.run_gauges import NAMES_MAX
from unanimity.cli.journal import open_reader
from waiting import until

HOUR = 3_600
charges: list[str] = []
ALERTS = {
    "evaluation_interval_seconds": 0.5,
    "parked_age_threshold_seconds": 0.01,
    "backlog_age_threshold_seconds": 0.01,
}


async def hang() -> None:
    await asyncio.Event().wait()


@durable.step
async def work() -> None:
    await hang()


@durable.step(compensation=hang)
async def reserve() -> None: ...


@durable.step(pivot=True)
async def charge(hangs: bool = False) -> None:
    charges.append(durable.run_id())
    if hangs:
        await hang()


@durable.step(max_retries=0)
async def reject() -> None:
    raise ValueError("no such street")


@durable.step(max_retries=5, backoff=durable.Backoff(first_seconds=HOUR, max_seconds=HOUR))
async def flaky() -> None:
    raise ValueError("try later")


@durable.workflow
async def job(*actions: str) -> None:
    for action in actions:
        if action == "bug":
            raise NameError("name 'adress' is not defined")
        await ACTIONS[action]()


ACTIONS = {
    **{"work": work, "reserve": reserve, "charge": charge, "reject": reject, "flaky": flaky},
    "receive": lambda: durable.receive("go"),
    "charging": lambda: charge(True),
    "child": lambda: job("charge", "receive"),
}


@durable.workflow(queue=durable.Queue("imports", max_running=1))
async def ingest(hangs: bool = True) -> None:
    if hangs:
        await work()


@durable.workflow(key="name", debounce_seconds=HOUR)
async def index(name: str) -> None: ...


@pytest.fixture(params=["file", "postgres", "cluster"])
async def journal(request, tmp_path):
    """Functions that return `--journal` for the latest service, and that start another one."""
    async with AsyncExitStack() as stack:
        where, nodes = str(tmp_path / "journal.db"), []
        if request.param in ("postgres", "original"):
            postgres = request.getfixturevalue("postgres")
            where = journal_dsn(postgres)
        if request.param in ("cluster", "original"):
            members = [f"{it}=127.0.0.1:{n}" for it, n in zip("abc", free_ports(3), strict=True)]
            for name in "abc":
                # Frequent snapshots spread the runs over the memory and the archive.
                node = RaftConsensusService(
                    name,
                    members,
                    3_000,
                    100,
                    data_dir=tmp_path / name,
                    log_compaction_threshold=20,
                    secret="s" * 32,
                )
                nodes.append(await stack.enter_async_context(node))

        async def start(workflows, alerts=None, timeouts=None, **stores):
            config = {
                "timeouts": {"drain_seconds": 0},
                "monitoring": {"alerts": ALERTS if alerts else {"enabled": False}},
            }
            config["timeouts"] |= timeouts or {}
            more = {"workflows": workflows, "config": config, "alerting_service": alerts}
            if request.param == "original":
                locks = ZooKeeperLockManager(
                    request.getfixturevalue("zookeeper").hosts, f"/{tmp_path.name}"
                )
                more |= {"journal": where, "lock_manager": await stack.enter_async_context(locks)}
            service = (
                CoordinationService(stores, nodes.pop(0), **more)
                if nodes
                else CoordinationService(stores, journal=where, **more)
            )
            return await stack.enter_async_context(service)

        is_cluster = request.param == "cluster"
        yield lambda: str(tmp_path / "cba"[len(nodes)]) if is_cluster else where, start


async def reach(service, states):
    async def are_reached():
        runs = service.list_workflows(state=RUN_STATES)
        return states.items() <= {(it.id, it.state) async for it in runs}

    await until(are_reached)


async def fill(worker):
    """Bring runs into every state but "orphaned". Returns the workflow and the state of each."""
    chance, runs = random.Random(suite.seed()), {}

    async def add(service, state, workflow, *args, count=None):
        ids = [
            (await service.start_workflow(workflow, *args)).id
            for _ in range(count or chance.randint(1, 3))
        ]
        await reach(service, dict.fromkeys(ids, state))
        runs.update(dict.fromkeys(ids, (workflow.name, state)))
        return ids

    worker._coordinator.runs().suspend_after(10)
    (id,) = await add(worker, "retrying", job, "flaky", count=1)

    async def is_suspended():
        return (await worker.get_workflow(id).describe()).process is None

    await until(is_suspended)
    await add(worker, "asleep", job, "receive")
    await add(worker, "running", ingest, count=1)
    await add(worker, "queued", ingest)
    (first,) = await add(worker, "queued", index, "a", count=1)
    await add(worker, "queued", index, "a", count=1)
    runs[first] = "index", "joined"
    worker._coordinator.runs().suspend_after(HOUR * 1000)
    for state, *actions in (
        *(("completed",), ("failed", "reject"), ("waiting", "receive"), ("retrying", "flaky")),
        *(("parked", "bug"), ("parked", "charge", "reject"), ("undoing", "reserve", "reject")),
    ):
        await add(worker, state, job, *actions)
    return runs


async def check_service(observer, runs):
    found, counts = await observer.stuck(after_seconds=0), Counter(runs.values())
    stuck = {it.coordination_id.partition("//")[0]: it.state for it in found}
    assert stuck == {
        id: state
        for id, (_, state) in runs.items()
        if id in stuck or state in ("parked", "retrying", "orphaned")
    }
    metrics = Reading(observer.metrics.render())
    assert (
        metrics.value("coordination_queue_waiting", queue="imports") == counts["ingest", "queued"]
    )
    assert metrics.value("coordination_queue_running", queue="imports") == 1
    assert metrics.value("coordination_queue_oldest_waiting_age_seconds", queue="imports") > 0
    for name, _ in counts:
        for state in OPEN_STATES:
            labels = {"workflow": name, "state": state}
            assert metrics.value("coordination_workflow_open_runs", **labels) == counts[name, state]
            age = metrics.value("coordination_workflow_oldest_run_age_seconds", **labels)
            assert bool(age) == bool(counts[name, state])


def listed(where, *options):
    rows = json.loads(run("list", "--runs", *options, "--json", "--journal", where).stdout)
    return {it["run"]: (it["workflow"], it["state"]) for it in rows}


def check_tools(where, runs):
    """Check the commands and the console, and return the overview."""
    counts = Counter(runs.values())
    status = re.findall(r"^  (\w+) +(\d+)$", run("status", "--journal", where).stdout, re.M)
    assert {state: int(count) for state, count in status} == Counter(it[1] for it in runs.values())
    assert listed(where, "--workflow", "job") == {k: it for k, it in runs.items() if it[0] == "job"}
    with open_reader(where) as reader:
        limited = Census(reader.census(["parked", "completed"], 1), 1)
        assert limited.totals() == {"parked": 1, "completed": 1}
    with console(where) as ask:
        overview = ask("/")
        links = re.findall(r'workflow=(\w+)&amp;state=(\w+)"[^>]*>(\d+)<', overview.body)
        assert {(name, state): int(count) for name, state, count in links} == counts
        for (name, state), count in counts.items():
            text = ask("/workflows", workflow=name, state=state).body
            assert [runs[id] for id in re.findall('"Select (.*?)"', text)] == [
                (name, state)
            ] * count
    assert f"importsactive{counts['ingest', 'queued']}" in Outline(overview).text
    return overview.body


async def test_all_reports_agree_about_runs_in_every_state(journal):
    where, start = journal
    worker = await start([job, ingest, index])
    runs, heard = await fill(worker), Heard()
    states = {id: it[1] for id, it in runs.items()}
    totals, backlog = Counter(states.values()), Counter(runs.values())["ingest", "queued"]
    assert {*totals, "orphaned"} == set(RUN_STATES)

    observer = await start([], alerts=heard)
    await reach(observer, states)
    assert {id: (await observer.get_workflow(id).describe()).state for id in runs} == states
    for state in RUN_STATES:
        assert len([it async for it in observer.list_workflows(state=state)]) == totals[state]
    assert [(it.waiting, it.running) for it in await observer.queues()] == [(backlog, 1)]
    parked = (await heard.hear("parked", "firing"))["details"]
    assert parked["count"] == totals["parked"]
    assert {states[id] for id in parked["coordination_ids"]} == {"parked"}
    assert (await heard.hear("backlog", "firing"))["details"]["queues"] == {"imports": backlog}
    await check_service(observer, runs)
    overview = await asyncio.to_thread(check_tools, where(), runs)
    assert re.search(r"<h1>2 alerts are firing, .*and \d+ runs need an operator</h1>", overview)

    # Any service with `workflows=` would take over the orphans.
    await observer.close()
    await worker.close()
    observer = await start(None)
    runs = await asyncio.to_thread(listed, where())
    assert ("ingest", "orphaned") in runs.values()
    await check_service(observer, runs)
    await asyncio.to_thread(check_tools, where(), runs)


async def test_another_process_reports_a_parked_transaction(journal):
    (_, start), store, heard = journal, Participant("search"), Heard()

    @store.operation("put")
    async def put(_):
        raise Permanent("the index is closed")

    worker, observer = await start(None, search=store), await start(None, alerts=heard)
    kind, operations = CoordinationType.EVENTUAL_CONSISTENCY, [{"store": "search", "type": "put"}]
    await worker.coordinate_transaction(CoordinationRequest("e1", kind, ["search"], operations))
    details = (await heard.hear("parked", "firing"))["details"]
    assert (details["count"], details["coordination_ids"]) == (1, ["e1"])
    assert [(it.kind, it.coordination_id) for it in await observer.stuck()] == [("parked", "e1")]
    assert Reading(observer.metrics.render()).value("coordination_journal_parked_transactions") == 1


async def test_all_reports_agree_about_locks_stores_and_processes(journal):
    (where, start), search = journal, Participant("search")

    @search.operation("put")
    async def put(_):
        raise Permanent("the index is closed")

    service = await start(None, search=search, stock=MemoryStore())
    kind, operations = CoordinationType.EVENTUAL_CONSISTENCY, [{"store": "search", "type": "put"}]
    await service.coordinate_transaction(CoordinationRequest("e1", kind, ["search"], operations))
    await until(service.stuck)
    inspector = Inspector(where())

    def command(*words):
        return run(*words, "--journal", where())

    async def wait_for_report():
        async with service.lock("report"):
            pass

    async def is_waiting():
        return any(it.state == "waiting" for it in await service.locks("report"))

    def check(expected):
        (writer, _), (reader, _) = expected
        rows = json.loads(command("locks", "report", "--json").stdout)
        assert [(it["requester_id"], it["state"]) for it in rows] == expected
        assert json.loads(command("deadlocks", "--json").stdout)["waits"] == {reader: [writer]}
        assert command("pause", "stock", "--reason", "a repair").returncode == 0
        with console(where()) as ask:
            text = Outline(ask("/waits")).text
            for requester, state in expected:
                assert re.search(f"report{re.escape(requester)}.*?exclusive{state}", text)
            assert "a repair" in Outline(ask("/stores")).text
            assert "e1" in Outline(ask("/stuck")).text
            # The console has the journal open.
            status = command("status").stdout
            assert re.search(r"^processes +1$", status, re.M) and "a repair" in status
            assert json.loads(command("top", "--json").stdout)["processes"] == 1
        assert [it["coordination_id"] for it in json.loads(command("stuck", "--json").stdout)] == [
            "e1"
        ]

    async with service.lock("report"):
        waiter = asyncio.create_task(wait_for_report())
        await until(is_waiting)
        locks = await service.locks("report")
        assert await inspector.locks("report") == locks
        await asyncio.to_thread(check, [(it.requester_id, it.state) for it in locks])
    await waiter
    assert [it.coordination_id for it in await inspector.stuck()] == ["e1"]


class Gate(MemoryStore):
    """Its prepare waits for the key "held", and rejects the key "vetoed" slowly."""

    async def prepare_transaction(self, request):
        key = request.operations[0]["key"]
        if key == "held":
            await hang()
        if key == "vetoed":
            await asyncio.sleep(0.05)
            return PrepareResult("gate", "ABORT", "no credit")
        return await super().prepare_transaction(request)


def put_as(user, id, key, *stores):
    operations = [{"store": it, "type": "put", "key": key, "value": "a secret"} for it in stores]
    kind = CoordinationType.TWO_PHASE_COMMIT
    return CoordinationRequest(id, kind, list(stores), operations, 600, metadata={"user": user})


EVERY_JOURNAL = pytest.mark.parametrize(
    "journal",
    ["file", "postgres", "cluster", pytest.param("original", marks=pytest.mark.long)],
    indirect=True,
)
QUESTIONS = [
    ({"metadata": {"user": 7}}, ["late", "vetoed"]),
    ({"metadata": {"user": "7"}, "failure_kind": "lock_timeout"}, ["late"]),
    ({"metadata": {"user": 70}}, []),
    ({"failing_store": "gate"}, ["vetoed"]),
    ({"failure_kind": "invalid"}, ["invalid"]),
]


def check_requests(where):
    """Check that the commands and the console answer the `QUESTIONS`."""
    with console(where) as ask:
        for question, expected in QUESTIONS:
            query = {
                name: "{}={}".format(*it.copy().popitem()) if name == "metadata" else it
                for name, it in question.items()
            }
            options = [f"--{name.replace('_', '-')}={it}" for name, it in query.items()]
            rows = json.loads(run("list", *options, "--json", "--journal", where).stdout)
            assert [it["coordination_id"] for it in rows] == expected
            page = ask("/coordinations", **query).body
            assert re.findall(r'/coordination\?id=(\w+)"', page) == expected
        for id, state in (("late", "refused"), ("waiter", "waiting")):
            assert re.search(f"state +{state}", run("show", id, "--journal", where).stdout)
            assert f"{state} before it started" in Outline(ask("/coordinations", q=id)).text
        assert "late," in ask("/history.csv", state="refused").body
        assert "gateprepare" in Outline(ask("/speed")).text
    assert "raise the limit" in run("list", "--limit=1", "--journal", where).stdout


@pytest.mark.long
@EVERY_JOURNAL
async def test_all_reports_agree_about_failed_refused_and_waiting_requests(journal):
    where, start = journal
    stores = {"gate": Gate(), "stock": MemoryStore()}
    worker = await start(None, timeouts={"lock_acquisition_timeout_seconds": HOUR}, **stores)
    observer, send = await start(None), worker.coordinate_transaction
    inspector = Inspector(where())
    await send(put_as(1, "good", "lamp", "stock"))
    await send(put_as(7, "vetoed", "vetoed", "stock", "gate"))
    await send(put_as(2, "invalid", "lamp", "nowhere"))
    holder = asyncio.create_task(send(put_as(3, "holder", "held", "stock", "gate")))
    await until(lambda: observer.get_coordination_status("holder"))
    late = await send(replace(put_as(7, "late", "held", "stock"), timeout_seconds=1))
    assert late.failure.kind == "lock_timeout"
    waiter = asyncio.create_task(send(put_as(4, "waiter", "held", "stock")))
    await until(lambda: observer.describe("waiter"))

    for reader in (worker, observer, inspector):
        for question, expected in QUESTIONS:
            assert [it.coordination_id for it in await reader.history(**question)] == expected
        refused, waiting = await reader.describe("late"), await reader.describe("waiter")
        assert (refused.has_begun, refused.code, refused.failure) == (
            False,
            late.code,
            late.failure,
        )
        assert not waiting.has_begun and "waiting for a lock" in waiting.error_message
        assert "a secret" not in refused.to_json()
        assert await reader.get_coordination_status("late") is None
        assert [(await reader.history(limit=it)).is_cut for it in (5, 6)] == [True, False]
        slowest = {
            (it.store, it.phase): it.max.total_seconds() for it in (await reader.latency()).stores
        }
        assert slowest["gate", "prepare"] >= 0.04
        assert slowest[None, "lock wait"] >= refused.duration.total_seconds() > 0.5
        assert {it.store for it in (await reader.latency(store="gate")).stores} <= {"gate", None}
    await asyncio.to_thread(check_requests, where())

    # The prepare never ends by itself, and the lock timeout has left its id free.
    assert await observer.abort_coordination("holder", "cancelled by the user")
    assert (await observer.describe("holder")).decision == "ABORT"
    assert "cancelled by the user" in (await holder).error_message
    assert (await waiter).success and not await observer.abort_coordination("waiter", "too late")
    assert (await send(put_as(7, "late", "held", "stock"))).success
    assert (await observer.describe("late")).has_begun


@EVERY_JOURNAL
async def test_any_process_repairs_and_every_action_is_listed(journal):
    (where, start), mail, calls = journal, Participant("mail"), []

    @mail.operation("put")
    async def put(request):
        calls.append(request.transaction_id)
        if calls.count("again") != 2 or request.transaction_id != "again":
            raise Permanent("the provider is down")

    worker = await start(None, mail=mail, stock=MemoryStore())
    other, kind = await start(None), CoordinationType.EVENTUAL_CONSISTENCY
    inspector = Inspector(where())
    for id in ("again", "manual"):
        operations = [{"store": "mail", "type": "put"}]
        await worker.coordinate_transaction(CoordinationRequest(id, kind, ["mail"], operations))

    async def are_parked():
        return len(await inspector.dead_letters()) == 2

    await until(are_parked)
    assert await inspector.dead_letters() == await other.dead_letters()
    assert await other.redrive_all(coordination_id="again", reason="it is back") == 1
    await other.resolve("manual", "commit", "sent by hand")
    assert all([(await other.wait_for(id)).success for id in ("again", "manual")])
    assert Counter(calls) == {"again": 2, "manual": 1}

    async with worker.lock("stock/lamp"):
        # Without the block's context, which would lend it the lock.
        request = put_as(1, "waiter", "lamp", "stock")
        waiter = Context().run(asyncio.create_task, worker.coordinate_transaction(request))
        await until(lambda: other.describe("waiter"))
        done = await asyncio.to_thread(run, "abort", "waiter", "--reason=no", "--journal", where())
        assert done.returncode == 0, done.stderr
        assert (await waiter).code == "transaction.aborted.requested"

    def operators():
        with console(where()) as ask:
            return Outline(ask("/operators")).text

    await worker.close()
    listed = await asyncio.to_thread(operators)
    assert re.findall("no(?=waiter)|sent by hand|it is back", listed) == [
        *("no", "sent by hand", "it is back")
    ]


async def test_an_inspector_reads_streams_and_projections(journal):
    (where, start), seen = journal, []

    class Balances:
        def apply_event(self, event):
            seen.append(event)

    service = await start(None, balances=Balances())
    async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
        for amount in (5, 6, 7):
            tx.add("balances", "deposited", stream="ada", data={"amount": amount})
    inspector = Inspector(where())
    assert await inspector.read_stream("ada") == await service.read_stream("ada") == seen
    assert [it.version for it in await inspector.read_stream("ada", 2, 1)] == [2]

    async def has_caught_up():
        return [(it.store_name, it.position) for it in await inspector.projections()] == [
            ("balances", seen[-1].global_position)
        ]

    await until(has_caught_up)


async def test_a_gauge_says_when_counting_has_stopped(make_service, monkeypatch):
    monkeypatch.setattr(run_gauges, "COUNT_MAX", 2)
    async with make_service({}, workflows=[]) as service:
        for name in "aaab":
            await service.start_workflow(durable.remote(name))
        gauge = "coordination_workflow_open_runs_capped"
        await reading_when(
            service.metrics, lambda it: [it.value(gauge, workflow=name) for name in "ab"] == [1, 0]
        )


async def test_finished_runs_are_measured_by_workflow_and_queue(make_service):
    async with make_service({}, workflows=[job, ingest]) as service:
        runs = [await service.start_workflow(ingest, False) for _ in range(3)]
        runs.append(await service.start_workflow(job, "reject"))
        await asyncio.gather(*(it.result() for it in runs), return_exceptions=True)
        name, queued = (
            "coordination_workflow_outcomes_total",
            {"workflow": "ingest", "queue": "imports"},
        )
        await reading_when(
            service.metrics,
            lambda it: it.value(name, workflow="job", queue="", outcome="failed") == 1,
        )
        metrics = await reading_when(
            service.metrics, lambda it: it.value(name, **queued, outcome="completed") == 3
        )
        described = [await it.describe() for it in runs[:3]]
    waited = sum((it.began_at - it.started_at).total_seconds() for it in described)
    # The metrics count whole milliseconds from the acceptance, which precedes the first record.
    total = metrics.value("coordination_workflow_duration_seconds_sum", **queued)
    assert waited - 0.003 <= metrics.value("coordination_queue_wait_seconds_sum", **queued) <= total
    assert metrics.value("coordination_workflow_duration_seconds_count", **queued) == 3
    assert "queued for" in described[2].to_svg()


async def test_the_number_of_label_values_is_bounded(make_service):
    async with make_service({}, workflows=[]) as service:
        names = [f"flow{number}" for number in range(NAMES_MAX + 5)]
        await asyncio.gather(*(service.start_workflow(durable.remote(it)) for it in names))
        gauge, counter = "coordination_workflow_open_runs", "coordination_workflow_outcomes_total"
        await reading_when(
            service.metrics, lambda it: it.value(gauge, workflow="_other", state="queued") == 5
        )
        await service.cancel_workflows(state="queued")
        other = {"workflow": "_other", "queue": "_other", "outcome": "failed"}
        metrics = await reading_when(service.metrics, lambda it: it.value(counter, **other) == 5)
    for name in (gauge, counter):
        assert len({it["workflow"] for it in metrics.labels(name)}) == NAMES_MAX + 1


@pytest.mark.parametrize("actions", [("charge", "receive"), ("charging",), ("child",)])
async def test_a_run_whose_pivot_has_begun_is_not_counted_as_cancelled(make_service, actions):
    async with make_service(
        {}, workflows=[job], config={"timeouts": {"drain_seconds": 0}}
    ) as service:
        chosen = job.options(labels={"batch": "1"})
        await service.start_workflow(chosen, "receive")
        charges.clear()
        await service.start_workflow(chosen, *actions)
        await until(lambda: charges)
        for dry_run in (True, False):
            result = await service.cancel_workflows(chosen, dry_run=dry_run)
            assert (
                result.changed == 1 and result.skipped >= 1 and "may still complete" in result.note
            )
