"""Four web processes and two workers on a rented database, at ten requests per second."""

import asyncio
import json
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import psycopg
import pytest

import forked
import suite
from crash.hosted_process import RUNNING_MAX
from servers.hosted_postgres import LEFT_IN_SESSION, RentedDatabase
from servers.pgbouncer_server import PgBouncer
from unanimity import CoordinationService
from waiting import until

WEB = ["web1", "web2", "web3", "web4"]
WORKERS = ["worker1", "worker2"]
POOL_SIZE = 5
PATIENCE_SECONDS = 120


class Fleet(ExitStack):
    def __init__(self, database, dsn, folder):
        super().__init__()
        self.database = database
        self.dsn = dsn
        self.folder = folder
        self.lives = 0
        self.processes = {}
        database.query("CREATE TABLE orders (id text); CREATE TABLE invoices (id text, number int)")
        for slot in WEB + WORKERS:
            self.start(slot)
            self.callback(self.kill, slot)

    def start(self, slot):
        program = [sys.executable, suite.SUPPORT / "crash/hosted_process.py"]
        self.lives += 1
        words = [f"{slot}.{self.lives}", self.dsn, self.folder / "files"]
        with (self.folder / "events").open("a") as out, (self.folder / "log").open("a") as log:
            self.processes[slot] = forked.Popen([*program, *words], stdout=out, stderr=log)

    def kill(self, slot):
        if process := self.processes.pop(slot, None):
            process.kill()
            process.wait()

    def said(self, event):
        lines = (self.folder / "events").read_text().split("\n")[:-1]
        return [subject for kind, subject in map(json.loads, lines) if kind == event]

    def work(self, orders):
        """Wait until every process is ready, and every kind of work has advanced."""
        wanted = {"ordered": orders, "started": 4, "invoiced": 2, "scheduled": 1}
        goals = {event: len(self.said(event)) + more for event, more in wanted.items()}
        goals["ready"] = self.lives
        deadline = time.monotonic() + PATIENCE_SECONDS
        while missing := [event for event, goal in goals.items() if len(self.said(event)) < goal]:
            is_sound = all(it.poll() is None for it in self.processes.values())
            assert is_sound and time.monotonic() < deadline, f"{missing}\n{self.log()}"
            time.sleep(0.2)

    def log(self):
        return "\n".join([(self.folder / "log").read_text(), *self.said("failed")])

    def check(self):
        for slot in WEB:
            self.processes[slot].terminate()
        assert [self.processes[it].wait(PATIENCE_SECONDS) for it in WEB] == [0] * 4, self.log()
        check_queue(asyncio.run(self.results()))
        orders = sorted(id for (id,) in self.database.query("SELECT id FROM orders"))
        assert orders == sorted(it.name for it in (self.folder / "files").glob("web*"))
        assert set(self.said("ordered")) <= set(orders)
        invoices = self.database.query("SELECT id, number FROM invoices ORDER BY number")
        assert [int(number) for _, number in invoices] == list(range(len(invoices)))
        assert set(self.said("invoiced")) <= {id for id, _ in invoices}
        assert not set(self.said("not in orders")) & set(orders), self.log()
        assert not set(self.said("not in invoices")) & {id for id, _ in invoices}, self.log()
        print(len(orders), "orders,", len(invoices), "invoices, failed:", self.said("failed"))

    async def results(self):
        async with CoordinationService({}, journal=self.dsn, workflows=[]) as service:
            runs = [service.get_workflow(id) for id in self.said("started")]
            results = [await run.result(timeout=PATIENCE_SECONDS) for run in runs]
        left = "SELECT lock_id FROM distributed_locks UNION SELECT wait_id FROM lock_wait_queue"
        await until(lambda: not self.database.query(left), "no lock is left")
        return results


def check_queue(results):
    """Each result has a key, and the span of the attempt that was recorded."""
    for key, (moment, _) in results:
        running = [other for other, (began, ended) in results if began <= moment < ended]
        assert running.count(key) == 1 and len(running) <= RUNNING_MAX, f"overlap: {running}"


@contextmanager
def watched_by_another_client(dsn):
    """Check continuously that the pooler's sessions are as the server has created them."""
    stop = threading.Event()

    def watch():
        seen = set()
        while not stop.wait(0.1):
            with (
                suppress(psycopg.OperationalError),  # The pooler is restarting.
                psycopg.connect(dsn, autocommit=True) as client,
            ):
                seen.add(tuple(client.execute(LEFT_IN_SESSION)))
        return seen

    with ThreadPoolExecutor() as threads:
        watching = threads.submit(watch)
        try:
            yield
        finally:
            stop.set()
        assert watching.result() == {()}


def saturate(dsn, seconds, each):
    """Occupy every session of the pooler with transactions that take `each` seconds."""

    def occupy(_):
        with psycopg.connect(dsn, autocommit=True, prepare_threshold=None) as client:
            for _ in range(round(seconds / each)):
                client.execute(f"SELECT pg_sleep({each})")

    with ThreadPoolExecutor(POOL_SIZE) as threads:
        list(threads.map(occupy, range(POOL_SIZE)))


def freeze(processes):
    """Stop processes for longer than the heartbeats of the journal and the locks allow."""
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    time.sleep(13)  # The length of the fault.
    for process in processes:
        process.send_signal(signal.SIGCONT)


@pytest.mark.long
@pytest.mark.parametrize("server", ["unprepared", "postgres"])
def test_no_request_fails_with_twenty_connections(server, request, tmp_path):
    database = RentedDatabase(request.getfixturevalue(server), connections=20)
    with Fleet(database, database.dsn, tmp_path) as fleet:
        fleet.work(orders=100)
        # The others must leave room for a process that restarts.
        fleet.kill("worker1")
        fleet.work(orders=50)
        fleet.start("worker1")
        fleet.work(orders=50)
        fleet.check()
        assert fleet.said("failed") == []


@pytest.mark.long
def test_queues_and_locks_hold_through_a_pool_of_five_with_faults(unprepared, tmp_path):
    chance = random.Random(suite.seed())
    database = RentedDatabase(unprepared)
    with PgBouncer(unprepared.port, POOL_SIZE, current=True, user=database.name) as pooler:
        dsn = pooler.dsn(database.name)
        with watched_by_another_client(dsn), Fleet(database, dsn, tmp_path) as fleet:
            fleet.work(orders=150)
            assert fleet.said("failed") == []
            faults = ["web", "worker", "busy", "blocked", "restart", "frozen", "stalled"]
            faults *= suite.sized(gate=1, long=1, release=5)
            for fault in chance.sample(faults, len(faults)):
                print(fault, flush=True)
                if fault == "restart":
                    pooler.kill()
                    time.sleep(chance.choice([0, 4]))  # The length of the fault.
                    pooler.start()
                elif fault == "frozen":
                    freeze([fleet.processes[it] for it in chance.sample(WEB + WORKERS, 2)])
                elif fault == "stalled":
                    freeze([pooler.process])
                elif fault in ("busy", "blocked"):
                    # This outlasts the heartbeats of the journal and the locks.
                    saturate(dsn, seconds=12, each=0.5 if fault == "busy" else 12)
                else:
                    for slot in chance.sample(WEB if fault == "web" else WORKERS, 2):
                        fleet.kill(slot)
                        fleet.start(slot)
                fleet.work(orders=40)
            fleet.check()


@pytest.mark.parametrize("planted", [[("a", [1, 3])], [(str(n), [1, 3]) for n in range(8)]])
def test_the_checker_detects_a_planted_run(planted):
    results = [("a", [0, 2]), ("b", [1, 2]), ("a", [4, 5])]
    check_queue(results)
    with pytest.raises(AssertionError, match="overlap"):
        check_queue(results + planted)
