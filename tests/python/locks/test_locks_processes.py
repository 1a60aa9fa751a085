"""Locks between real processes: a deadlock of three, and a holder that is paused too long.

`test_locks_service` covers the death of a holder. Each program's source includes the expression
that creates its lock manager. Invariant: a paused process is killed when its block ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import time
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from boundary.programs import line_of, start_forked
from ledger import request as make_request
from servers.lock_backends import fresh, lock_ensemble, lock_server
from suite import python_path, sized
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    Outcome,
    PostgresLockManager,
    ZooKeeperLockManager,
)
from unanimity.stores import FileStore, SqliteStore
from waiting import wait_until_stopped

SHARED_KINDS = ["postgres", "zookeeper"]
DEADLOCK_SECONDS = 30.0
SESSION_SECONDS = 2.0
"""A manager gives up on a query after half of its session, so this cannot be much shorter."""
ROUND_SECONDS = 30.0


# The names that those expressions use.
MANAGERS = {
    "PostgresLockManager": PostgresLockManager,
    "ZooKeeperLockManager": ZooKeeperLockManager,
}


def source_of(kind: str, request: pytest.FixtureRequest, session_seconds: float = 30) -> str:
    """Return an expression that creates a manager. Managers from one expression share locks.

    Each expression has its own database or root, because a killed program's locks outlive its test.
    """
    session_ms = session_seconds * 1000
    if kind == "postgres":
        server = lock_server(request)
        dsn = server.dsn(server.create_database())
        return f"PostgresLockManager({dsn!r}, session_timeout_ms={session_ms})"
    root = f"/test/processes-{uuid.uuid4().hex}"
    return f"ZooKeeperLockManager({lock_ensemble(request)!r}, {root!r}, {session_ms})"


RING = """
import json
from unanimity import LockType, PostgresLockManager, ZooKeeperLockManager

async def main():
    me, mine, wanted = NAMES
    async with MANAGER as manager:
        assert (await manager.acquire_lock(mine, LockType.EXCLUSIVE, me, 60)).acquired
        # The ring is closed when all have theirs, and nobody lets go before that.
        while not await manager.check_lock_status(wanted):
            await asyncio.sleep(0.005)
        asked = time.time()
        result = await manager.acquire_lock(wanted, LockType.EXCLUSIVE, me, 100)
        told = time.time()
        released = await manager.release_all(me)
    print(json.dumps([me, result.acquired, result.deadlock_cycle, released, asked, told]))

asyncio.run(main())
"""


@pytest.mark.parametrize("kind", SHARED_KINDS)
@pytest.mark.long
def test_of_three_processes_in_a_ring_one_is_told_and_the_others_get_their_locks(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    made = source_of(kind, request)
    names = [fresh() for _ in range(3)]
    people = [f"{name}-holder" for name in names]
    with contextlib.ExitStack() as stack:
        processes = []
        for number, me in enumerate(people):
            mine = (me, names[number], names[(number + 1) % 3])
            source = RING.replace("NAMES", repr(mine)).replace("MANAGER", made)
            processes.append(stack.enter_context(start_forked(source, tmp_path / str(number))))
        ends = [json.loads(line_of(process, "[")) for process in processes]
        assert [process.wait(60) for process in processes] == [0, 0, 0]
    victims = [end for end in ends if not end[1]]
    assert len(victims) == 1, ends
    ((victim, _, cycle, released, _, told),) = victims
    first = people.index(victim)
    # Each process waits for the next one in the ring.
    turned = [people[(first + number) % 3] for number in range(3)]
    position = cycle.index(victim)
    assert cycle[position:] + cycle[:position] == turned
    assert released == 1
    for end in ends:
        if end[0] != victim:
            assert (end[1], end[2], end[3]) == (True, None, 2), ends
    closed = max(asked for *_, asked, _ in ends)
    print(f"told {told - closed:.3f} s after the last of them had asked")
    assert told - closed < DEADLOCK_SECONDS


# The process stops in the worst place: it has the lock, and has not yet written.
SLEEPER = """
import json
import threading
from unanimity import PostgresLockManager, ZooKeeperLockManager
from test_locks_processes import make_store, write

class Late:
    store_name = "late"

    def __init__(self, store):
        self.store, self.votes, self.is_asked = store, [], False

    async def prepare_transaction(self, request):
        # Once in a round: a try that timed out may ask late, and nobody wakes it a second time.
        if not self.is_asked:
            self.is_asked = True
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
        answer = await self.store.prepare_transaction(request)
        self.votes.append([answer.vote, answer.reason or ""])
        return answer

    async def commit_transaction(self, transaction_id):
        return await self.store.commit_transaction(transaction_id)

    async def abort_transaction(self, transaction_id):
        return await self.store.abort_transaction(transaction_id)

async def main():
    late = Late(make_store(KIND, ".."))
    async with MANAGER as manager:
        service = CoordinationService({"late": late}, journal="../journal.db", lock_manager=manager)
        async with service:
            for number in range(ROUNDS):
                # The other process writes between two rounds, and must get the lock first.
                while number and not await service.get_coordination_status(f"after{number - 1}"):
                    await asyncio.sleep(0.01)
                late.is_asked, attempts = False, 0
                late.votes.clear()
                # A busy machine may lose so short a session before the store is asked.
                while not late.is_asked:
                    name = f"early{number}+{attempts}" if attempts else f"early{number}"
                    result = await service.coordinate_transaction(write(KIND, name, LEVEL))
                    attempts += 1
                    if attempts < 20:
                        print(name, result.code, result.error_message, file=sys.stderr)
                while not late.votes:
                    await asyncio.sleep(0.001)
                said = [result.outcome.value, result.error_message or "", *late.votes.pop()]
                print(json.dumps(said), flush=True)

asyncio.run(main())
"""


def make_store(kind: str, folder: str | Path) -> Any:
    """The store that both processes write to."""
    if kind == "rows":
        return SqliteStore(Path(folder) / "rows.db", "late")
    return FileStore(Path(folder) / "files", "late")


def write(kind: str, value: str, level: str) -> CoordinationRequest:
    """Build a request that sets the single value, and uses that value as its id."""
    operation: dict[str, Any] = {"store": "late", "type": "put", "key": "value", "value": value}
    if kind == "rows":
        operation = {
            "store": "late",
            "type": "execute",
            "statement": "UPDATE facts SET value = ?",
            "parameters": [value],
            "resource": "value",
        }
    return make_request(
        value, "late", operations=[operation], consistency_level=level, timeout_seconds=60
    )


async def make_table(service: CoordinationService) -> None:
    """The one row that both write to."""
    statements = ["CREATE TABLE facts (value TEXT)", "INSERT INTO facts VALUES ('none')"]
    operations = [
        {"store": "late", "type": "execute", "statement": statement} for statement in statements
    ]
    made = make_request("table", "late", operations=operations)
    assert (await service.coordinate_transaction(made)).success


async def value_of(kind: str, store: Any) -> str:
    """Read the single value."""
    if kind == "rows":
        ((row),) = await store.fetch("SELECT value FROM facts")
        return str(row["value"])
    return str(await store.get_text("value"))


@dataclass(frozen=True)
class Sleep:
    """A case: the lock manager, the store, the number of rounds, and the consistency level."""

    kind: str
    store: str
    rounds: int
    level: str = "strong"

    def source(self, made: str) -> str:
        """Return the source of the program that pauses itself."""
        source = SLEEPER.replace("MANAGER", made).replace("KIND", repr(self.store))
        return source.replace("ROUNDS", str(self.rounds)).replace("LEVEL", repr(self.level))


async def wait_for_sleeper(
    case: Sleep,
    sleeper: subprocess.Popen[str],
    store: Any,
    service: CoordinationService,
    number: int,
) -> list[str]:
    """Try to write while the other process is paused beyond its session, and again afterwards."""
    mine = write(case.store, f"later{number}", case.level)
    mine.timeout_seconds = 1.5 * SESSION_SECONDS
    refused = await service.coordinate_transaction(mine)
    assert refused.code == "transaction.aborted.lock_timeout", refused
    os.kill(sleeper.pid, signal.SIGCONT)
    line = json.loads(await asyncio.to_thread(line_of, sleeper, "["))
    result = await service.coordinate_transaction(write(case.store, f"after{number}", case.level))
    assert result.success, result.error_message
    return [*line, await value_of(case.store, store)]


async def meet(
    case: Sleep, sleeper: subprocess.Popen[str], store: Any, service: CoordinationService
) -> list[list[str]]:
    """Write while the other process is paused beyond its session, and return its reports."""
    said = []
    for number in range(case.rounds):
        await asyncio.to_thread(wait_until_stopped, sleeper.pid)
        stopped = time.monotonic()
        if case.level == "strong":
            said.append(await wait_for_sleeper(case, sleeper, store, service, number))
            continue
        mine = write(case.store, f"later{number}", case.level)
        result = await service.coordinate_transaction(mine)
        assert result.success, result.error_message
        granted = time.monotonic() - stopped
        assert granted < ROUND_SECONDS
        # The pause must outlast the session.
        await asyncio.sleep(max(0.0, 1.5 * SESSION_SECONDS - granted))
        assert await value_of(case.store, store) == f"later{number}"
        os.kill(sleeper.pid, signal.SIGCONT)
        line = json.loads(await asyncio.to_thread(line_of, sleeper, "["))
        said.append([*line, await value_of(case.store, store)])
        print(f"round {number}: the lock was free after {granted:.2f} s; {said[-1]}")
    return said


def let_sleep(case: Sleep, request: pytest.FixtureRequest, folder: Path) -> list[list[str]]:
    """Return the paused process's report and the stored value for each round."""
    made = source_of(case.kind, request, SESSION_SECONDS)
    # Only the sleeper has to lose its session.
    patient = made.replace(f"{SESSION_SECONDS * 1000})", "30000.0)")
    assert patient != made

    async def scenario() -> list[list[str]]:
        store = make_store(case.store, folder)
        journal, stores = folder / "journal.db", {"late": store}
        async with (
            eval(patient, MANAGERS) as manager,
            CoordinationService(stores, journal=journal, lock_manager=manager) as service,
        ):
            if case.store == "rows":
                await make_table(service)
            with start_forked(
                case.source(made), folder / "sleeper", PYTHONPATH=python_path(Path(__file__).parent)
            ) as sleeper:
                return await meet(case, sleeper, store, service)

    return asyncio.run(scenario())


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(("kind", "store"), [("postgres", "rows"), ("zookeeper", "files")])
def test_nobody_writes_what_a_stopped_process_is_changing_until_its_transaction_has_ended(
    kind: str, store: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    rounds = sized(gate=1, long=2)
    said = let_sleep(Sleep(kind, store, rounds), request, tmp_path)
    assert len(said) == rounds
    for number, (outcome, _, _, _, value) in enumerate(said):
        assert outcome in (Outcome.ABORTED.value, Outcome.COMMITTED.value)
        assert value == f"after{number}"


@pytest.mark.long
@pytest.mark.parametrize(("kind", "store"), [("postgres", "rows"), ("zookeeper", "files")])
def test_without_locks_a_paused_process_overwrites_a_later_write(
    kind: str, store: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    ((outcome, _, vote, _, value),) = let_sleep(Sleep(kind, store, 1, "session"), request, tmp_path)
    assert (outcome, vote) == (Outcome.COMMITTED.value, "COMMIT")
    assert value == "early0", "the test above could not fail"
