"""`erase` finds a person in streams, later generations, schedules and queues."""

from __future__ import annotations

import sqlite3
import subprocess
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster_service import ClusterService
from server_places import free_ports
from unanimity import CoordinationService, SqliteStore, durable
from unanimity._audit.person import Person
from unanimity._engine import schedule_id
from unanimity._workflows.runtime import SETTINGS
from waiting import PATIENCE, until
from workflow_features import DAY, chat, ingest, tidy, until_receiving
from workflow_journals import until_suspended

PERSON = "annabelle"
OTHER_JOURNALS = [pytest.param(it, marks=pytest.mark.long) for it in ("postgres", "cluster")]


@dataclass
class Greeting:
    to: str


@durable.workflow
async def mention(where: str, user: str = "") -> None:
    if where in ("published", "carried"):
        await durable.publish("greetings", Greeting(PERSON))
    if where in ("carried", "arguments"):
        await durable.continue_as_new(mention, "nowhere", PERSON if where == "arguments" else "")
    await durable.receive("go")


@durable.workflow
async def supervise(child_id: str | None) -> None:
    await (mention.options(id=child_id) if child_id else mention)("published")
    await durable.receive("go")


@pytest.fixture(params=["file", *OTHER_JOURNALS])
def new_service(request, tmp_path: Path):
    with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
        rows.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT) WITHOUT ROWID")
    journal, [port] = str(tmp_path / "journal.db"), free_ports(1)
    if request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        journal = postgres.dsn(postgres.create_database())

    def new_service(workflows=(mention, supervise, chat, ingest, tidy)) -> CoordinationService:
        stores = {"rows": SqliteStore(tmp_path / "rows.db")}
        if request.param == "cluster":
            return ClusterService(stores, tmp_path, port, workflows=workflows)
        return CoordinationService(stores, journal=journal, workflows=workflows)

    return new_service


async def left_by_erase(service: CoordinationService, subject: str = PERSON) -> list[str]:
    receipt = await service.erase(subject, {"rows": "facts.id"}, patience=PATIENCE)
    assert PERSON not in receipt.to_json()
    return receipt.left


def files_with_person(folder: Path) -> str:
    # Closing a journal's file in this process would release SQLite's locks on it.
    command = ["grep", "-rlsD", "skip", "--exclude-dir=node", PERSON, str(folder)]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


async def assert_erased(service: CoordinationService, folder: Path) -> None:
    assert await left_by_erase(service) == []
    assert [it.id for it in await Person(service, PERSON, [], (), ()).find()] == []
    assert PERSON not in (await service.history()).to_json()
    await until(lambda: not files_with_person(folder), "no file has a copy")


async def complete(service: CoordinationService, id: str) -> None:
    await service.send(id, "go", "")

    async def is_recorded() -> bool:
        return any(it.coordination_id == id and it.completed_at for it in await service.history())

    await until(is_recorded, f"the end of {id}")


@pytest.mark.parametrize("where", ["published", "carried", "arguments"])
async def test_a_run_is_reported_while_open_and_then_removed(new_service, tmp_path, where) -> None:
    async with new_service() as service:
        await service.start_workflow(mention, where, id="run")
        await until_receiving(service, "run", generation=int(where != "published"))
        [left] = await left_by_erase(service)
        assert "1 coordination still open" in left and "cancel it" in left
        await complete(service, "run")
        await assert_erased(service, tmp_path)


async def test_an_earlier_generation_leaves_no_copy(new_service, tmp_path) -> None:
    async with new_service() as service:
        run = await service.start_workflow(chat, id="run")
        for generation, text in enumerate((PERSON, "tea"), 1):
            await run.send("says", text)
            await until_receiving(service, "run", generation)
        await assert_erased(service, tmp_path)


@pytest.mark.parametrize("child_id", [None, "chosen"])
async def test_a_finished_child_of_an_open_run_is_removed_or_reported(
    new_service, tmp_path, child_id
) -> None:
    async with new_service() as service:
        run = await service.start_workflow(supervise, child_id, id="run")

        async def children() -> tuple[str, ...]:
            return (await run.describe()).children

        await until(children)
        [child] = await children()
        await until_receiving(service, child)
        await complete(service, child)
        await until_receiving(service, "run")
        left = await left_by_erase(service)
        is_kept = await service.describe(child) is not None
        assert ["1 finished child" in it for it in left] == [True] * is_kept
        await complete(service, "run")
        await assert_erased(service, tmp_path)


@pytest.mark.parametrize(("id", "user"), [("daily", PERSON), (f"tidy-{PERSON}", "")])
async def test_a_schedule_is_reported_until_it_is_deleted(new_service, tmp_path, id, user) -> None:
    async with new_service() as service:
        await service.schedule(tidy, "bob", id="other", every_seconds=DAY)
        schedule = await service.schedule(tidy, user, id=id, every_seconds=DAY)
        if user:
            await complete(service, (await schedule.run_now()).id)
        [left] = await left_by_erase(service)
        assert "of 1 schedule;" in left and ".delete()" in left and schedule_id(id) in left
        # Only an id can be a coincidence.
        receipt = await service.erase(PERSON, {"rows": "facts.id"}, checked=["journal"])
        assert receipt.is_complete == (not user)
        await schedule.delete()
        await assert_erased(service, tmp_path)
        assert [it.id for it in await service.schedules()] == ["other"]
        # These words occur only in the structure of the records.
        for subject in ("last", "plan", "imports"):
            assert await left_by_erase(service, subject) == []


async def test_a_run_of_a_person_with_a_similar_name_is_kept(new_service) -> None:
    async with new_service() as service:
        other = f"{PERSON}-marie"
        schedule = await service.schedule(tidy, other, id=f"tidy-{other}", every_seconds=DAY)
        run = await schedule.run_now()
        await complete(service, run.id)
        await left_by_erase(service)
        assert await run.result(PATIENCE) == other


async def test_an_old_definition_is_reported_until_a_service_can_drop_it(
    new_service, tmp_path
) -> None:
    async with new_service() as service:
        for user in (PERSON, "bob"):
            await service.schedule(tidy, user, id="daily", every_seconds=DAY)
    async with new_service(None) as service:
        [left] = await left_by_erase(service)
        assert "only a service with workflows" in left
    async with new_service() as service:
        await assert_erased(service, tmp_path)
        assert await (await service.get_schedule("daily").run_now()).result(PATIENCE) == "bob"


async def test_a_queue_drops_the_ids_of_finished_runs(new_service, tmp_path) -> None:
    async with new_service() as service:
        for id, tenant in ((f"for-{PERSON}", PERSON), ("first", "bob")):
            await service.start_workflow(ingest, tenant, id=id)
            await until_receiving(service, id)
        second = await service.start_workflow(ingest, "bob", id="second")
        assert "the ids of open runs in 1 queue" in (await left_by_erase(service))[0]
        await complete(service, f"for-{PERSON}")
        await assert_erased(service, tmp_path)
        assert (await second.describe()).state == "queued"
        for id in ("first", "second"):
            await complete(service, id)


async def test_a_suspended_run_is_reported_and_a_suspended_queue_is_compacted(
    new_service, tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)
    ids = f"for-{PERSON}", "second"
    async with new_service() as service:
        await service.start_workflow(ingest, PERSON, id=ids[0])
        await until_receiving(service, ids[0])
        await service.start_workflow(ingest, PERSON, id=ids[1])
        await until_suspended(service, *ids)
        assert "2 coordinations still open" in (await left_by_erase(service))[-1]
        for id in ids:
            await complete(service, id)
        await until_suspended(service, "unanimity.queue/imports")
        await assert_erased(service, tmp_path)
