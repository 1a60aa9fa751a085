"""Bank transfers on PostgreSQL, three ZooKeeper servers and Raft.

Services, the leader and servers are killed, frozen and cut off.
"""

import asyncio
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
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from servers.zookeeper_ensemble import ZooKeeperEnsemble
from unanimity import ZooKeeperLockManager
from waiting import until

pytestmark = pytest.mark.long("upgrade")

NODES = "abc"
# Longer than a ZooKeeper session and an election.
FAULT_SECONDS = 7
PATIENCE_SECONDS = 180
# Each has two nodes. From 24 nodes on, the requests for an intent lock share their reads.
CROWD = 13
FAULTS = [
    *itertools.product(("kill", "freeze", "cut_off"), ("service", "leader", "zookeeper")),
    ("kill", "postgres"),
]


class Deployment(ExitStack):
    def __init__(self, folder, level):
        super().__init__()
        self.folder, self.seed = folder, suite.seed()
        self.chance, self.lives = random.Random(self.seed), itertools.count()
        self.banks = [Bank(folder, it) for it in BANKS]
        (folder / "audits").touch()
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
        name = self.names[node] = f"{self.seed}-{next(self.lives)}"
        words = [bank_transfers.__file__, name, self.folder, json.dumps(self.settings[node])]
        with (self.folder / "acked").open("a") as out, (self.folder / "log").open("a") as log:
            self.processes[node] = subprocess.Popen(
                [sys.executable, "-I", *words], stdout=out, stderr=log
            )

    def stop(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def node_of(self, target):
        if target == "leader":
            pid = (self.folder / "leader").read_text()
            return next((n for n, it in self.processes.items() if str(it.pid) == pid), "b")
        return self.chance.choice(NODES)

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

    def audits(self):
        return list(map(json.loads, (self.folder / "audits").read_text().split("\n")[:-1]))

    async def wait_for_crowd(self):
        async def is_crowded():
            infos = await locks.check_lock_status(BANKS[0])
            return sum(it.state == "held" for it in infos) >= CROWD

        async with ZooKeeperLockManager(self.settings["b"]["zookeeper"]) as locks:
            await until(is_crowded, "a busy intent lock", PATIENCE_SECONDS)

    def wait_until(self, condition):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            is_sound = all(it.poll() is None for it in self.processes.values())
            assert is_sound and time.monotonic() < deadline, (self.folder / "log").read_text()
            time.sleep(0.1)

    def problems(self):
        """Wait for an audit and for a commit of every process, and check what came before."""
        before, audits_before = len(self.acknowledged()), len(self.audits())

        def have_all_committed():
            new = {it.partition(".")[0] for it in self.acknowledged()[before:]}
            return new >= set(self.names.values())

        def known():
            for bank in self.banks:
                bank.read()
            return [set(bank.applied) for bank in self.banks]

        self.wait_until(lambda: have_all_committed() and len(self.audits()) > audits_before)
        audits = self.audits()
        ids = set(self.acknowledged()).union(*known())
        self.wait_until(lambda: all(ids <= it for it in known()))
        found = {
            "total": [id for id in ids if sum(bank.applied[id] for bank in self.banks)],
            "audit": [it for it in audits if it[0]],
            "key token": [it for bank in self.banks for it in outdated_key_tokens(bank)],
            "store token": [
                (bank.store_name, *places[number])
                for number, bank in enumerate(self.banks)
                for _, places in audits
                if not is_in_token_order(bank, *places[number])
            ],
        }
        return {kind: cases for kind, cases in found.items() if cases}


def outdated_key_tokens(bank):
    """The transfers whose token does not exceed that of the account's previous one."""
    last = {}
    for id, (account, _, token) in bank.tokens.items():
        if token <= last.get(account, 0):
            yield id
        last[account] = token


def is_in_token_order(bank, token, applied_count):
    """Whether an audit's token separates the intent locks of earlier and later transfers."""
    intents = [it for _, it, _ in bank.tokens.values()]
    earlier, later = intents[:applied_count], intents[applied_count:]
    return all(it < token for it in earlier) and all(it > token for it in later)


def test_transfers_keep_the_total_through_every_fault(tmp_path):
    with Deployment(tmp_path, "strong") as deployment:
        asyncio.run(deployment.wait_for_crowd())
        assert not deployment.problems()
        faults = FAULTS * suite.sized(gate=1, long=1, release=4)
        for action, target in deployment.chance.sample(faults, len(faults)):
            print(action, target, flush=True)
            with getattr(deployment, action)(target):
                time.sleep(FAULT_SECONDS)
            assert not deployment.problems()
        print(len(deployment.acknowledged()), "transfers,", len(deployment.audits()), "audits")


def test_without_locks_every_check_fails(tmp_path):
    with Deployment(tmp_path, "session") as deployment:
        kinds = {"total", "audit", "key token", "store token"}
        assert any(deployment.problems().keys() == kinds for _ in range(20))
