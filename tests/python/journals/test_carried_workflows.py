"""Queued runs, schedules, generations and streams continue after a restore and after a move."""

from __future__ import annotations

import asyncio
import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from operating.cli_process import run_json
from programs.move_worker import service_on
from servers.server_places import free_ports
from unanimity import CoordinationService
from unanimity._engine import schedule_id
from unanimity._workflows.worker.service_workflows import SETTINGS
from user_code.move_places import InCluster, InPostgres
from workflow_features import OPEN_RUNS, WORKFLOWS, fill, finish, new_service
from workflow_journals import until_suspended

LONG = pytest.mark.long


@pytest.fixture(params=["loaded", pytest.param("suspended", marks=LONG)])
def prepare(request, monkeypatch: pytest.MonkeyPatch):
    """Fill a journal, and leave its runs, queues and schedules loaded or suspended."""
    is_suspended = request.param == "suspended"
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01 if is_suspended else 3600)

    async def prepare(service: CoordinationService) -> None:
        await fill(service)
        if is_suspended:
            dispatchers = "unanimity.queue/imports", schedule_id("daily")
            await until_suspended(service, *OPEN_RUNS, *dispatchers)

    return prepare


async def carry(*command: str) -> None:
    assert set((await asyncio.to_thread(run_json, *command))["open"]) <= OPEN_RUNS


def new_database(request) -> str:
    postgres = request.getfixturevalue("postgres")
    return postgres.dsn(postgres.create_database())


@pytest.mark.parametrize("kind", ["file", pytest.param("postgres", marks=LONG)])
async def test_everything_continues_after_a_restore(tmp_path: Path, prepare, request, kind) -> None:
    old, new, backup = (str(tmp_path / name) for name in ("old.db", "new.db", "backup"))
    if kind == "postgres":
        old, new = new_database(request), new_database(request)
    async with new_service(old) as service:
        await prepare(service)
        await carry("backup", backup, "--journal", old)
    await carry("restore", backup, "--journal", new)
    async with new_service(new) as service:
        await finish(service)


@LONG
async def test_everything_continues_in_a_restored_cluster(tmp_path: Path, prepare) -> None:
    config, backup = tmp_path / "node.yaml", str(tmp_path / "backup")
    node = {
        "node_id": "a",
        "data_dir": str(tmp_path / "node"),
        "consensus": {"cluster_nodes": [f"a=127.0.0.1:{free_ports(1)[0]}"]},
    }
    config.write_text(json.dumps({"coordination_service": node}))
    async with CoordinationService({}, config=node, workflows=WORKFLOWS) as service:
        await prepare(service)
        listed = await asyncio.to_thread(run_json, "list", "--schedules", "--config", str(config))
        assert listed == (await service.schedules()).to_dict()
        await carry("backup", backup, "--config", str(config))
    await carry("restore", backup, "--config", str(config))
    async with CoordinationService({}, config=node, workflows=WORKFLOWS) as service:
        await finish(service)


@pytest.mark.parametrize("kind", ["postgres", pytest.param("cluster", marks=LONG)])
async def test_everything_continues_after_a_move(tmp_path: Path, prepare, request, kind) -> None:
    old = str(tmp_path / "old.db")
    with ExitStack() as stack:
        if kind == "postgres":
            place = InPostgres(new_database(request))
        else:
            place = InCluster(tmp_path / "cluster")
            await asyncio.to_thread(stack.enter_context, place.nodes)
        async with new_service(old) as service:
            await prepare(service)
        await carry("move", old, *place.arguments)
        async with service_on(place.journal_of("a"), {}, workflows=WORKFLOWS) as service:
            await finish(service)
