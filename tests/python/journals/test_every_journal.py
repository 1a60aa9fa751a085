"""Every command gives the same output for a journal in a file, in PostgreSQL and in a cluster."""

from __future__ import annotations

import asyncio
import csv
import itertools
import json
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from operating.cli_journals import run, wait_until_recorded
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from suite import sized
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Participant,
    RaftConsensusService,
)
from unanimity.cli import gc, main
from unanimity.cli.journal import open_journal
from unanimity.cli.services import all_in_cluster
from unanimity.stores import FileStore, SqliteStore

KINDS = sized(gate=("file", "postgres"), long=("file", "postgres", "cluster"))
SECRET = "the secret of a cluster of one node"
KEYS = ("rows=facts.id", "files=facts/{}.txt")
# Fields that depend on the time, the process or the location.
_OWN = (
    *("owner", "journal", "location", "engine", "schema", "backup", "of", "replaced", "bytes"),
    *("bytes_free", "instances_alive", "processes", "age_seconds", "duration_ms", "duration"),
    *("per_second", "since", "older_than_seconds", "parked_at", "at", "epoch", "next_step", "why"),
    *("next_for_all", "lock_id", "locks", "timeline", "redrives", "tables"),
)


def same_part(answer: Any) -> Any:
    """Remove the fields that may differ between runs."""
    if isinstance(answer, dict):
        kept = {name: value for name, value in answer.items() if name not in _OWN}
        return {name: same_part(it) for name, it in kept.items() if not name.endswith("_at")}
    return [same_part(each) for each in answer] if isinstance(answer, list) else answer


class World:
    """One kind of journal, with its stores and the commands' arguments."""

    def __init__(self, kind: str, folder: Path, postgres: PostgresCluster) -> None:
        self.kind, self.folder, self._postgres = kind, folder, postgres
        self.bank_is_open = False
        folder.mkdir()
        with closing(sqlite3.connect(folder / "rows.db")) as rows:
            rows.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject, text) WITHOUT ROWID")
        self.place = ["--journal", str(folder / "journal.db")]
        if kind == "postgres":
            self.place[1] = postgres.dsn(postgres.create_database())
        if kind == "cluster":
            self._address = f"a=127.0.0.1:{free_ports(1)[0]}"
            self.place = ["--config", str(self._configure())]
        self.stores = []
        if kind != "cluster":
            self.stores = [
                *("--store", f"rows=sqlite:{folder / 'rows.db'}"),
                *("--store", f"files=files:{folder / 'files'}"),
            ]

    def _configure(self) -> Path:
        settings = {
            "node_id": "a",
            "secret": SECRET,
            "data_dir": str(self.folder / "node"),
            "consensus": {"cluster_nodes": [self._address]},
        }
        file = self.folder / "node.yaml"
        file.write_text(json.dumps({"coordination_service": settings}))
        return file

    def name_restored(self) -> None:
        """Switch to the target of the restore. A node's data is replaced in place."""
        if self.kind == "file":
            self.place[1] = str(self.folder / "restored.db")
        if self.kind == "postgres":
            self.place[1] = self._postgres.dsn(self._postgres.create_database())

    async def ask(self, *arguments: str) -> tuple[int, Any]:
        """Run a command with --json, and return its exit code and comparable output."""
        done = await asyncio.to_thread(run, *arguments, *self.place, "--json")
        try:
            return done.returncode, same_part(json.loads(done.stdout))
        except ValueError:
            return done.returncode, done.stdout + done.stderr

    async def serve(self, work: Callable[[CoordinationService], Awaitable[Any]]) -> Any:
        """Run `work` with a service on the journal."""
        bank = Participant("bank")

        @bank.operation("charge")
        async def charge(request: object) -> dict[str, bool]:
            if not self.bank_is_open:
                raise RuntimeError("the bank is closed")
            return {"charged": True}

        stores = {
            "rows": SqliteStore(self.folder / "rows.db"),
            "files": FileStore(self.folder / "files"),
            "bank": bank,
        }
        if self.kind != "cluster":
            async with CoordinationService(stores, journal=self.place[1]) as service:
                return await work(service)
        options = {"data_dir": self.folder / "node", "secret": SECRET}
        async with (
            RaftConsensusService("a", [self._address], 5_000, 100, **options) as node,
            CoordinationService(stores, node) as service,
        ):
            return await work(service)


async def tell_story(service: CoordinationService) -> None:
    """Commit facts, reject one, and park a step."""
    for number, subject in enumerate(("ann", "ann", "ben", "eve")):
        async with service.transaction(f"fact-{number}") as tx:
            insert = "INSERT INTO facts VALUES (?, ?, ?)"
            tx.add("rows", "execute", statement=insert, parameters=[f"f{number}", subject, "text"])
            tx.add("files", "put", key=f"facts/f{number}.txt", value=f"text {number}")
    refused = service.transaction("refused")
    await refused.__aenter__()
    refused.add("rows", "execute", statement="DELETE FROM facts WHERE id = 'no'", expect_rows=1)
    refused.add("files", "put", key="letter.txt", value="no")
    with pytest.raises(Exception, match="refused"):
        await refused.__aexit__(None, None, None)
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    operation = {"store": "bank", "type": "charge", "max_retries": 0}
    fee = CoordinationRequest("fee", kind, ["bank"], [operation], 30, "eventual", {})
    await service.coordinate_transaction(fee)
    while not await service.dead_letters():
        await asyncio.sleep(0.01)


async def answers_of(world: World) -> dict[str, Any]:
    """Run every command in the same order."""
    answers: dict[str, Any] = {}

    async def ask(*arguments: str, code: int = 0) -> None:
        answers[f"{len(answers)}: {arguments[0]}, {code}"] = await world.ask(*arguments)

    async def look(service: CoordinationService) -> None:
        await tell_story(service)
        await ask("status", code=1)
        await ask("list")
        await ask("list", "--state", "aborted", "--store", "rows")
        await ask("show", "fact-0")
        await ask("stuck", code=1)
        await ask("top")
        await ask("export")
        exported = await asyncio.to_thread(run, "export", "--format", "csv", *world.place)
        rows = csv.DictReader(exported.stdout.splitlines())
        answers["csv"] = [(row["coordination_id"], row["state"], row["operations"]) for row in rows]
        await ask("dead-letters", code=1)
        await ask("locks")
        await ask("deadlocks")
        await ask("migrate")
        await ask("redrive-all", "--store", "bank", "--dry-run")
        world.bank_is_open = True
        await ask("redrive", "fee:0", "--reason", "it is open")
        assert (await service.wait_for("fee", 30)).success
        await asyncio.to_thread(wait_until_recorded, *world.place)
        await ask("abort", "fee", "--reason", "too late", code=1)
        await ask("pause", "bank", "--reason", "its server is upgraded")
        await ask("resume", "bank")
        await ask("backup", str(world.folder / "copy"))
        # Change a store without going through the service.
        (world.folder / "files" / "facts" / "f3.txt").unlink()
        await ask("compare", *KEYS, *world.stores, code=1)
        await ask("compare", *KEYS, *world.stores, "--truth", "files", "--repair")
        await ask("erase", "ann", *KEYS, *world.stores)
        await asyncio.to_thread(wait_until_recorded, *world.place)
        await ask("recover", *world.stores)
        await ask("status")
        answers["gc"] = await world.ask("gc", "--older-than", "0s", "--dry-run", *world.stores)
        await world.ask("gc", "--older-than", "0s", *world.stores)
        answers["left"] = (await world.ask("status"))[1]["states"]["committed"]

    async def look_again(_: CoordinationService) -> None:
        await ask("list")

    await world.serve(look)
    world.name_restored()
    await ask("restore", str(world.folder / "copy"))
    await world.serve(look_again)
    return answers


@pytest.mark.long
def test_every_command_gives_the_same_answer(tmp_path: Path, postgres: PostgresCluster) -> None:
    async def run_all() -> dict[str, dict[str, Any]]:
        worlds = [World(kind, tmp_path / kind, postgres) for kind in KINDS]
        return {world.kind: await answers_of(world) for world in worlds}

    answers = asyncio.run(run_all())
    for kind, found in answers.items():
        # The services of a cluster have all stores. The command line cannot name the bank.
        kept = 0 if kind == "cluster" else 1
        # Three of them are tombstones: of the erased transactions, and of the erasure's own.
        counted = {"dry_run": True, "old": 8 - kept, "removed": 0, "kept": kept}
        assert found.pop("gc") == (0, {**counted, "bytes_given_back": 0})
        assert found.pop("left") == kept, kind
    for question, expected in answers["file"].items():
        if question != "csv":
            assert expected[0] == int(question[-1]), (question, expected)
        for kind in KINDS[1:]:
            assert answers[kind][question] == expected, (kind, question)


@pytest.mark.parametrize("has_stores", [False, True], ids=["no stores", "stores"])
@pytest.mark.parametrize("reads_before", [1, 2])
@pytest.mark.parametrize("kind", KINDS)
async def test_gc_reports_what_it_removes_while_more_work_finishes(
    kind, reads_before, has_stores, tmp_path, postgres, monkeypatch, capsys
):
    world = World(kind, tmp_path / "world", postgres)
    loop = asyncio.get_running_loop()

    async def check(service):
        async def commit(id):
            async with service.transaction(id) as tx:
                tx.add("files", "put", key=id, value="text")
            await asyncio.to_thread(wait_until_recorded, *world.place)

        reads = itertools.count(1)

        class Reader:
            """Lets a transaction finish after one of the command's counts."""

            def __init__(self, reader):
                self._reader = reader

            def __getattr__(self, name):
                return getattr(self._reader, name)

            def count_ended(self, *arguments):
                count = self._reader.count_ended(*arguments)
                if next(reads) == reads_before:
                    asyncio.run_coroutine_threadsafe(commit("late"), loop).result()
                return count

        @contextmanager
        def opened(path):
            with open_journal(path) as reader:
                yield Reader(reader)

        monkeypatch.setattr(gc, "open_journal", opened)
        monkeypatch.setattr(gc, "all_in_cluster", lambda *it: [*map(Reader, all_in_cluster(*it))])
        await commit("early")
        words = ["gc", "--older-than", "0s", *world.place, *(world.stores if has_stores else ())]
        assert await asyncio.to_thread(main, [*words, "--json"]) == 0
        removed = json.loads(capsys.readouterr().out)["removed"]
        left = [row["coordination_id"] for row in (await world.ask("list"))[1]]
        assert (removed, left) in [(1, ["late"]), (2, [])]

    await world.serve(check)
