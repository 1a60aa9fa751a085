"""A new version of the code applies its own limits, and never misreads what an old one recorded."""

import asyncio
import json
import sys
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from itertools import product
from types import ModuleType

import pytest

from operating.cli_process import run_json
from servers.server_places import free_ports
from unanimity import CoordinationService, InvalidRequest, Permanent, UnanimityError, durable
from unanimity._workflows.client.run_description import history_in
from unanimity._workflows.declarations import decorators
from unanimity._workflows.worker.deployment_check import RecordedRun, problem_in_history
from unanimity._workflows.worker.task_dispatcher import WorkflowStore
from unanimity.testing import memory_service
from user_code.workflow_log import empty_log, gates, held, log, note  # noqa: F401
from waiting import PATIENCE, until
from workflow_journals import quick_suspension, shows, until_suspended  # noqa: F401

BOOKING = """
@durable.step(compensation=lambda: log.append(f"undo {__name__}"))
async def book(): ...
"""


def service_on(folder, *workflows):
    return CoordinationService({}, journal=folder / "j.db", workflows=workflows)


def program(actions):
    """`s` is a step, and any other letter receives that topic."""

    @durable.workflow(name="program")
    async def run():
        for action in actions:
            await (note("step") if action == "s" else durable.receive(action))
        await durable.receive("end")

    return run


async def test_a_replay_accepts_only_the_recorded_order_of_steps_and_receives():
    versions = {it: program(it) for size in range(4) for it in product("as", repeat=size)}
    for recorded, old in versions.items():
        async with memory_service(workflows=[old]) as service:
            run = await service.start_workflow(old)
            for _ in range(recorded.count("a")):
                await run.send("a")
            await shows(run, "end")
            start = RecordedRun.of(await service._describe(run.id))
            history = await history_in(service, run.id)
        for actions, new in versions.items():
            problem = await asyncio.to_thread(problem_in_history, new, start, history, {})
            assert (problem is None) == (actions == recorded), (recorded, actions, problem)
        if recorded == ("s", "a"):
            stored = {"unanimity.receive 1 1/1 a", "unanimity.receive 1 1/1 end"}
            assert stored <= set(history.patches())


@pytest.mark.parametrize(
    ("recorded", "other"),
    [("hotels", "flights"), ("hotels.steps", "flights.steps"), ("steps", "flights.steps")],
)
async def test_a_compensation_never_comes_from_another_module(
    tmp_path, monkeypatch, recorded, other
):
    def load(name):
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        vars(module).update(durable=durable, log=log)
        exec(BOOKING, vars(module))
        return module.book

    def release(book):
        @durable.workflow
        async def trip():
            await book()
            await durable.receive("payment")

        return trip

    monkeypatch.setitem(decorators._STEPS, "book", {})
    old, new = release(load(recorded)), release(load(other))
    async with service_on(tmp_path, old) as service:
        for id in ("replayed", "aborted", "moved"):
            await shows(await service.start_workflow(old, id=id), "payment")
    async with service_on(tmp_path, new) as service:
        await service.get_workflow("replayed").cancel()
        with pytest.raises(UnanimityError):
            await service.get_workflow("replayed").result(PATIENCE)
    # The module exists, but this process has not imported it.
    del decorators._STEPS["book"][recorded]
    monkeypatch.delitem(sys.modules, recorded)
    (source := tmp_path / recorded.partition(".")[0]).mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    async with service_on(tmp_path) as web:
        await web.abort_coordination("aborted", "not needed")
    async with service_on(tmp_path, new) as service:
        await shows(service.get_workflow("aborted"), f"in the module {recorded};")
        await (moved := service.get_workflow("moved")).cancel()
        await shows(moved, f"in the module {recorded};")
        assert log == [f"undo {recorded}"]
        # Without that module, the step has moved.
        source.rmdir()
        await moved.retry()
        await until(lambda: f"undo {other}" in log)


@pytest.mark.parametrize(
    ("recorded", "now", "workflow", "is_found"),
    [
        ("trips", "agency.trips", "agency.trips", True),
        ("agency.trips", "trips", "trips", True),
        ("hotels.trips", "trips", "trips", False),
        ("trips", "agency.trips", "agency.flows", False),
    ],
)
def test_only_the_workflows_file_has_two_names(monkeypatch, recorded, now, workflow, is_found):
    monkeypatch.setitem(decorators._STEPS, "book", {})
    monkeypatch.setitem(sys.modules, now, module := ModuleType(now))
    vars(module).update(durable=durable, __file__="/srv/agency/trips.py")
    exec(BOOKING, vars(module))
    assert (decorators.known_step("book", recorded, workflow) is module.book) == is_found


@pytest.mark.parametrize(
    "body",
    [
        "(): Cart().pay()",
        "(): cart.pay()",
        "(it: Cart): it.pay()",
        "(): shop.cart.pay()",
        "(): ways[0]()",
        "(): (await load()).pay()",
    ],
)
def test_the_code_that_a_restore_compares_includes_methods(body):
    def code(method, step):
        names = vars(shop := ModuleType("carts"))
        names.update(shop=shop, durable=durable)
        exec(
            f"class Cart:\n def pay(self): return {method}\ncart = Cart(); ways = [cart.pay]", names
        )
        exec(f"@durable.step\ndef load() -> Cart: return {step}\nasync def order{body}", names)
        return WorkflowStore(durable.workflow(shop.order), None).code

    assert code(1, 1) == code(1, 2) != code(2, 1)


@pytest.mark.usefixtures("quick_suspension")
@pytest.mark.parametrize("kind", ["file", "postgres", "cluster"])
async def test_after_each_restore_changed_code_waits_for_a_retry(tmp_path, request, kind):
    @durable.workflow(name="order")
    async def one():
        while True:
            await note(await durable.receive("go"))

    @durable.workflow(name="order")
    async def other():
        while value := await durable.receive("go"):
            await note(value)

    nodes = {"cluster_nodes": [f"a=127.0.0.1:{free_ports(1)[0]}"]}
    node = {"node_id": "a", "data_dir": str(tmp_path / "node"), "consensus": nodes}
    (tmp_path / "node.yaml").write_text(json.dumps({"coordination_service": node}))
    for turn, code in enumerate([one, one, other, one], 1):
        journal = str(tmp_path / f"{turn}.db")
        if kind == "postgres":
            postgres = request.getfixturevalue("postgres")
            journal = postgres.dsn(postgres.create_database())
        options, flags = {"journal": journal}, ["--journal", journal]
        if kind == "cluster":
            options, flags = {"config": node}, ["--config", str(tmp_path / "node.yaml")]
        if turn > 1:
            await asyncio.to_thread(run_json, "restore", f"{tmp_path}/backup{turn - 1}", *flags)
        async with CoordinationService({}, workflows=[code], **options) as service:
            run = await service.start_workflow(code, id="a")
            await run.send("go", turn)
            if turn > 2:
                await shows(run, "restored from a backup")
                assert turn not in log
                await run.retry()
            await until(lambda turn=turn: turn in log)
            await until_suspended(service, "a")
            await asyncio.to_thread(run_json, "backup", f"{tmp_path}/backup{turn}", *flags)
    assert log == [1, 2, 3, 4]


def report_with(**options):
    @durable.workflow(name="report", **options)
    async def report(at, tenant, number):
        await held(number)

    return report


@pytest.mark.parametrize("by_schedule", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"queue": durable.Queue("new", max_running=1)}),
        ({"queue": durable.Queue("old")}, {"queue": durable.Queue("new", max_running=1)}),
        ({}, {"queue": durable.Queue("new", max_per_key=1), "key": "tenant"}),
        ({"queue": durable.Queue("old", max_running=1)}, {}),
        tuple(
            {"queue": durable.Queue("new", max_per_key=1), "key": it} for it in ("number", "tenant")
        ),
    ],
    ids=["added", "renamed", "per key", "removed", "other key"],
)
async def test_the_workers_queue_applies(tmp_path, before, after, by_schedule):
    old, new = report_with(**before), report_with(**after)
    async with service_on(tmp_path) as web, service_on(tmp_path, new) as worker:

        async def start(number):
            if not by_schedule:
                return await web.start_workflow(old, None, "ann", number)
            await web.schedule(old, "ann", number, id=str(number), every_seconds=86_400)
            return await worker.get_schedule(str(number)).run_now()

        first = await start(1)
        await until(lambda: log)
        second = await start(2)

        async def is_decided():
            return 2 in log or (await second.describe()).queue == "new"

        await until(is_decided)
        if "key" in after:
            # A run is queued even while it gets a free slot. This later one proves that it waits.
            gates[3].set()
            await (await web.start_workflow(old, None, "bob", 3)).result(PATIENCE)
            log.remove(3)
        assert log == ([1] if after else [1, 2])
        for number, run in enumerate((first, second), 1):
            gates[number].set()
            await run.result(PATIENCE)


async def test_the_worker_names_the_arguments_of_a_remote_start(tmp_path):
    @durable.workflow
    async def login(user, password="", *scopes, folder=None): ...

    async with service_on(tmp_path) as web, service_on(tmp_path, login):
        run = await web.start_workflow(durable.remote("login"), "ann", "hunter2-x", "r", folder="a")
        await run.result(PATIENCE)
        shown = await run.describe()
    assert shown.arguments == {"user": "ann", "password": "***", "*": ["r"], "folder": "a"}
    assert "hunter2" not in str(shown)


@pytest.mark.parametrize("default", [False, 30, ""])
async def test_the_time_of_a_schedule_never_lands_in_an_option(tmp_path, default):
    @durable.workflow
    async def purge(everything=default):
        await note(everything)

    async with service_on(tmp_path, purge) as service:
        with pytest.raises(InvalidRequest, match="passes its time first"):
            await service.schedule(purge, id="a", every_seconds=3600)
        remote = await service.schedule(durable.remote("purge"), id="a", every_seconds=3600)
        await shows(await remote.run_now(), "passes its time first")

        @durable.workflow(name="purge")
        async def earlier(everything): ...

        async with service_on(tmp_path) as web:
            await web.schedule(earlier, id="b", every_seconds=3600)
        await shows(await service.get_schedule("b").run_now(), "passes its time first")
    assert log == []


async def test_a_time_parameter_may_default_to_none(tmp_path, caplog):
    @durable.workflow
    async def report(tick=None):
        return tick is not None

    async with service_on(tmp_path, report) as service:
        schedule = await service.schedule(report, id="a", every_seconds=3600)
        assert await (await schedule.run_now()).result(PATIENCE)
    assert "passes its time first" in caplog.text


async def test_the_timeout_of_a_polling_receive_can_change(tmp_path):
    def polling(seconds):
        @durable.workflow
        async def poll():
            for timeout in (seconds, seconds, None):
                with suppress(TimeoutError):
                    log.append(timeout)
                    return await durable.receive("go", timeout_seconds=timeout)

        return poll

    async with service_on(tmp_path, polling(0.01)) as service:
        await service.start_workflow("poll", id="a")
        await until(lambda: None in log)
    async with service_on(tmp_path, polling(3600)) as service:
        await service.get_workflow("a").send("go", 7)
        assert await service.get_workflow("a").result(PATIENCE) == 7


async def test_a_run_that_waits_for_its_key_stays_in_a_renamed_queue(tmp_path):
    def release(queue):
        @durable.workflow(queue=durable.Queue(queue, max_per_key=1), key="tenant")
        async def job(tenant, number):
            await note(number)
            await durable.receive("go")
            await note(number)

        return job

    async with service_on(tmp_path) as web:
        old = release("old")
        async with service_on(tmp_path, old):
            await shows(first := await web.start_workflow(old, "ann", 1), "go")
        second = await web.start_workflow(old, "ann", 2)
        await second.send("go")
        async with service_on(tmp_path, new := release("new")) as worker:
            await shows(await worker.start_workflow(new, "bob", 3), "go")
            await first.send("go")
            await second.result(PATIENCE)
    assert log == [1, 3, 1, 2, 2]


async def test_a_restored_run_that_is_cancelled_keeps_its_cleanup(tmp_path):
    async def wait():
        try:
            await durable.receive("go")
        finally:
            await note("cleaned")

    async def changed():
        await wait()

    old, new = (durable.workflow(name="order")(it) for it in (wait, changed))
    async with service_on(tmp_path, old) as service:
        await shows(await service.start_workflow(old, id="a"), "go")
    restored = await restore(tmp_path)
    async with service_on(restored, new) as service:
        await shows(service.get_workflow("a"), "restored from a backup")
    # A run that is found parked gets no time to change its process.
    async with service_on(restored, new) as service:
        await (run := service.get_workflow("a")).cancel()
        await shows(run, "its cancellation waits too")
        await run.retry()
        with pytest.raises(durable.WorkflowCancelled):
            await run.result(PATIENCE)
    assert log == ["cleaned"]


@pytest.mark.parametrize("has_step", [False, True])
async def test_a_run_of_an_earlier_release_keeps_its_cleanup(tmp_path, monkeypatch, has_step):
    @durable.workflow(name="program")
    async def old():
        try:
            if has_step:
                await note("step")
            await durable.receive("go")
        finally:
            await note("cleaned")

    with monkeypatch.context() as earlier:
        earlier.setattr(
            "unanimity._workflows.worker.task_dispatcher.fingerprint_of_workflow", lambda _: ""
        )
        earlier.setattr("unanimity._workflows.worker.task_dispatcher.has_cleanup", lambda _: False)
        async with service_on(tmp_path, old) as service:
            await shows(await service.start_workflow(old, id="a"), "go")
    # Neither a version that does not match nor a process without the code may end it.
    async with service_on(tmp_path, *[program("b")] * has_step) as service:
        await (run := service.get_workflow("a")).cancel()
        if has_step:
            await shows(run, "its cancellation waits too")
    async with service_on(tmp_path, old) as service:
        with pytest.raises(durable.WorkflowCancelled):
            await service.get_workflow("a").result(PATIENCE)
    assert log[-1:] == ["cleaned"]


async def restore(folder):
    backup, restored = str(folder / "backup"), folder / "restored"
    await asyncio.to_thread(run_json, "backup", backup, "--journal", str(folder / "j.db"))
    restored.mkdir()
    await asyncio.to_thread(run_json, "restore", backup, "--journal", str(restored / "j.db"))
    return restored


async def test_a_restored_run_without_recorded_code_waits_for_a_retry(tmp_path):
    async with service_on(tmp_path) as web:
        await web.start_workflow(durable.remote("program"), id="a")
    async with service_on(await restore(tmp_path), program("s")) as service:
        await shows(run := service.get_workflow("a"), "does not record its code")
        assert not log
        await run.retry()
        await until(lambda: log)


@pytest.mark.long
async def test_a_restored_run_that_was_not_due_needs_no_recorded_code(tmp_path):
    later = datetime.now(timezone.utc) + timedelta(seconds=30)
    async with service_on(tmp_path) as web:
        await web.start_workflow(durable.remote("program").options(start_at=later), id="a")
    async with service_on(await restore(tmp_path), program("s")):
        await until(lambda: log)


async def test_a_step_is_not_internal_because_of_its_name():
    @durable.workflow
    async def order():
        await durable.call("unanimity.mine", int)
        raise Permanent("declined")

    async with memory_service(workflows=[order]) as service:
        run = await service.start_workflow(order)
        await service.wait_for(run.id)
        assert [it.name for it in (await run.rerun(dry_run=True)).steps] == ["unanimity.mine"]
