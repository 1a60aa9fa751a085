"""Runs the benchmarks: every case in a fresh process, ours and the peers in turn.

    python benches/run.py [WORKLOAD ... | --page] [--rounds 5] [--seconds 2] [--quick]

Writes `target/bench/results.jsonl` (a description of the machine, then one row per run) and prints
a table. That file holds only the latest batch. `--page` measures what `report.py` publishes.
Invariants: within a round, all subjects of a workload run back to back, and each round starts with
a different one, so that machine load affects all equally; anything that cannot run is reported with
its reason, and the exit code is 1.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from etcd_servers import EtcdCluster
from facts import machine_facts
from lock_servers import DatabaseAndEnsemble, LockDatabase, LockEnsemble
from plan import WORKLOADS, Subject, Workload
from published import PUBLISHED
from report import screen_table
from restate_server import RestateServer
from server import DistantServer, NoServer, Server
from threads import thread_table

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "target" / "bench" / "results.jsonl"
_CASE_SECONDS_MAX = 1_200
_ERROR = re.compile(r"[\w.]+(Error|Exception|Closed): ")
Row = dict[str, Any]
AnyServer = Server | LockDatabase | LockEnsemble | DatabaseAndEnsemble | RestateServer | EtcdCluster
_SERVERS: dict[str, Callable[[], contextlib.AbstractContextManager[AnyServer]]] = {
    "accounts": Server,
    "accounts, 1 ms away": DistantServer,
    "account": lambda: Server(changed=1),
    "database": LockDatabase,
    "zookeeper": LockEnsemble,
    "database and zookeeper": DatabaseAndEnsemble,
    "restate": RestateServer,
    "etcd": EtcdCluster,
}


def main() -> None:
    """Run what was chosen."""
    given = _arguments()
    plan = PUBLISHED if given.page else WORKLOADS
    chosen = [each for each in plan if not given.workloads or each.name in given.workloads]
    RESULTS.parent.mkdir(parents=True, exist_ok=True)
    given.folder.mkdir(parents=True, exist_ok=True)
    failed = 0
    batch = secrets.token_hex(4)
    with RESULTS.open("w") as results:
        facts = {**machine_facts(given.folder), "rounds": given.rounds, "seconds": given.seconds}
        _write(results, {"facts": {**facts, "quick": given.quick, "batch": batch}})
        for workload in chosen:
            rows = []
            for row in _rounds(workload, given):
                _write(results, {"batch": batch, **row})
                rows.append(row)
                failed += "failed" in row
            figures = [{key: it[key] for key in it if key != "threads"} for it in rows]
            print(screen_table(workload, figures), flush=True)
            if given.threads:
                print(thread_table(rows), flush=True)
    print(f"written to {RESULTS.relative_to(ROOT)}")
    raise SystemExit(1 if failed else 0)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Benchmarks beside their peers.")
    names = [each.name for each in WORKLOADS]
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=", ".join(names))
    parser.add_argument("--page", action="store_true", help="measure the published tables")
    parser.add_argument("--rounds", type=int, help="runs of each case (5; page: 3; quick: 1)")
    parser.add_argument("--seconds", type=float, help="length of a run (2; page: 1; quick: 0.2)")
    parser.add_argument("--count", type=int, help="how many, where a workload has a number")
    parser.add_argument("--quick", action="store_true", help="only see that everything runs")
    parser.add_argument("--threads", action="store_true", help="show where the CPU time goes")
    parser.add_argument("--folder", type=Path, help="where journals are written (target/bench)")
    given = parser.parse_args()
    if unknown := set(given.workloads) - set(names):
        parser.error(f"{', '.join(sorted(unknown))}: not a workload; there are {', '.join(names)}")
    given.rounds = given.rounds or (1 if given.quick else 3 if given.page else 5)
    given.seconds = given.seconds or (0.2 if given.quick else 1.0 if given.page else 2.0)
    given.folder = given.folder or RESULTS.parent
    return given


def _write(results: Any, row: Row) -> None:
    results.write(json.dumps(row) + "\n")
    results.flush()


def _rounds(workload: Workload, given: argparse.Namespace) -> Iterator[Row]:
    """Run a workload's subjects in turn, in every round for every number of callers."""
    with contextlib.ExitStack() as stack:
        servers = _servers(stack, workload)
        able = []
        for subject in workload.subjects:
            if reason := _reason_against(subject, servers[_server_name(workload, subject)]):
                yield _failure(workload, subject, reason)
            else:
                able.append(subject)
        for number in range(given.rounds):
            for callers in workload.callers:
                for subject in _in_turn(able, number):
                    if subject.sweeps and callers != workload.callers[0]:
                        continue
                    if number and not subject.per_round:
                        continue
                    _progress(
                        f"{workload.name} {number + 1}/{given.rounds} {callers} {subject.name}"
                    )
                    about = {"workload": workload.name, "round": number}
                    server = servers[_server_name(workload, subject)]
                    assert not isinstance(server, NoServer), "it is not among the able"
                    for row in _run(workload, subject, callers, given, server):
                        yield {**about, "subject": subject.name, "callers": callers, **row}
    _progress("")


def _server_name(workload: Workload, subject: Subject) -> str:
    return subject.server or workload.server


def _servers(
    stack: contextlib.ExitStack, workload: Workload
) -> dict[str, AnyServer | NoServer | None]:
    """Start each server that a subject needs. If one cannot start, record the reason instead."""
    servers: dict[str, AnyServer | NoServer | None] = {"": None}
    for subject in workload.subjects:
        name = _server_name(workload, subject)
        if name not in servers:
            try:
                servers[name] = stack.enter_context(_SERVERS[name]())
            except NoServer as error:
                servers[name] = error
    return servers


def _reason_against(subject: Subject, server: AnyServer | NoServer | None) -> str | None:
    """Why a subject cannot run; None when it can."""
    if not _python(subject).exists():
        return "it is not installed; `make bench-peers` installs it"
    return str(server) if isinstance(server, NoServer) else None


def _python(subject: Subject) -> Path:
    if subject.environment:
        return ROOT / "target" / subject.environment / "bin" / "python"
    return Path(sys.executable)


def _in_turn(subjects: list[Subject], number: int) -> list[Subject]:
    first = number % max(1, len(subjects))
    return subjects[first:] + subjects[:first]


def _failure(workload: Workload, subject: Subject, reason: object) -> Row:
    return {"workload": workload.name, "subject": subject.name, "failed": str(reason)}


def _run(
    workload: Workload,
    subject: Subject,
    callers: int,
    given: argparse.Namespace,
    server: AnyServer | None,
) -> list[Row]:
    """Run one case in its own process and its own folder."""
    folder = Path(tempfile.mkdtemp(prefix="case-", dir=given.folder))
    warm_up = max(given.seconds / 4, 0 if given.quick else workload.warm_up)
    command = [str(_python(subject)), "-m", subject.module, "--subject", subject.name]
    command += ["--callers", str(callers), "--seconds", str(given.seconds)]
    command += ["--warm-up", str(warm_up), "--folder", str(folder)]
    command += ["--count", str(_count(workload, given)), "--journal", workload.journal]
    command += ["--threads"] if given.threads else []
    try:
        if server is not None:
            command += server.prepared_anew()
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            check=False,
            env=_environment(),
            cwd=ROOT,
            timeout=_CASE_SECONDS_MAX,
        )
        if done.returncode != 0:
            return [{"failed": _reason(done)}]
        if server is not None:
            server.check()
        return [json.loads(line) for line in done.stdout.splitlines()]
    except (subprocess.TimeoutExpired, RuntimeError) as error:
        return [{"failed": str(error)}]
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _reason(done: subprocess.CompletedProcess[str]) -> str:
    """Return the line that names the error; asyncio's messages about other tasks follow it."""
    lines = done.stderr.strip().splitlines()
    named = [line for line in lines if _ERROR.match(line)]
    return (named or lines or [f"exit code {done.returncode}"])[-1]


def _count(workload: Workload, given: argparse.Namespace) -> int:
    count: int = given.count or (workload.count // 100 if given.quick else workload.count)
    return max(1, count)


def _environment() -> dict[str, str]:
    """Let cases import the built package, and the modules next to this one."""
    package = os.environ.get("BENCH_PACKAGE", str(ROOT / "python"))
    path = os.pathsep.join([package, str(ROOT / "benches")])
    return {**os.environ, "PYTHONPATH": path}


def _progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
