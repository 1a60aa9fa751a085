"""Locks exclude each other, and none is left, while their processes are paused and killed."""

import itertools
import json
import random
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest

import forked
import suite
import unanimity
from servers.lock_backends import fresh, lock_ensemble, lock_server
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_ports
from waiting import eventually, wait_until_stopped


def components(kind, request, folder):
    """Return a class name, and its arguments for each of three processes."""
    if kind == "postgres":
        server = lock_server(request)
        options = {"dsn": server.dsn(server.create_database()), "session_timeout_ms": 4000}
        return "PostgresLockManager", [options] * 3
    if kind == "zookeeper":
        options = {"zk_connection_string": lock_ensemble(request), "lock_root_path": f"/{fresh()}"}
        return "ZooKeeperLockManager", [{**options, "session_timeout_ms": 4000}] * 3
    nodes = [f"{id}=127.0.0.1:{port}" for id, port in zip("abc", free_ports(3), strict=True)]
    common = {"cluster_nodes": nodes, "election_timeout_ms": 600, "heartbeat_interval_ms": 100}
    options = [{"node_id": id, "data_dir": str(folder / id), **common} for id in "abc"]
    return "RaftConsensusService" if kind == "raft" else "", options


@pytest.mark.long
@pytest.mark.parametrize("kind", ["host", "postgres", "zookeeper", "raft"])
def test_a_history_with_faults_has_no_overlap_and_leaves_no_lock(kind, request, tmp_path):
    seed, lives, workers = suite.seed(), itertools.count(), {}
    chance, history, log = random.Random(seed), tmp_path / "history", tmp_path / "log"
    component, options = components(kind, request, tmp_path)

    def start(slot):
        words = [f"{seed}-{next(lives)}", tmp_path / "j.db", component, json.dumps(options[slot])]
        with history.open("a") as out, log.open("a") as errors:
            program = [sys.executable, suite.SUPPORT / "programs/lock_history_worker.py"]
            workers[slot] = forked.Popen([*program, *words], stdout=out, stderr=errors)

    def all_say(what):
        assert all(it.poll() is None for it in workers.values()), log.read_text()
        return all(f"{it.args[2]} {what}" in log.read_text() for it in workers.values())

    def wait_for_work():
        size = history.stat().st_size
        eventually(lambda: all_say("is ready") and history.stat().st_size > size + 4000, "grants")

    try:
        for slot in range(3):
            start(slot)
        wait_for_work()
        for _ in suite.budgeted(range(suite.sized(gate=4, long=20))):
            slots = chance.sample(range(3), chance.randint(1, 2))
            for slot in slots:
                workers[slot].send_signal(signal.SIGSTOP)
            time.sleep(chance.choice([0.2, 2, 6]))  # The length of the fault.
            if chance.random() < 0.3:
                workers[slots[0]].kill()
                workers[slots[0]].wait()
                start(slots[0])
            for slot in slots:
                workers[slot].send_signal(signal.SIGCONT)
            wait_for_work()
        for worker in workers.values():
            worker.terminate()
        eventually(lambda: all_say("sees no locks"), "an empty lock table")
    finally:
        for worker in workers.values():
            worker.kill()
            worker.wait()
    check_history(map(json.loads, history.read_text().splitlines()))


PAUSED_IN_A_BLOCK = """
import asyncio, json, os, signal, sys, unanimity

async def main(kind, options, name):
    async with getattr(unanimity, kind)(**json.loads(options)) as locks:
        try:
            async with locks.lock(name, "exclusive", "paused"):
                os.kill(os.getpid(), signal.SIGSTOP)
        except unanimity.LockLost:
            print("lost")

asyncio.run(main(*sys.argv[1:]))
"""


@contextmanager
def paused_holders(component, options):
    """Yield several processes by resource, since each release races with the check of the clock."""
    program = [sys.executable, "-c", PAUSED_IN_A_BLOCK, component, json.dumps(options)]
    holders = {}
    try:
        for name in "abcdefghijkl":
            holders[name] = subprocess.Popen([*program, name], stdout=subprocess.PIPE, text=True)
            wait_until_stopped(holders[name].pid)
        yield holders
    finally:
        for holder in holders.values():
            holder.kill()
            holder.communicate()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgres", "zookeeper"])
async def test_a_block_that_ends_right_after_a_pause_reports_its_loss(kind, request, tmp_path):
    component, [options, *_] = components(kind, request, tmp_path)
    with paused_holders(component, options) as holders:
        async with getattr(unanimity, component)(**options) as locks:
            for name, holder in holders.items():
                async with locks.lock(name, "exclusive", "next", 60):
                    holder.send_signal(signal.SIGCONT)
                    assert holder.stdout.read() == "lost\n"


@pytest.mark.long
async def test_a_block_reports_its_loss_although_the_release_gets_no_response():
    with PostgresCluster() as server:
        options = {"dsn": server.dsn(server.create_database()), "session_timeout_ms": 4000}
        with paused_holders("PostgresLockManager", options) as holders:
            async with unanimity.PostgresLockManager(**options) as locks:
                for name in holders:
                    async with locks.lock(name, "exclusive", "next", 60):
                        pass
            server.kill()
            for holder in holders.values():
                holder.send_signal(signal.SIGCONT)
            assert {holder.stdout.read() for holder in holders.values()} == {"lost\n"}


def check_history(spans):
    """Each span has a resource, a token, a mode, a start and an end."""
    for _, of_resource in itertools.groupby(sorted(spans), lambda span: span[0]):
        # In the order of their tokens, conflicting locks must follow each other.
        for one, later in itertools.combinations(of_resource, 2):
            assert one[1] < later[1], f"repeated token: {one}, {later}"
            assert one[2] == later[2] == "shared" or one[4] <= later[3], f"overlap: {one}, {later}"


@pytest.mark.parametrize(
    ("span", "finding"),
    [
        (["x", 3, "exclusive", 4, 7], "overlap"),
        (["y", 2, "shared", 8, 10], "overlap"),
        (["x", 2, "shared", 6, 7], "repeated token"),
    ],
)
def test_the_checker_detects_a_planted_grant(span, finding):
    spans = [["x", 1, "shared", 0, 5], ["y", 1, "exclusive", 0, 9], ["x", 2, "shared", 1, 2]]
    check_history(spans)
    with pytest.raises(AssertionError, match=finding):
        check_history([*spans, span])
