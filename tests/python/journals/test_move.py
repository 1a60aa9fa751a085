"""A journal moves from a file to PostgreSQL or a cluster, and all open work continues there."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest

import forked
from operating.cli_journals import run
from programs.move_worker import MOVED, service_on, words_in
from servers.postgres_cluster import PostgresCluster
from servers.server_places import closed_address
from suite import SUPPORT, rotated, sized
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Event,
    JournalError,
    JournalEventBus,
    Participant,
    durable,
)
from unanimity._workflows.worker.service_workflows import SETTINGS
from user_code.move_places import InCluster, InPostgres, Place
from waiting import until

_WORKER = SUPPORT / "programs/move_worker.py"
PATIENCE = 60.0
MORE = sized(gate=10, long=20)
# Where `unanimity move` is killed.
POINTS = (
    *("move:begun", "move:copied", "move:changes_copied", "move:ended", "move:completed"),
    *("move:before_commit", "move:committed"),
)
SLOW_PLACES = sized(gate=("postgres",), long=("postgres", "cluster"))


@pytest.fixture(params=["postgres", "cluster"])
def place(request: Any, tmp_path: Path, postgres: PostgresCluster) -> Iterator[Place]:
    """An empty destination for the journal."""
    if request.param == "postgres":
        yield InPostgres(postgres.dsn(postgres.create_database()))
        return
    cluster = InCluster(tmp_path / "cluster")
    with cluster.nodes:
        yield cluster


class Bank:
    """A participant that fails until it is opened, and records its charges."""

    def __init__(self) -> None:
        self.is_open = False
        self.charged: list[str] = []
        self.participant = Participant("bank")

        @self.participant.operation("charge")
        async def charge(request: Any) -> dict[str, bool]:
            if not self.is_open:
                raise RuntimeError("the bank is closed")
            self.charged.append(request.operation_id)
            return {"charged": True}


class Totals:
    """A projection of the events."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, int]] = []

    async def apply_event(self, event: Event) -> None:
        self.seen.append((event.stream_id, event.version))


@durable.workflow
async def order(item: str) -> str:
    """Wait for a payment."""
    paid = await durable.receive("payment")
    return f"{item} for {paid}"


def shop_on(
    journal: Path | str, bank: Bank, totals: Totals
) -> AbstractAsyncContextManager[CoordinationService]:
    stores = {"bank": bank.participant, "totals": totals}
    return service_on(str(journal), stores, workflows=[order])


def charge(id: str) -> CoordinationRequest:
    operation = {"store": "bank", "type": "charge", "max_retries": 0}
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(id, kind, ["bank"], [operation], 30, "eventual", {})


def append(id: str, version: int | None = None) -> CoordinationRequest:
    event: dict[str, Any] = {"store": "totals", "type": "Paid", "stream": "ann", "data": {"n": id}}
    if version is not None:
        event["expected_version"] = version
    kind = CoordinationType.EVENT_SOURCING
    return CoordinationRequest(id, kind, ["totals"], [event], 30, "eventual", {})


def moved(journal: Path, place: Place, *more: str) -> dict[str, Any]:
    """Move the journal, and return the command's output."""
    done = run("move", str(journal), *place.arguments, "--json", *more)
    assert done.returncode == 0, done.stderr
    answer: dict[str, Any] = json.loads(done.stdout)
    return answer


async def is_asleep(service: CoordinationService, run_id: str) -> bool:
    return (await service.get_workflow(run_id).describe()).state == "asleep"


@pytest.mark.long
def test_open_work_continues_on_the_new_journal(
    tmp_path: Path, place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = tmp_path / "journal.db"
    bank, totals = Bank(), Totals()

    async def before() -> None:
        monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)
        async with shop_on(journal, bank, totals) as service:
            await service.start_workflow(order, "desk", id="asleep")
            await until(lambda: is_asleep(service, "asleep"), "the run is suspended")
        monkeypatch.setitem(SETTINGS, "run_idle_seconds", 3600)
        async with shop_on(journal, bank, totals) as service:
            bank.is_open = True
            assert (await service.coordinate_transaction(charge("done"))).success
            await service.wait_for("done", PATIENCE)
            bank.is_open = False
            await service.coordinate_transaction(charge("parked"))
            while not await service.dead_letters():
                await asyncio.sleep(0.01)
            for number in range(3):
                result = await service.coordinate_transaction(append(f"event-{number}", number))
                assert result.success, result
                await service.wait_for(f"event-{number}", PATIENCE)
            assert await service.save_snapshot("ann", 2, {"total": 2})
            labelled = order.options(labels={"shop": "north"})
            await service.start_workflow(labelled, "lamp", id="order-1")
            assert await service.send("order-1", "note", "fragile", id="note-1")
            async with JournalEventBus(journal) as bus:
                heard: list[str] = []
                handling = await bus.subscribe("paid", collect(heard), group="mail")
                await bus.publish_event(event_of("one"))
                while heard != ["one"]:
                    await asyncio.sleep(0.01)
                await handling.unsubscribe()
                await bus.publish_event(event_of("two"))

    async def after() -> None:
        assert moved(journal, place) == {
            "from": str(journal),
            "to": place.shown,
            "state": "moved",
            "open": ["parked", "order-1"],
        }
        async with shop_on(place.journal_of("a"), bank, totals) as service:
            # A finished coordination keeps its result.
            assert (await service.coordinate_transaction(charge("done"))).success
            assert bank.charged == ["done:0"]
            [letter] = await service.dead_letters()
            assert letter.coordination_id == "parked"
            bank.is_open = True
            assert await service.redrive("parked:0")
            assert (await service.wait_for("parked", PATIENCE)).success
            found = service.list_workflows(labels={"shop": "north"})
            assert [it.id async for it in found] == ["order-1"]
            described = await service.get_workflow("order-1").describe()
            assert [message.id for message in described.messages] == ["note-1"]
            assert await service.send("order-1", "payment", 90)
            assert await service.get_workflow("order-1").result() == "lamp for 90"
            assert await is_asleep(service, "asleep")
            assert await service.send("asleep", "payment", 80)
            assert await service.get_workflow("asleep").result() == "desk for 80"
            snapshot = await service.load_snapshot("ann")
            assert snapshot is not None and (snapshot.version, snapshot.state) == (2, {"total": 2})
            # Stream versions continue, and no projection gets an event twice.
            refused = await service.coordinate_transaction(append("late", 2))
            assert refused.code == "transaction.aborted.version"
            assert (await service.coordinate_transaction(append("event-3", 3))).success
            await service.wait_for("event-3", PATIENCE)
            assert totals.seen == [("ann", version) for version in range(1, 5)]
        async with place.bus(journal) as bus:
            heard: list[str] = []
            await bus.subscribe("paid", collect(heard), group="mail")
            await bus.publish_event(event_of("three"))
            while len(heard) < 2:
                await asyncio.sleep(0.01)
            assert heard == ["two", "three"]

    asyncio.run(before())
    asyncio.run(after())
    # Moving it again changes nothing, and the old file says where the journal is.
    assert moved(journal, place)["state"] == "moved"
    with pytest.raises(JournalError, match="has moved to") as raised:
        asyncio.run(CoordinationService({}, journal=journal).start())
    assert raised.value.code == "journal.moved"


@pytest.mark.long
@pytest.mark.parametrize("place", ["cluster"], indirect=True)
def test_what_cannot_go_to_a_cluster_is_refused_and_the_old_journal_goes_on(
    tmp_path: Path, place: InCluster
) -> None:
    journal = tmp_path / "journal.db"

    async def use(*journals: Path | str) -> None:
        for each in journals:
            async with shop_on(each, Bank(), Totals()) as service:
                assert (await service.coordinate_transaction(append("paid"))).success
        async with JournalEventBus(journal) as bus:
            await bus.subscribe("paid", collect([]), group="mail")

    def refusal(*arguments: str) -> str:
        done = run("move", str(journal), *arguments)
        assert done.returncode != 0, done.stdout
        return done.stderr

    asyncio.run(use(journal, place.journal_of("a")))
    assert "specify either NEW" in refusal()
    assert "or --config FILE" in refusal(closed_address())
    assert "Use --leave-bus to keep it in its file" in refusal("--config", str(place.config))
    assert "a service has already used this cluster as its journal" in refusal(*place.arguments)
    place.nodes.close()
    assert "start the nodes with `unanimity node`" in refusal(*place.arguments)
    asyncio.run(use(journal))


def collect(heard: list[str]) -> Any:
    async def handle(event: dict[str, Any]) -> None:
        heard.append(event["data"])

    return handle


def event_of(data: str) -> dict[str, Any]:
    return {"event_id": data, "type": "paid", "stream": "orders", "data": data}


# ---- under load ----------------------------------------------------------------------------------


class Load:
    """Two services under load, which are restarted on the new journal after the move."""

    def __init__(self, folder: Path, journal: Path, place: Place, rows: str) -> None:
        self.folder, self._rows = folder, rows
        self._old, self.place = str(journal), place
        self._workers = {name: self._start(name, self._old) for name in ("a", "b")}

    def _start(self, name: str, journal: str) -> subprocess.Popen[bytes]:
        program = [sys.executable, str(_WORKER), journal, self._rows, str(self.folder), name]
        with (self.folder / f"{name}.log").open("ab") as log:
            return forked.Popen(program, stdout=log, stderr=log)

    def wait_for_more(self, count: int = MORE) -> None:
        """Wait until each worker has finished `count` more transactions."""
        deadline = time.monotonic() + PATIENCE
        wanted = {name: len(self.told(name)) + count for name in self._workers}
        while any(len(self.told(name)) < least for name, least in wanted.items()):
            self.follow()
            assert time.monotonic() < deadline, self.log()
            time.sleep(0.02)

    def move(self, **environment: str) -> int:
        """Move the journal while the workers run, and return the command's exit code."""
        program = [sys.executable, "-m", "unanimity", "move", self._old, *self.place.arguments]
        with (self.folder / "move.log").open("ab") as log:
            moving = forked.Popen(
                program, env={**os.environ, **environment}, stdout=log, stderr=log
            )
        # On a busy machine, the workers have written much by the time the copy begins.
        deadline = time.monotonic() + 5 * PATIENCE
        try:
            while moving.poll() is None:
                self.follow()
                assert time.monotonic() < deadline, self.log()
                time.sleep(0.02)
        finally:
            moving.kill()
        return moving.wait()

    def told(self, name: str) -> list[str]:
        return words_in(self.folder / f"{name}.told")

    def follow(self) -> None:
        """Restart, with the new address, each worker that exited because the journal moved."""
        for name, worker in self._workers.items():
            if worker.poll() is not None:
                assert worker.returncode == MOVED, self.log()
                self._workers[name] = self._start(name, self.place.journal_of(name))

    def end(self) -> dict[str, str]:
        """Stop the workers gracefully, and return the outcome of each transaction."""
        (self.folder / "stop").touch()
        for worker in self._workers.values():
            assert worker.wait(PATIENCE) == 0, self.log()
        lines = [
            line.split()
            for name in self._workers
            for line in (self.folder / f"{name}.told").read_text().splitlines()
        ]
        return dict(lines)

    def kill(self) -> None:
        for worker in self._workers.values():
            worker.kill()
            worker.wait()

    def log(self) -> str:
        """Return the output of the workers and the command."""
        return "\n".join(path.read_text() for path in sorted(self.folder.glob("*.log")))


@pytest.fixture
def load(tmp_path: Path, postgres: PostgresCluster, place: Place) -> Iterator[Load]:
    rows = postgres.database_with("CREATE TABLE facts (name TEXT PRIMARY KEY)")
    load = Load(tmp_path, tmp_path / "journal.db", place, rows)
    try:
        yield load
    finally:
        load.kill()


async def states_in(journal: str) -> dict[str, str]:
    async with service_on(journal, {}) as service:
        history = await service.history(limit=10**9)
    return {it.coordination_id: it.state.value for it in history if it.has_begun}


def judge(load: Load, postgres: PostgresCluster) -> None:
    """Check that every reported outcome is true, and that nothing is duplicated or partial."""
    told = load.end()
    rows = load._rows.rpartition("/")[2]
    done = {name for [name] in postgres.query(rows, "SELECT name FROM facts")}
    files = {path.name for path in (load.folder / "files").iterdir() if path.is_file()}
    states = asyncio.run(states_in(load.place.journal_of("a")))
    committed = {id for id, state in states.items() if state == "committed"}
    assert {id for id, outcome in told.items() if outcome == "committed"} == done == committed
    assert {name for name in files if not name.startswith(".")} == done
    assert set(states.values()) <= {"committed", "aborted"}
    assert set(told) <= set(states)
    assert not postgres.query(rows, f"SELECT gid FROM pg_prepared_xacts WHERE database = '{rows}'")


@pytest.mark.long
@pytest.mark.parametrize("place", SLOW_PLACES, indirect=True)
def test_a_move_under_load_loses_nothing(
    load: Load, tmp_path: Path, postgres: PostgresCluster, place: Place
) -> None:
    load.wait_for_more()
    copied = moved(tmp_path / "journal.db", place, "--copy-only")
    assert copied["state"] == "copied"
    load.wait_for_more()
    assert load.move() == 0, load.log()
    load.wait_for_more()
    judge(load, postgres)


@pytest.mark.parametrize("place", rotated(SLOW_PLACES, every=2), indirect=True)
@pytest.mark.parametrize("point", sized(gate=["move:completed"], long=POINTS))
@pytest.mark.long
def test_a_killed_move_can_be_resumed(load: Load, postgres: PostgresCluster, point: str) -> None:
    load.wait_for_more()
    assert load.move(UNANIMITY_CRASH_AT=point) == -signal.SIGKILL, load.log()
    assert load.move() == 0, load.log()
    load.wait_for_more()
    judge(load, postgres)


@pytest.mark.long("faults")
@pytest.mark.parametrize("place", ["cluster"], indirect=True)
def test_a_move_goes_on_after_kills_at_every_step_and_of_the_nodes(
    load: Load, postgres: PostgresCluster, place: InCluster
) -> None:
    load.wait_for_more()
    for point in POINTS:
        assert load.move(UNANIMITY_CRASH_AT=point) == -signal.SIGKILL, (point, load.log())
        if point == "move:changes_copied":
            place.nodes.close()
            place.nodes.start()
    assert load.move() == 0, load.log()
    load.wait_for_more()
    judge(load, postgres)


@pytest.mark.long
@pytest.mark.parametrize("place", SLOW_PLACES, indirect=True)
def test_an_unfinished_move_can_be_cancelled(load: Load, tmp_path: Path, place: Place) -> None:
    journal = str(tmp_path / "journal.db")
    load.wait_for_more()
    moved(tmp_path / "journal.db", place, "--copy-only")
    assert moved(tmp_path / "journal.db", place, "--cancel")["state"] == "cancelled"
    load.wait_for_more()
    (load.folder / "stop").touch()
    for worker in load._workers.values():
        assert worker.wait(PATIENCE) == 0
    killed = run("move", journal, *place.arguments, UNANIMITY_CRASH_AT="move:completed")
    assert killed.returncode == -signal.SIGKILL
    assert "has moved to" in run("status", "--journal", journal).stderr
    if isinstance(place, InCluster):
        crash = {"UNANIMITY_CRASH_AT": "move:discarding"}
        killed = run("move", journal, *place.arguments, "--cancel", **crash)
        assert killed.returncode == -signal.SIGKILL
    assert moved(tmp_path / "journal.db", place, "--cancel")["state"] == "cancelled"
    counted = json.loads(run("status", "--journal", journal, "--json").stdout)["states"]
    assert counted["committed"] + counted["aborted"] >= len(load.told("a")) + len(load.told("b"))
    assert moved(tmp_path / "journal.db", place)["state"] == "moved"
