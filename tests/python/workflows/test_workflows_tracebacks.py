"""A failure says what was raised and where: in the log, in `result()` and in `describe()`."""

from __future__ import annotations

import asyncio
import logging
import pickle
import sys
import traceback
from pathlib import Path

import pytest

import forked
import unanimity
from unanimity import CoordinationService, Permanent, SqliteStore, durable, sync
from unanimity.testing import memory_service
from waiting import until
from workflow_journals import NewService, on_journal, on_one_journal, short_backoff  # noqa: F401

PASSWORD = "hunter" + "2-correct-horse"


def find_destination(order):
    return order["address"]


LINE = f"line {find_destination.__code__.co_firstlineno + 1}, in find_destination\n"


@durable.step(max_retries=0)
async def async_step(order: dict) -> str:
    return find_destination(order)


@durable.step(max_retries=0)
def plain_step(order: dict) -> str:
    return find_destination(order)


@durable.step(max_retries=0)
async def thread_step(order: dict) -> str:
    return await asyncio.to_thread(find_destination, order)


@durable.step(max_retries=0)
async def group_step(order: dict) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(find_destination, order))


@durable.step
async def declining_step(order: dict) -> None:
    try:
        find_destination(order)
    except KeyError as error:
        raise Permanent("it cannot be shipped") from error


@durable.transaction()
async def transaction_step(tx, order: dict) -> str:
    return find_destination(order)


@durable.workflow
def plain_child(order: dict) -> str:
    return plain_step(order)


async def in_function(order: dict) -> str:
    return find_destination(order)


async def in_task_group(order: dict) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(async_step(order))


async def in_gather(order: dict) -> None:
    await asyncio.gather(async_step(order), durable.sleep(1_000))


CALLS = {
    it.__name__: it
    for it in (
        *(async_step, plain_step, thread_step, declining_step, transaction_step),
        *(plain_child, in_function, in_gather),
        *((group_step, in_task_group) if sys.version_info >= (3, 11) else ()),
    )
}


@durable.workflow
async def ship(how: str) -> None:
    await CALLS[how]({})


def with_traceback(caplog) -> list[logging.LogRecord]:
    return [it for it in caplog.records if it.exc_info]


@on_one_journal
async def test_each_failure_leads_to_its_line(on_journal: NewService, caplog) -> None:  # noqa: F811
    caplog.set_level(logging.INFO)
    async with on_journal(workflows=[ship, plain_child]) as service:
        for how in CALLS:
            caplog.clear()
            run = await service.start_workflow(ship, how, id=how)
            with pytest.raises(Exception):  # noqa: B017
                await run.result(30)
            (logged,) = with_traceback(caplog)
            assert logged.levelno == logging.ERROR and LINE in caplog.text, how
            assert logged.coordination_id.startswith(how) and how in logged.getMessage()
            if how.endswith("_step"):
                assert logged.unanimity_step == how
    # This service has none of the code.
    async with on_journal(workflows=[]) as service:
        for how in CALLS:
            run = service.get_workflow(how)
            with pytest.raises(Exception) as caught:
                await run.result(30)
            found = await run.describe()
            assert found.traceback in "".join(traceback.format_exception(caught.value))
            assert found.traceback.count(LINE) == 1 and "in ship\n" in found.traceback, how
            assert str(Path(unanimity.__file__).parent) not in found.traceback
            assert found.message.startswith(f"{type(caught.value).__name__}: ")
            assert LINE in found.to_text() and LINE in found.to_html()
            assert how == "in_function" or LINE in found.steps[0].traceback


async def test_a_cause_stays_the_cause_and_the_function_sees_no_traceback() -> None:
    seen = []

    @durable.workflow
    async def catches() -> None:
        try:
            await async_step({})
        except KeyError as error:
            seen.extend([error.__cause__, error.__context__, vars(error)])
        await declining_step({})

    async with memory_service(workflows=[catches]) as service:
        with pytest.raises(Permanent) as caught:
            await (await service.start_workflow(catches)).result()
    assert seen == [None, None, {}] and isinstance(caught.value.__cause__, KeyError)


async def test_a_timeout_shows_where_the_step_was_waiting() -> None:
    @durable.step(timeout_seconds=0.01, max_retries=0)
    async def hangs() -> None:
        await asyncio.Event().wait()

    @durable.workflow
    async def waits() -> None:
        await hangs()

    async with memory_service(workflows=[waits]) as service:
        run = await service.start_workflow(waits)
        with pytest.raises(TimeoutError):
            await run.result()
        text = (await run.describe()).traceback
    assert "await asyncio.Event().wait()" in text and text.count("Traceback") == 2


async def described_as(run, state: str):
    async def found():
        return (await run.describe()).state == state

    await until(found, state)
    return await run.describe()


async def undo() -> None:
    find_destination(None)


@durable.step(compensation=undo)
async def reserve() -> None: ...


@durable.workflow
async def parked(how: str) -> None:
    if how == "step":
        await buggy_step()
    elif how == "function":
        find_destination(None)
    await reserve()
    raise ValueError("the reason for the compensation")


@durable.step
async def buggy_step() -> None:
    find_destination(None)


async def test_a_parked_run_shows_its_bug_in_any_process(on_journal: NewService, caplog) -> None:  # noqa: F811
    kinds = ("step", "function", "compensation")
    async with on_journal(workflows=[parked]) as service:
        for how in kinds:
            await described_as(await service.start_workflow(parked, how, id=how), "parked")
    assert caplog.text.count(LINE) == 3 and len(with_traceback(caplog)) == 4
    async with on_journal(workflows=[]) as service:
        for how in kinds:
            found = await service.get_workflow(how).describe()
            assert LINE in found.traceback and "TypeError" in found.traceback, how
        assert "raise ValueError(" in found.failures[-1].traceback


async def test_many_retries_keep_the_first_and_the_latest_tracebacks(
    tmp_path: Path, caplog
) -> None:
    attempts = []

    def deep(levels: int) -> None:
        if levels:
            return deep(levels - 1)
        raise ValueError(f"attempt {len(attempts)}")

    @durable.step(max_retries=24)
    async def flaky() -> None:
        attempts.append(None)
        deep(5)

    @durable.workflow
    async def retries() -> None:
        await flaky()

    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=[retries]) as service:
        run = await service.start_workflow(retries)
        with pytest.raises(ValueError, match="attempt 25"):
            await run.result(30)
        (step,) = (await run.describe()).steps
        records = await service._workflows.call(service._workflows.runs.read, run.id)
    assert [it.attempt for it in step.failures] == [1, *range(6, 26)]
    for failure in step.failures:
        assert failure.traceback.endswith(f"ValueError: attempt {failure.attempt}")
        assert "in deep" in failure.traceback
    assert records.count("in flaky") == 2
    levels = [it.levelno for it in with_traceback(caplog)]
    assert levels == [logging.WARNING] * 24 + [logging.ERROR]


async def test_an_outage_is_logged_once_for_all_runs(caplog) -> None:
    attempts = []

    @durable.step(backoff=durable.Backoff(0.001, 1, 0.001))
    async def fetch() -> None:
        attempts.append(None)
        if len(attempts) < 30:
            raise ConnectionRefusedError

    @durable.workflow
    async def report() -> None:
        await fetch()

    async with memory_service(workflows=[report]) as service:
        for run in [await service.start_workflow(report) for _ in range(3)]:
            await run.result(30)
    assert [it.levelno for it in with_traceback(caplog)] == [logging.WARNING]


@durable.step(max_retries=0)
async def log_in(user: str, password: str) -> None:
    raise ValueError(f"{user} cannot log in with {password}")


@durable.step
async def session_for(settings: dict) -> dict:
    return {"user": "ann", "access_token": PASSWORD[::-1]}


@durable.workflow
def signs_in(password: str) -> None:
    durable.publish("progress", {"step": 1, "api_key": PASSWORD[1:]})
    session_for({"echo": password})
    log_in("ann", password)


def test_the_blocking_api_and_the_command_show_values_and_no_secret(tmp_path: Path, caplog) -> None:
    journal = tmp_path / "j.db"
    with sync.CoordinationService({}, journal=journal, workflows=[signs_in]) as service:
        run = service.start_workflow(signs_in, PASSWORD, id="a")
        with pytest.raises(ValueError, match="cannot log in") as caught:
            run.result(30)
        found = pickle.loads(pickle.dumps(run.describe()))
    assert "in log_in" in "".join(traceback.format_exception(caught.value))
    assert found.arguments == {"password": "***"}
    assert found.stream_values == {"progress": ({"step": 1, "api_key": "***"},)}
    assert found.steps[0].arguments == {"settings": {"echo": "***"}}
    assert found.steps[0].result == {"user": "ann", "access_token": "***"}
    command = [sys.executable, "-m", "unanimity", "show", "a", "--journal", str(journal)]
    shown = [
        forked.run(command + it, capture_output=True, text=True, check=True).stdout
        for it in ([], ["--json"])
    ]
    for text in (*shown, found.to_text(), found.to_json(), found.to_html()):
        assert "in log_in" in text and "access_token" in text and "api_key" in text
        assert PASSWORD[1:] not in text and PASSWORD[::-1] not in text
    assert PASSWORD not in caplog.text + str(with_traceback(caplog)[0].exc_info[1])


async def test_a_waiting_run_knows_its_position_and_its_process(on_journal: NewService) -> None:  # noqa: F811
    order, gate = [], asyncio.Event()

    @durable.step
    async def work() -> None:
        order.append(durable.run_id())
        await gate.wait()

    @durable.workflow(queue=durable.Queue("imports", max_running=1), key="tenant")
    async def ingest(tenant: str) -> None:
        await work()

    async with on_journal(workflows=[ingest]) as service:
        first = await service.start_workflow(ingest, "a", id="first")
        await until(lambda: order)
        runs = [
            await service.start_workflow(ingest, it[0], id=it) for it in ("a1", "a2", "b1", "c1")
        ]

        async def all_wait() -> bool:
            return (await service.queues())[0].waiting == len(runs)

        await until(all_wait)
        positions = {run.id: (await run.describe()).queue_position for run in runs}
        running = await first.describe()
        assert running.process and running.queue_position is None
        gate.set()
        for run in runs:
            await run.result(30)
        assert (await runs[-1].describe()).process is None
    assert positions == {id: at for at, id in enumerate(order[1:], 1)}


async def test_erasure_finds_a_person_who_is_only_in_a_traceback(tmp_path: Path) -> None:
    person, attempts = "9f1c2a7e-0b3d-4c55-8a21-" + "6e7f8091a2b3", []

    @durable.step
    async def flaky() -> None:
        attempts.append(None)
        if len(attempts) == 1:
            raise ValueError("it failed") from KeyError(person)

    @durable.workflow
    async def recovers() -> None:
        await flaky()

    stores, keys = {"rows": SqliteStore(tmp_path / "rows.db")}, {"rows": "facts.id"}
    async with CoordinationService(
        stores, journal=tmp_path / "j.db", workflows=[recovers]
    ) as service:
        async with service.transaction() as tx:
            tx.on("rows").execute("CREATE TABLE facts (id INTEGER PRIMARY KEY, subject TEXT)")
        run = await service.start_workflow(recovers)
        await run.result(30)
        text = (await run.describe()).steps[0].failures[0].traceback
        line = text.rpartition(", line ")[2].partition(",")[0]
        # A line number is not a person's id.
        receipt = await service.erase(line, keys=keys)
        assert receipt.is_complete and person in text, receipt.to_text()
        assert await service.describe(run.id) is not None
        await service.erase(person, keys=keys)
        assert await service.describe(run.id) is None
    assert not any(person.encode() in it.read_bytes() for it in tmp_path.rglob("*") if it.is_file())


KEY = "zq8\\" + "xw3-credential"


@durable.step(max_retries=0)
async def rejects(api_key: str = "", k: str = "", credentials: dict | None = None) -> None:
    raise ValueError(f"rejected {api_key}{k!r}{list((credentials or {}).values())}")


@durable.step
async def fetch_key() -> str:
    return KEY


@durable.workflow
async def passes_on(k: str) -> None:
    await (rejects(k=k) if k else rejects(api_key=KEY))


@durable.workflow
async def leaks(how: str, api_key: str | None = None) -> None:
    if how == "wrapped":
        try:
            await rejects(api_key=KEY)
        except ValueError as error:
            raise RuntimeError(f"because of {error}") from error
    elif how == "parked":
        raise TypeError(f"bad {api_key}")
    elif how == "result":
        await rejects(api_key=await fetch_key())
    elif how == "nested":
        await rejects(credentials={"stripe": KEY})
    elif how == "renamed":
        await rejects(k=api_key)
    else:
        await passes_on(api_key or "")


@pytest.mark.parametrize("how", ["wrapped", "parked", "result", "nested", "renamed", "to", "from"])
async def test_a_credential_is_masked_wherever_it_is_repeated(how: str, tmp_path, caplog) -> None:
    caplog.set_level(logging.INFO)
    key = KEY if how in ("parked", "renamed", "to") else None
    workflows = [leaks, passes_on]
    async with CoordinationService({}, journal=tmp_path / "j.db", workflows=workflows) as service:
        run = await service.start_workflow(leaks, how, key)
        found = await described_as(run, "parked" if how == "parked" else "failed")
        listed = [it.message async for it in service.list_workflows()]
    logged = [
        it
        for record in with_traceback(caplog)
        for it in traceback.format_exception(record.exc_info[1])
    ]
    assert "***" in found.message
    assert "xw3-cred" not in f"{found.to_json()} {listed} {caplog.text} {logged}"


@pytest.mark.skipif(sys.version_info < (3, 11), reason="platform: notes came with Python 3.11")
async def test_a_note_that_the_function_adds_to_the_error_of_a_step_is_kept() -> None:
    @durable.workflow
    async def notes() -> None:
        try:
            await async_step({})
        except KeyError as error:
            error.add_note("while printing")
            raise

    async with memory_service(workflows=[notes]) as service:
        found = await described_as(await service.start_workflow(notes), "failed")
    assert found.traceback.endswith("KeyError: 'address'\nwhile printing")


@pytest.mark.skipif(sys.version_info < (3, 11), reason="platform: notes came with Python 3.11")
@pytest.mark.parametrize("length", [0, 5_000])
async def test_a_masked_note_of_a_step_is_not_repeated_in_clear(length: int) -> None:
    @durable.step(max_retries=0)
    async def log_in() -> None:
        token, error = "xw3-" + "credential".upper(), ValueError("rejected")
        error.add_note(f"[1] tried {token}?" + "." * length)
        raise error

    @durable.workflow
    async def job() -> None:
        await log_in()

    async with memory_service(workflows=[job]) as service:
        found = await described_as(await service.start_workflow(job), "failed")
    assert "ValueError: rejected\n[1] tried ***?" in found.traceback
    assert found.traceback.count("[1] tried") == 1
