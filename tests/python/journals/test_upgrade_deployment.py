"""Bank transfers on PostgreSQL, three ZooKeeper servers and Raft, with one process of 0.3.0.

Services, the leader and servers are killed, frozen and cut off.
"""

import itertools
import json
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

import suite
from faulty.fault_proxy import FaultProxy
from faulty.torture_wire import Wire
from oracles import bank_transfers
from oracles.bank_transfers import BANKS, Bank
from released import VERSION_0_3, released_python
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from servers.zookeeper_ensemble import ZooKeeperEnsemble

pytestmark = pytest.mark.long("upgrade")

NODES = "abc"
# Longer than a ZooKeeper session and an election.
FAULT_SECONDS = 7
PATIENCE_SECONDS = 180
FAULTS = [
    *itertools.product(("kill", "freeze", "cut_off"), ("old", "new", "leader", "zookeeper")),
    ("kill", "postgres"),
]


class Deployment(ExitStack):
    def __init__(self, folder, level):
        super().__init__()
        self.folder, self.seed = folder, suite.seed()
        self.chance, self.lives = random.Random(self.seed), itertools.count()
        self.banks = [Bank(folder, it) for it in BANKS]
        self.postgres = self.enter_context(PostgresCluster())
        self.ensemble = self.enter_context(ZooKeeperEnsemble())
        self.network = self.enter_context(FaultProxy())
        ports = dict(zip(NODES, free_ports(3), strict=True))
        peers = [f"{it}=127.0.0.1:{self.network.before(it, ports[it])}" for it in NODES]
        self.wires, self.settings, self.processes, self.names = {}, {}, {}, {}
        for node in NODES:
            self.wires[node] = [self.enter_context(Wire(it.port)) for it in self.ensemble.servers]
            self.settings[node] = {
                "node": [node, peers, 1500, 150],
                "place": {"data_dir": str(folder / node), "listen": f"127.0.0.1:{ports[node]}"},
                "zookeeper": ",".join(f"127.0.0.1:{it.port}" for it in self.wires[node]),
                "journal": self.postgres.dsn(),
                "level": level,
            }
            self.start(node)
            self.callback(self.stop, node)

    def start(self, node):
        python = released_python(VERSION_0_3) if node == "a" else sys.executable
        name = self.names[node] = f"{self.seed}-{next(self.lives)}"
        words = [bank_transfers.__file__, name, self.folder, json.dumps(self.settings[node])]
        with (self.folder / "acked").open("a") as out, (self.folder / "log").open("a") as log:
            self.processes[node] = subprocess.Popen([python, "-I", *words], stdout=out, stderr=log)

    def stop(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def node_of(self, target):
        if target == "leader":
            pid = (self.folder / "leader").read_text()
            return next((n for n, it in self.processes.items() if str(it.pid) == pid), "b")
        return "a" if target == "old" else self.chance.choice("bc")

    @contextmanager
    def kill(self, target):
        if target in ("postgres", "zookeeper"):
            zookeeper = self.chance.choice(self.ensemble.servers)
            server = self.postgres if target == "postgres" else zookeeper
            server.kill()
            yield
            server.start()
        else:
            self.stop(node := self.node_of(target))
            yield
            self.start(node)

    @contextmanager
    def freeze(self, target):
        if target == "zookeeper":
            pid = self.chance.choice(self.ensemble.servers).pid
        else:
            pid = self.processes[self.node_of(target)].pid
        os.kill(pid, signal.SIGSTOP)
        yield
        os.kill(pid, signal.SIGCONT)

    @contextmanager
    def cut_off(self, target):
        if target == "zookeeper":
            wires = self.ensemble.wires_of(self.chance.randrange(3))
        else:
            wires = self.wires[node := self.node_of(target)]
            self.network.isolate(node, NODES.replace(node, ""))
        for wire in wires:
            wire.stall()
        yield
        self.network.heal()
        for wire in wires:
            wire.heal()

    def acknowledged(self):
        return (self.folder / "acked").read_text().split("\n")[:-1]

    def wait_until(self, condition):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            is_sound = all(it.poll() is None for it in self.processes.values())
            assert is_sound and time.monotonic() < deadline, (self.folder / "log").read_text()
            time.sleep(0.1)

    def check(self):
        """Wait until every process has committed again, and audit what either bank had before."""
        before = len(self.acknowledged())

        def have_all_committed():
            new = {it.partition(".")[0] for it in self.acknowledged()[before:]}
            return new >= set(self.names.values())

        def known():
            for bank in self.banks:
                bank.read()
            return [set(bank.applied) for bank in self.banks]

        self.wait_until(have_all_committed)
        ids = set(self.acknowledged()).union(*known())
        self.wait_until(lambda: all(ids <= it for it in known()))
        for id in ids:
            assert sum(bank.applied[id] for bank in self.banks) == 0, f"{id} has changed the total"


def test_transfers_keep_the_total_through_every_fault(tmp_path):
    with Deployment(tmp_path, "strong") as deployment:
        deployment.check()
        faults = FAULTS * suite.sized(gate=1, long=1, release=4)
        for action, target in deployment.chance.sample(faults, len(faults)):
            print(action, target, flush=True)
            with getattr(deployment, action)(target):
                time.sleep(FAULT_SECONDS)
            deployment.check()
        print(len(deployment.acknowledged()), "transfers")


def test_without_locks_the_total_changes(tmp_path):
    with (
        Deployment(tmp_path, "session") as deployment,
        pytest.raises(AssertionError, match="has changed the total"),
    ):
        for _ in range(20):
            deployment.check()
