"""No acknowledged increment is lost while holders are killed and frozen, and servers restart."""

import itertools
import json
import os
import random
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import forked
import suite
from oracles.block_counter import COVERED, Counter
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from servers.zookeeper_server import ZooKeeperServer

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs SIGSTOP"),
]

# A freeze outlasts the sessions of every lock manager.
FREEZE_SECONDS = 8
# A choreographed saga resends a lost slip after a minute.
PATIENCE_SECONDS = 240
FAULTS = [
    *("read.SIGSTOP", "apply.SIGSTOP", "begin.SIGSTOP", "any.SIGSTOP"),
    *("apply.SIGKILL", "begin.SIGKILL", "any.SIGKILL", "server.restart"),
]


class Fleet(ExitStack):
    """Three processes that increment one counter."""

    def __init__(self, manager, folder, bug=""):
        super().__init__()
        self.folder = folder
        self.bug = bug
        self.seed = suite.seed()
        self.chance = random.Random(self.seed)
        self.counter = Counter(folder)
        self.lives = itertools.count()
        self.workers = {}
        self.server = None
        self.options = self._options(manager)
        for slot in range(3):
            self.start(slot)
            self.callback(self.kill, slot)

    def _options(self, manager):
        journal = str(self.folder / "journal.db")
        session = {"session_timeout_ms": 4000}
        if manager == "postgres":
            self.server = self.enter_context(PostgresCluster())
            locks = ["PostgresLockManager", [self.server.dsn()], session]
            return [{"journal": self.server.dsn(), "lock_manager": locks}] * 3
        if manager == "zookeeper":
            self.server = self.enter_context(ZooKeeperServer())
            locks = ["ZooKeeperLockManager", [self.server.hosts], session]
            return [{"journal": journal, "lock_manager": locks}] * 3
        if manager == "host":
            return [{"journal": journal}] * 3
        nodes = [f"{id}=127.0.0.1:{port}" for id, port in zip("abc", free_ports(3), strict=True)]
        return [
            {
                "consensus_service": [
                    "RaftConsensusService",
                    [id, nodes, 1000, 100],
                    {"data_dir": str(self.folder / id)},
                ],
                "event_bus": ["JournalEventBus", [journal], {}],
            }
            for id in "abc"
        ]

    def start(self, slot, **environment):
        program = [sys.executable, suite.SUPPORT / "oracles/block_counter.py"]
        words = [f"{self.seed}-{next(self.lives)}", self.folder, json.dumps(self.options[slot])]
        with (self.folder / "acked").open("a") as out, (self.folder / "log").open("a") as log:
            self.workers[slot] = forked.Popen(
                [*program, *words, self.bug], stdout=out, stderr=log, env=os.environ | environment
            )

    def kill(self, slot):
        self.workers[slot].kill()
        self.workers[slot].wait()

    def acknowledged(self):
        return (self.folder / "acked").read_text().split("\n")[:-1]

    def wait_until(self, condition):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            is_sound = all(it.poll() in (None, -signal.SIGKILL) for it in self.workers.values())
            assert is_sound and time.monotonic() < deadline, (self.folder / "log").read_text()
            time.sleep(0.05)

    def work(self):
        """Restart the dead, and wait until each process has made another increment."""
        before = len(self.acknowledged())

        def have_all_worked():
            for slot, worker in self.workers.items():
                if worker.poll() == -signal.SIGKILL:
                    self.start(slot)
            new = "".join(self.acknowledged()[before:])
            return all(f"/{it.args[2]}-" in new for it in self.workers.values())

        self.wait_until(have_all_worked)

    def inject(self, fault):
        print(fault, flush=True)
        point, action = fault.split(".")
        slot = self.chance.randrange(3)
        if point == "server" and self.server is not None:
            self.server.kill()
            time.sleep(self.chance.choice([0, FREEZE_SECONDS]))
            self.server.start()
        elif point == "server":
            # The processes are the lock servers.
            for each in self.workers:
                self.kill(each)
        elif point == "any":
            time.sleep(self.chance.random() / 5)
            self.workers[slot].send_signal(signal.Signals[action])
        elif point == "begin":
            self.kill(slot)
            variable = "UNANIMITY_STOP_AT" if action == "SIGSTOP" else "UNANIMITY_CRASH_AT"
            self.start(slot, **{variable: f"after_confirm#{self.chance.randint(1, 3)}"})
            self.wait_until(lambda: has_halted(self.workers[slot]))
        else:
            (self.folder / fault).touch()
            self.wait_until(lambda: any(map(has_halted, self.workers.values())))
        if action == "SIGSTOP":
            time.sleep(FREEZE_SECONDS)
            for worker in self.workers.values():
                worker.send_signal(signal.SIGCONT)

    def check(self):
        """Each write before the last acknowledged one must have seen all earlier writes."""
        acknowledged = self.acknowledged()
        self.work()
        writes = self.counter.writes()
        assert not set(acknowledged) - set(writes), "an increment was lost"
        for expected, (id, value) in enumerate(writes.items(), 1):
            assert value == expected, f"an increment was lost by {id}"


def has_halted(worker):
    if worker.poll() is not None:
        return True
    try:
        with Path(f"/proc/{worker.pid}/stat").open() as status:
            return status.read().rpartition(")")[2].split()[0] == "T"
    except OSError:
        return False


@pytest.mark.parametrize("manager", ["host", "postgres", "zookeeper", "raft"])
def test_no_acknowledged_increment_is_lost(manager, tmp_path):
    with Fleet(manager, tmp_path) as fleet:
        fleet.work()
        faults = FAULTS * suite.sized(gate=1, long=1, release=5)
        for fault in fleet.chance.sample(faults, len(faults)):
            fleet.inject(fault)
            fleet.check()
        fleet.wait_until(
            lambda: {it.rpartition("/")[0] for it in fleet.acknowledged()} == set(COVERED)
        )
        fleet.check()
        print(len(fleet.acknowledged()), "increments")


@pytest.mark.parametrize(
    ("bug", "manager", "fault"),
    [("does not wait", "host", "apply.SIGKILL"), ("does not ask", "postgres", "read.SIGSTOP")],
)
def test_a_planted_bug_loses_an_increment(bug, manager, fault, tmp_path):
    with Fleet(manager, tmp_path, bug) as fleet:
        fleet.work()
        with pytest.raises(AssertionError, match="an increment was lost"):
            for _ in range(30):
                fleet.inject(fault)
                fleet.check()
