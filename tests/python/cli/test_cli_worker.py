"""`unanimity worker` in real processes, and what the other commands say about missing workers."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest

from operating.cli_journals import run
from operating.deployment import Site, request
from servers.server_places import free_port
from unanimity import sync
from waiting import PATIENCE, eventually

pytestmark = pytest.mark.skipif(os.name != "posix", reason="the command needs POSIX")

APPLICATION = """
import os, time
from datetime import datetime
from pathlib import Path
from unanimity.sync import CoordinationService, durable

@durable.step(queue=durable.Queue("gpu", max_per_process=1))
def work(gate):
    with open("begun", "a") as file:
        print(os.getpid(), file=file)
    while not Path(gate).exists():
        time.sleep(0.01)
    return "first version"

@durable.workflow
def ingest(gate):
    return work(gate)

@durable.workflow
def tidy(at: datetime, user):
    pass

service = CoordinationService({}, journal=os.environ["JOURNAL"], workflows=[ingest, tidy])
"""
INGEST = sync.durable.remote("ingest")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    (tmp_path / "worker.py").write_text(APPLICATION)
    (tmp_path / "begun").touch()
    with Site(tmp_path, str(tmp_path / "journal.db")) as site:
        yield site


@pytest.fixture
def web(tmp_path: Path) -> Iterator[sync.CoordinationService]:
    with sync.CoordinationService({}, journal=tmp_path / "journal.db", workflows=[]) as service:
        yield service


def begun(folder: Path) -> list[int]:
    return list(map(int, (folder / "begun").read_text().split()))


@pytest.mark.long
def test_a_worker_replaces_a_dead_process_and_drains(site, web, tmp_path: Path) -> None:
    worker = site.worker(tmp_path, "--processes", "2", "--queue", "gpu").until_ready()
    runs = [web.start_workflow(INGEST, "gate") for _ in range(2)]
    eventually(lambda: len(set(begun(tmp_path))) == 2)
    assert 'process="2"' in request(worker.port, "/metrics")[1]
    os.kill(begun(tmp_path)[0], signal.SIGKILL)
    eventually(lambda: len(set(begun(tmp_path))) == 3)
    other = web.start_workflow(sync.durable.remote("tidy"), None, "ann", id="other")
    assert "no live process has the workflow 'tidy'" in other.describe().message
    stuck = json.loads(run("stuck", "--json", "--journal", str(tmp_path / "journal.db")).stdout)
    assert [it["coordination_id"] for it in stuck] == ["other"]
    worker.process.terminate()
    eventually(lambda: site.output.read_text().count("draining") == 2)
    assert request(worker.port, "/ready")[0] == 503
    (tmp_path / "gate").touch()
    assert worker.process.wait(PATIENCE) == 0
    assert [it.describe().steps[0].state for it in runs] == ["completed"] * 2


@pytest.mark.long
def test_a_worker_exits_after_the_drain_time_despite_a_thread(site, web, tmp_path: Path) -> None:
    worker = site.worker(tmp_path, "--drain-seconds", "0")
    started = web.start_workflow(INGEST, "gate")
    eventually(lambda: begun(tmp_path))
    assert worker.stop() == 0
    (tmp_path / "gate").touch()
    site.worker(tmp_path)
    assert started.result(PATIENCE) == "first version"


WITH_CHILDREN = """
import multiprocessing, os, subprocess, time
from unanimity import CoordinationService, durable

@durable.step(max_retries=0)
def work(forks):
    if not forks:
        subprocess.run("echo $$ > begun; exec sleep 60", shell=True, check=True)
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[10])
    child.start()
    child.terminate()
    child.join()
    return child.exitcode

@durable.workflow
async def ingest(forks):
    return await work(forks)

service = CoordinationService({}, journal=os.environ["JOURNAL"], workflows=[ingest])
"""


def test_sigterm_ends_the_children_of_steps_and_fails_no_run(site, web, tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(WITH_CHILDREN)
    worker = site.worker(tmp_path)
    code = web.start_workflow(INGEST, True).result(PATIENCE)
    started = web.start_workflow(INGEST, False)
    eventually(lambda: begun(tmp_path))
    os.killpg(worker.process.pid, signal.SIGTERM)
    assert worker.process.wait(PATIENCE) == 0
    assert (code, started.describe().state == "failed") == (-signal.SIGTERM, False)


@pytest.mark.long
def test_reload_loads_changed_code(site, web, tmp_path: Path) -> None:
    site.worker(tmp_path, "--reload").until_ready()
    (tmp_path / "worker.py").write_text(APPLICATION.replace("first", "second"))
    eventually(lambda: site.output.read_text().count("executing the workflows") == 2)
    assert web.start_workflow(INGEST, ".").result(PATIENCE) == "second version"


@pytest.mark.long
def test_a_worker_that_cannot_start_says_why(site, tmp_path: Path) -> None:
    assert site.worker(tmp_path, "--queue", "cpu").process.wait(PATIENCE) == 1
    assert (
        "no workflow of the service uses the queue 'cpu' (its queues: gpu)"
        in site.output.read_text()
    )


@pytest.mark.long
def test_a_worker_whose_module_exits_is_not_restarted(site, tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text("raise SystemExit('DATABASE_URL is not set')")
    assert site.worker(tmp_path).process.wait(PATIENCE) == 1


@pytest.mark.long
def test_a_frozen_process_loses_its_queue(site, web, tmp_path: Path) -> None:
    first = site.worker(tmp_path).until_ready()
    web.start_workflow(INGEST, "gate")
    eventually(lambda: begun(tmp_path))
    os.killpg(first.process.pid, signal.SIGSTOP)
    # A frozen process keeps its runs and their slots, so it must not get this one too.
    web.start_workflow(INGEST, "gate")
    site.worker(tmp_path)
    (tmp_path / "gate").touch()
    assert web.start_workflow(INGEST, ".").result(PATIENCE) == "first version"


def test_check_workflows_checks_schedules_and_queued_runs(site, web, tmp_path: Path) -> None:
    @sync.durable.workflow(queue=sync.durable.Queue("old"))
    def tidy(at: datetime) -> None: ...

    def failed_check():
        journal = str(tmp_path / "journal.db")
        done = run("check-workflows", "worker:service", "--json", cwd=tmp_path, JOURNAL=journal)
        assert (done.returncode, done.stderr) == (1, "")
        return json.loads(done.stdout)

    web.schedule(sync.durable.remote("tidy"), "ann", id="fits", cron="@daily")
    web.schedule(sync.durable.remote("clean"), id="renamed", cron="@daily")
    web.schedule(tidy, id="deleted", cron="@daily").delete()
    web.schedule(tidy, id="narrow", cron="@daily")
    assert failed_check()["misfits"] == {}, "the schedules alone fail the check"
    web.start_workflow(tidy, datetime.now(), id="queued")
    web.start_workflow(INGEST, "gate")
    found = failed_check()
    assert (found["checked"], list(found["misfits"])) == (2, ["queued"])
    assert sorted(found["schedule_misfits"]) == ["narrow", "renamed"]


def test_services_that_share_a_configuration_take_turns_to_listen(tmp_path: Path) -> None:
    port, journal = free_port(), tmp_path / "journal.db"
    config = {"control": {"listen": f"127.0.0.1:{port}"}}
    first, second = (sync.CoordinationService({}, journal=journal, config=config) for _ in "12")
    with first, second:
        assert first.ready() and second.ready() and request(port, "/ready")[0] == 200
        first.close()
        assert not first.ready()
        eventually(lambda: request(port, "/ready")[0] == 200)
