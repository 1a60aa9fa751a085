"""The example deployment runs under load, while it is upgraded, rolled back and interrupted.

Invariants, judged by a log outside the journal: every accepted job finishes, no limit is exceeded,
each scheduled time fires once, and only a kill or an outage repeats a step.
"""

from __future__ import annotations

import json
import random
import threading
import time
from collections import Counter
from itertools import count, pairwise
from pathlib import Path

import pytest

from operating.deployment import (
    EXAMPLE,
    LIMITS,
    TICK_SECONDS,
    Server,
    Site,
    request,
    write_releases,
)
from servers.postgres_cluster import PostgresCluster
from suite import EXHAUSTIVE, seed
from waiting import eventually

pytest.importorskip("uvicorn")
pytest.importorskip("fastapi")

_BACKLOG = 25


@pytest.mark.long
def test_the_example_makes_a_report(postgres: PostgresCluster, tmp_path: Path) -> None:
    with Site(tmp_path, postgres.dsn(postgres.create_database())) as site:
        web = site.web(EXAMPLE).until_ready()
        assert request(web.port, "/customers/acme/reports/march", "PUT")[0] == 202
        assert "no live process has the workflow" in request(web.port, "/reports/march")[1]
        worker = site.worker(EXAMPLE, "--processes", "3").until_ready()
        assert site.run(EXAMPLE, "schedules.py") == 0
        eventually(lambda: "completed" in request(web.port, "/reports/march")[1])
        assert (tmp_path / "reports" / "march.txt").exists()
        assert worker.stop() == 0


class _Load(threading.Thread):
    """Orders reports, and repeats each request until it is accepted."""

    def __init__(self, site: Site, web: Server) -> None:
        super().__init__(daemon=True)
        self.site, self.web, self.is_over = site, web, threading.Event()
        self.accepted: list[str] = []

    def run(self) -> None:
        for number in count():
            # Keep a backlog, but not one that grows with the slowness of the machine.
            while number > _jobs_ended(self.site) + _BACKLOG:
                if self.is_over.wait(0.2):
                    return
            self.site.note("ordered", f"r{number}")
            path, status = f"/customers/c{number % 3}/reports/r{number}", 0
            # 409: the lost response was for an earlier release, with another workflow or arguments.
            while status not in (202, 409):
                status, _ = request(self.web.port, path, "PUT")
                if self.is_over.wait(0.12):
                    return
            self.accepted.append(f"r{number}")


def _ended(site: Site, step: str) -> set[str]:
    return {line[2] for line in site.lines() if line[:2] == ["end", step]}


def _jobs_ended(site: Site) -> int:
    return site.effects.read_bytes().count(b"end announce")


def _let_it_work(site: Site) -> None:
    """Wait for some jobs to end, unless a release cannot run any of the waiting ones."""
    ended, until = _jobs_ended(site), time.monotonic() + 3
    while _jobs_ended(site) < ended + 8 and time.monotonic() < until:
        time.sleep(0.1)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_rolling_deployments_break_nothing(tmp_path: Path) -> None:
    chance, releases = random.Random(seed()), write_releases(tmp_path)
    lowest = chance.choice([0, 1, 2, 2]) if EXHAUSTIVE else 2
    path = [0, 1, 2, 3, 4, *range(3, lowest, -1), *range(lowest, 4)]
    faults = ["kill", "restart", *chance.choices(["kill", "none", "none"], k=len(path) - 4), "none"]
    chance.shuffle(faults)
    with PostgresCluster() as database, Site(tmp_path, database.dsn()) as site:
        site.note("limits", *LIMITS[0], "settled")
        workers = [site.worker(releases[0]) for _ in range(3)]
        load = _Load(site, site.web(releases[0]).until_ready())
        assert site.run(releases[0], "schedules.py") == 0
        load.start()
        site.callback(load.is_over.set)

        def deploy_callers(old: Path, new: Path) -> None:
            if (old / "web.py").read_text() != (new / "web.py").read_text():
                before, load.web = load.web, site.web(new).until_ready()
                before.stop()
            if (old / "schedules.py").read_text() != (new / "schedules.py").read_text():
                assert site.run(new, "schedules.py") == 0

        for (old, new), fault in zip(pairwise(path), faults, strict=True):
            _let_it_work(site)
            site.note("limits", *map(max, LIMITS[old], LIMITS[new]), "changing")
            if new < old:
                deploy_callers(releases[old], releases[new])
            victim = chance.randrange(3)
            for place, before in enumerate(workers):
                workers[place] = site.worker(releases[new]).until_ready()
                time.sleep(chance.uniform(0, 0.3))
                if place == victim and fault == "restart":
                    site.note("outage")
                    database.restart()
                    for server in (*workers, before, load.web):
                        server.until_ready()
                    _let_it_work(site)
                    site.note("recovered")
                if place == victim and fault == "kill":
                    site.note("killed", before.process.pid)
                    before.kill()
                else:
                    assert before.stop() == 0
            if new > old:
                deploy_callers(releases[old], releases[new])
            site.note("limits", *LIMITS[new], "settled")
        _let_it_work(site)
        load.is_over.set()
        load.join()
        end = time.time()
        eventually(lambda: _ended(site, "announce") >= set(load.accepted), "the end of all jobs")
        eventually(lambda: max(map(float, _ended(site, "tick"))) > end, "the latest scheduled time")
        for report in load.accepted:
            eventually(
                lambda it=report: (
                    json.loads(request(load.web.port, f"/reports/{it}")[1])["state"] == "completed"
                )
            )
        assert site.run(releases[3], "-m", "unanimity", "check-workflows", "worker:service") == 0
        assert [server.stop() for server in workers] == [0, 0, 0]
        load.web.stop()
    lines = site.lines()
    _check_limits(lines)
    repeated = _check_repetitions(lines)
    times = sorted(map(float, _ended(site, "tick")))
    assert {round(later - at, 3) for at, later in pairwise(times)} == {TICK_SECONDS}
    print(f"{len(load.accepted)} jobs, {len(times)} times, {repeated} repeated steps; {faults}")


def _check_limits(lines: list[list[str]]) -> None:
    """A job that was ordered before a lower limit had settled may have its slot already."""
    running: list[tuple[str, str]] = []
    killed, limits, allowed = set(), (0, 0), {}
    for number, (event, *words) in enumerate(lines):
        if event == "limits":
            limits = int(words[0]), int(words[1])
            allowed = {report: max(it, limits) for report, it in allowed.items()}
        elif event == "ordered":
            allowed[words[0]] = limits
        elif event == "killed":
            killed.add(words[0])
            running = [it for it in running if it[1] not in killed]
        elif event in ("begin", "end") and words[0] != "tick" and words[2] not in killed:
            _, report, process = words
            if event == "end":
                running.remove((report, process))
                continue
            assert report not in dict(running), f"two attempts at once, line {number}"
            running.append((report, process))
            assert len(running) <= allowed[report][0], f"max_running, line {number}"
            here = sum(it[1] == process for it in running)
            assert here <= allowed[report][1], f"max_per_process, line {number}"


def _check_repetitions(lines: list[list[str]]) -> int:
    """Return the number of repeated steps, each of which must have been interrupted."""
    killed = {line[1] for line in lines if line[0] == "killed"}
    outage, recovered = lines.index(["outage"]), lines.index(["recovered"])
    latest: dict[tuple[str, str], tuple[int, str]] = {}
    begun: Counter[tuple[str, str]] = Counter()
    for number, (event, *words) in enumerate(lines):
        if event == "begin":
            step = words[0], words[1]
            if step in latest:
                at, process = latest[step]
                assert process in killed or (at < recovered and number > outage), f"line {number}"
            latest[step] = number, words[2]
            begun[step] += 1
    return sum(begun.values()) - len(begun)


@pytest.mark.parametrize(
    ("planted", "finding"),
    [
        ("begin send a 2", "two attempts at once"),
        ("begin make b 1", "max_per_process"),
        ("begin make b 2, begin make c 3", "max_running"),
        ("end make a 1, begin make a 2", "^line 10"),
    ],
)
def test_the_checkers_detect_a_planted_step(planted: str, finding: str) -> None:
    def check(log: str) -> int:
        lines = [line.split() for line in log.split(",")]
        _check_limits(lines)
        return _check_repetitions(lines)

    log = "limits 2 1, ordered a, ordered b, ordered c, outage, recovered, "
    log += "begin make a 0, killed 0, begin make a 1"
    assert check(log) == 1
    with pytest.raises(AssertionError, match=finding):
        check(f"{log}, {planted}")
