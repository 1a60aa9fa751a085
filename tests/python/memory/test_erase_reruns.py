"""`erase` removes the copies that reruns have of a person's runs, and a queue's reasons."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from clusters.cluster_service import ClusterService
from faulty.tombstones import expire_tombstone
from rerun_features import until_recorded
from servers.server_places import free_ports
from unanimity import CoordinationService, InvalidRequest, SqliteStore, durable
from unanimity._coordination.internals import Internals
from unanimity._governance.erasure.person import Person
from waiting import PATIENCE

PERSON, SECRET = "annabelle", "a secret"
LONG = pytest.mark.long
OTHER_JOURNALS = [pytest.param(it, marks=LONG) for it in ("postgres", "cluster")]
names: list[str] = []


@durable.step(read_only=True)
async def look_up(is_person: bool) -> str:
    return PERSON if is_person else SECRET


@durable.step
async def announce() -> None:
    durable.publish("names", PERSON)


async def release() -> None: ...


@durable.step(compensation=release)
async def reserve() -> str:
    """A rerun has no copy of this result, because the step is compensated."""
    return names.pop(0) if names else ""


@durable.step(max_retries=0)
async def ship() -> None:
    raise ValueError("broken")


@durable.workflow
async def part(where: str) -> None:
    await look_up(where == "child")
    await reserve()
    await ship()


@durable.workflow(queue=durable.Queue("orders", max_running=1))
async def order(note: str = "") -> None:
    where, _ = await durable.receive("order")
    await look_up(False)
    await look_up(where == "result")
    if where == "published":
        await announce()
    if "child" in where:
        await part(where)
    await reserve()
    await ship()


@pytest.fixture(params=["file", *OTHER_JOURNALS])
def service(request, tmp_path: Path) -> CoordinationService:
    names.clear()
    with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
        rows.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT) WITHOUT ROWID")
    stores, journal = {"rows": SqliteStore(tmp_path / "rows.db")}, str(tmp_path / "journal.db")
    if request.param == "cluster":
        return ClusterService(stores, tmp_path, free_ports(1)[0], workflows=[order, part])
    if request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        journal = postgres.dsn(postgres.create_database())
    return CoordinationService(stores, journal=journal, workflows=[order, part])


async def fail(service: CoordinationService, where: str, *ids: str, note: str = "") -> None:
    """Fail a run with the first id, and a chain of reruns with the others."""
    run = await service.start_workflow(order, note, id=ids[0])
    await run.send("order", [where, PERSON if where == "message" else ""])
    await service.wait_for(run.id)
    for id in ids[1:]:
        run = await run.rerun(id=id)
        await service.wait_for(id)
    await until_recorded(service)


async def erase(service: CoordinationService, **more):
    return await service.erase(PERSON, {"rows": "facts.id"}, patience=PATIENCE, **more)


async def ids_in(service: CoordinationService) -> set[str]:
    return {it.coordination_id for it in await service.history()}


async def assert_gone(service: CoordinationService, folder: Path, *texts: str) -> None:
    for text in texts:
        assert await Person(service, text, [], (), ()).find() == []
        # Closing a journal's file in this process would release SQLite's locks on it.
        command = ["grep", "-rlsD", "skip", "--exclude-dir=node", text, str(folder)]
        assert (await asyncio.to_thread(subprocess.run, command, check=False)).returncode == 1


@LONG
@pytest.mark.parametrize("where", ["result", "message", "published", "child"])
@pytest.mark.parametrize("has_original", [True, False])
async def test_a_copy_in_a_queued_rerun_is_found(service, tmp_path, where, has_original) -> None:
    async with service:
        await fail(service, where, "first", "second")
        await service.get_queue("orders").pause()
        third = await service.get_workflow("second").rerun(id="third")
        await until_recorded(service, "third")
        if not has_original:
            await Internals(service).remove_finished(0)
        assert "journal/third" in (await erase(service)).locations
        # It ends without a history, so only its request has the person.
        await third.cancel()
        await until_recorded(service)
        assert (await erase(service)).left == []
        await assert_gone(service, tmp_path, PERSON, SECRET)


@pytest.mark.parametrize("position", [1, *(pytest.param(it, marks=LONG) for it in (0, 2))])
async def test_a_run_and_its_reruns_are_erased_together(service, tmp_path, position) -> None:
    """Only one names the person. An original without its link could be rerun a second time."""
    async with service:
        names.extend([""] * position + [PERSON])
        await fail(service, "nowhere", "first", "second", "third")
        assert (await erase(service)).left == []
        assert await ids_in(service) == set()
        await assert_gone(service, tmp_path, PERSON, SECRET)
        with pytest.raises(InvalidRequest, match="there is no run 'first'"):
            await service.get_workflow("first").rerun()


async def test_an_open_rerun_is_listed_after_its_original_was_erased(service, tmp_path) -> None:
    async with service:
        names.append(PERSON)
        await fail(service, "nowhere", "first")
        await service.get_queue("orders").pause()
        await service.get_workflow("first").rerun(id="second")
        await until_recorded(service, "second")
        assert "journal/second" in (await erase(service)).locations
        await service.get_queue("orders").resume()
        await until_recorded(service)
        assert (await erase(service)).locations == ["journal/second"]
        assert (await erase(service, confirmed=["journal/second"])).left == []
        await assert_gone(service, tmp_path, PERSON, SECRET)


async def test_the_rerun_of_an_erased_childs_parent_is_listed(service, tmp_path) -> None:
    async with service:
        names.append(PERSON)
        await fail(service, "unnamed child", "first", "second")
        for _ in range(2):
            assert (await erase(service)).locations == ["journal/second"]
        assert (await erase(service, confirmed=["journal/second"])).left == []
        await assert_gone(service, tmp_path, PERSON, SECRET)


@LONG
async def test_a_run_whose_failed_child_was_erased_is_not_rerun(service) -> None:
    async with service:
        names.append(PERSON)
        await fail(service, "unnamed child", "first")
        assert (await erase(service)).left == []
        with pytest.raises(InvalidRequest, match=r"removed records of its call of part\(\)"):
            await service.get_workflow("first").rerun()


@LONG
async def test_the_rerun_of_an_earlier_run_with_the_same_id_is_kept(service) -> None:
    async with service:
        await fail(service, "nowhere", "first", "second")
        await Internals(service).call_engine(lambda it, future: it.remove(["first"], future))
        await expire_tombstone(service, "first")
        kept = await ids_in(service)
        await fail(service, "result", "first", "other", note="again")
        assert (await erase(service)).left == []
        assert await ids_in(service) == kept and "second" in kept


@LONG
async def test_the_structure_of_a_rerun_names_nobody(service) -> None:
    async with service:
        await fail(service, "child", "first", "second")
        before = await ids_in(service)
        for subject in ("seed", "reused", 1):
            receipt = await service.erase(subject, {"rows": "facts.id"}, patience=PATIENCE)
            assert receipt.locations == [] and await ids_in(service) == before, subject


@pytest.mark.parametrize("reason", [pytest.param(PERSON, marks=LONG), f"{PERSON} has complained"])
async def test_a_queue_loses_the_reason_but_stays_paused(service, tmp_path, reason) -> None:
    async with service:
        queue = service.get_queue("orders")
        await queue.override(max_running=3, reason="a slow provider")
        await queue.pause(reason)
        receipt = await erase(service)
        if reason != PERSON:
            assert "the reasons for a pause" in receipt.left[0]
            receipt = await erase(service, confirmed=receipt.locations)
        assert receipt.left == []
        await assert_gone(service, tmp_path, PERSON)
        found = await queue.describe()
        assert (found.is_paused, found.max_running) == (True, 3)
        assert [it.reason for it in found.changes] == ["a slow provider", ""]
