"""Retention, `gc` and `erase` remove a finished run with its history, messages and labels."""

from __future__ import annotations

import asyncio
import json
import signal
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from clusters.cluster_service import ClusterService
from operating.cli_journals import run, wait_until_recorded
from servers.journal_databases import journal_database
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from suite import sized
from unanimity import CoordinationService, durable
from unanimity.stores import SqliteStore
from waiting import until

PERSON = "Augusta Ada Byron"
TABLES = ("workflow_records", "workflow_runs", "workflow_labels")
KEYS = {"rows": "facts.id"}


@durable.step
async def look_up() -> str:
    return PERSON


@durable.step
async def greet(names: list[str]) -> None:
    pass


@durable.step(max_retries=0)
async def refuse() -> None:
    raise LookupError(PERSON)


@durable.workflow
async def mentions(where: str) -> None:
    """Put the person into one place in the history, but not into the run's input or result."""
    if where == "result":
        await look_up()
    elif where == "argument":
        await greet([PERSON])
    elif where == "shared value":
        await greet(["a long name " * 100])
        await greet(["a long name " * 100, PERSON])
    elif where == "error":
        with suppress(LookupError):
            await refuse()
    elif where == "statement":
        async with durable.transaction() as tx:
            tx.on("rows").execute(f"INSERT INTO facts VALUES ('1', '{PERSON}')")
    elif where == "compensation":
        async with durable.transaction() as tx:
            tx.on("rows").execute("DELETE FROM facts WHERE id = '2'")
            tx.compensation.on("rows").execute("INSERT INTO facts VALUES ('2', ?)", [PERSON])
    await durable.receive("go")


PLACES = ("result", "argument", "shared value", "error", "statement", "compensation", "message")


class Journal:
    """A journal of any kind, and a view of what it has stored."""

    def __init__(self, kind: str, folder: Path, postgres: PostgresCluster | None) -> None:
        self.kind, self._folder, self._postgres = kind, folder, postgres
        self._database = journal_database(postgres) if postgres else ""
        self.address = postgres.dsn(self._database) if postgres else str(folder / "journal.db")
        with closing(sqlite3.connect(folder / "rows.db")) as rows:
            rows.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject) WITHOUT ROWID")

    def service(self, **more: Any) -> CoordinationService:
        stores, more["workflows"] = {"rows": SqliteStore(self._folder / "rows.db")}, [mentions]
        if self.kind == "cluster":
            return ClusterService(stores, self._folder, free_ports(1)[0], **more)
        return CoordinationService(stores, journal=self.address, **more)

    def assert_has_only(self, *ids: str) -> None:
        """Check the tables. A cluster has none, because it keeps a run's records together."""
        for table in TABLES if self.kind != "cluster" else ():
            runs = "run_id NOT LIKE 'unanimity.queue/%'"
            sql = f"SELECT DISTINCT run_id FROM {table} WHERE {runs} ORDER BY 1"
            if self._postgres is not None:
                rows = self._postgres.query(self._database, sql)
            else:
                with closing(sqlite3.connect(self.address)) as file:
                    rows = file.execute(sql).fetchall()
            assert [row[0] for row in rows] == sorted(ids), table


@pytest.fixture(params=["file", "postgres", pytest.param("cluster", marks=pytest.mark.long)])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> Journal:
    server = request.getfixturevalue("postgres") if request.param == "postgres" else None
    return Journal(request.param, tmp_path, server)


async def start(service: CoordinationService, where: str, *, finishes: bool = True) -> None:
    labelled = mentions.options(labels={"team": "sales"})
    started = await service.start_workflow(labelled, where, id=where.replace(" ", "-"))
    assert await started.send("go" if finishes else "other", PERSON if where == "message" else 1)
    if finishes:
        await started.result()


async def has_only(service: CoordinationService, *ids: str) -> bool:
    return {it.id async for it in service.list_workflows()} == set(ids)


def test_retention_removes_finished_runs_and_keeps_open_ones(journal: Journal) -> None:
    async def main() -> None:
        config = {"retention": {"finished_days": 1e-5, "retention_interval_seconds": 0.05}}
        async with journal.service(config=config) as service:
            await start(service, "result", finishes=False)
            await start(service, "statement")
            await until(lambda: has_only(service, "result"), "the finished run is removed")
            described = await service.get_workflow("result").describe()
            assert (len(described.steps), len(described.messages)) == (1, 1)

    asyncio.run(main())
    journal.assert_has_only("result")


@pytest.mark.parametrize("journal", sized(gate=["file"], long=["file", "postgres"]), indirect=True)
def test_an_id_that_gc_has_removed_starts_a_new_run(journal: Journal) -> None:
    async def main() -> None:
        async with journal.service() as service:
            await start(service, "message")
            await asyncio.to_thread(wait_until_recorded, "--journal", journal.address)
            done = await asyncio.to_thread(
                run, "gc", "--older-than", "0s", "--journal", journal.address
            )
            assert done.returncode == 0, done.stderr
            journal.assert_has_only()
            again = await service.start_workflow(mentions, "result", id="message")
            assert await again.send("go", id="new")
            await again.result()
            assert [it.id for it in (await again.describe()).messages] == ["new"]

    asyncio.run(main())


def ids_in(journal: Journal) -> list[str]:
    done = run("list", "--json", "--journal", journal.address)
    return sorted(it["coordination_id"] for it in json.loads(done.stdout))


@pytest.mark.parametrize("journal", sized(gate=["file"], long=["file", "postgres"]), indirect=True)
def test_gc_removes_a_run_only_after_its_parts(journal: Journal, tmp_path: Path) -> None:
    async def main() -> None:
        async with journal.service() as service:
            for where in ("statement", "result"):
                await start(service, where)
            await asyncio.to_thread(wait_until_recorded, "--journal", journal.address)

    asyncio.run(main())
    gc = "gc", "--older-than", "0s", "--journal", journal.address, "--json"
    # The store has a marker of the run's transaction.
    for more in (["--dry-run"], []):
        done = json.loads(run(*gc, *more).stdout)
        assert (done["old"], done["kept"]) == (1, 2)
    gc += "--store", f"rows=sqlite:{tmp_path / 'rows.db'}"
    assert run(*gc, UNANIMITY_CRASH_AT="removal").returncode == -signal.SIGKILL
    assert ids_in(journal) == ["statement"]
    assert run(*gc).returncode == 0
    journal.assert_has_only()


@pytest.mark.parametrize("journal", sized(gate=["file"], long=["file", "postgres"]), indirect=True)
def test_gc_keeps_the_link_to_a_rerun_as_long_as_the_original(
    journal: Journal, tmp_path: Path
) -> None:
    async def rerun() -> None:
        async with journal.service() as service:
            await start(service, "statement")
            await service.wait_for("statement")
            await (await service.get_workflow("statement").rerun(id="again")).result()
            await asyncio.to_thread(wait_until_recorded, "--journal", journal.address)

    async def rerun_once_more() -> None:
        async with journal.service() as service:
            assert (await service.get_workflow("statement").describe()).rerun_as == "again"
            assert (await service.rerun_workflows(state="completed")).changed == 0

    asyncio.run(rerun())
    gc = "gc", "--older-than", "0s", "--journal", journal.address, "--json"
    # The original stays, because the store has a marker of its transaction.
    for more in (["--dry-run"], []):
        done = json.loads(run(*gc, *more).stdout)
        assert (done["old"], done["kept"]) == (1, 3)
    asyncio.run(rerun_once_more())
    assert run(*gc, "--store", f"rows=sqlite:{tmp_path / 'rows.db'}").returncode == 0
    assert ids_in(journal) == []


def test_erase_finds_a_person_anywhere_in_a_history(journal: Journal, tmp_path: Path) -> None:
    async def main() -> None:
        async with journal.service() as service:
            for where in (*PLACES, "nowhere"):
                await start(service, where)
            receipt = await service.erase(PERSON, KEYS)
            assert [it.id async for it in service.list_workflows()] == ["nowhere"]
            assert receipt.left == []
            if journal.kind == "file":
                assert files_with_person(tmp_path) == []
            labelled = mentions.options(labels={"subject": PERSON})
            await service.start_workflow(labelled, "elsewhere", id="labelled")
            [left] = (await service.erase(PERSON, KEYS)).left
            assert "1 coordination still open" in left

    asyncio.run(main())
    journal.assert_has_only("labelled", "nowhere")


def files_with_person(folder: Path) -> list[str]:
    found = []
    for path in folder.rglob("*"):
        # The service may remove a file concurrently.
        with suppress(FileNotFoundError):
            if path.is_file() and PERSON.encode() in path.read_bytes():
                found.append(path.name)
    return found
