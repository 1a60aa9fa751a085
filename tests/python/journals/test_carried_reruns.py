"""A pause, an override, reruns and their links survive a restore, a move, `gc` and an export."""

from __future__ import annotations

import asyncio
import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from operating.cli_journals import run
from operating.cli_process import run_json
from programs.move_worker import service_on
from rerun_features import ORIGINALS, WORKFLOWS, calls, fill, finish, new_service, order, pack
from servers.server_places import free_ports
from suite import SUPPORT
from unanimity import CoordinationService, InvalidRequest, durable
from unanimity._coordination.internals import Internals
from unanimity.testing import HistoryMismatch, replay_histories
from user_code.move_places import InCluster, InPostgres
from workflow_journals import on_journal as on_journal

LONG = pytest.mark.long


async def command(*arguments: str):
    return await asyncio.to_thread(run_json, *arguments)


def new_database(request) -> str:
    postgres = request.getfixturevalue("postgres")
    return postgres.dsn(postgres.create_database())


@LONG
@pytest.mark.parametrize("kind", ["file", "postgres"])
async def test_reruns_continue_after_a_restore(tmp_path: Path, request, kind) -> None:
    old, new, backup = (str(tmp_path / name) for name in ("old.db", "new.db", "backup"))
    if kind == "postgres":
        old, new = new_database(request), new_database(request)
    async with new_service(old) as service:
        await fill(service)
        await command("backup", backup, "--journal", old)
    await command("restore", backup, "--journal", new)
    async with new_service(new) as service:
        await finish(service)


@LONG
async def test_reruns_continue_in_a_restored_cluster(tmp_path: Path) -> None:
    config, backup = tmp_path / "node.yaml", str(tmp_path / "backup")
    node = {
        "node_id": "a",
        "data_dir": str(tmp_path / "node"),
        "consensus": {"cluster_nodes": [f"a=127.0.0.1:{free_ports(1)[0]}"]},
    }
    config.write_text(json.dumps({"coordination_service": node}))
    async with CoordinationService({}, config=node, workflows=WORKFLOWS) as service:
        await fill(service)
        await command("backup", backup, "--config", str(config))
    await command("restore", backup, "--config", str(config))
    async with CoordinationService({}, config=node, workflows=WORKFLOWS) as service:
        await finish(service)


@LONG
@pytest.mark.parametrize("kind", ["postgres", "cluster"])
async def test_reruns_continue_after_a_move(tmp_path: Path, request, kind) -> None:
    old = str(tmp_path / "old.db")
    with ExitStack() as stack:
        if kind == "postgres":
            place = InPostgres(new_database(request))
        else:
            place = InCluster(tmp_path / "cluster")
            await asyncio.to_thread(stack.enter_context, place.nodes)
        async with new_service(old) as service:
            await fill(service)
        await command("move", old, *place.arguments)
        async with service_on(place.journal_of("a"), {}, workflows=WORKFLOWS) as service:
            await finish(service)


async def test_reruns_continue_without_their_originals_and_links(on_journal) -> None:
    async with on_journal(workflows=WORKFLOWS) as service:
        await fill(service)
        await Internals(service).remove_finished(0)
        left = {it.coordination_id.partition("//")[0] for it in await service.history()}
        assert left == {"begun again", "queued again"}
    async with on_journal(workflows=WORKFLOWS) as service:
        with pytest.raises(InvalidRequest, match="there is no run 'queued'"):
            await service.get_workflow("queued").rerun()
        await finish(service, has_originals=False)


@LONG
async def test_reruns_are_exported_and_checked_against_new_code(tmp_path: Path) -> None:
    journal, file = str(tmp_path / "journal.db"), tmp_path / "runs.jsonl"
    async with new_service(journal) as service:
        await fill(service)
    before = calls.copy()
    for arguments in (
        ("export", "--histories", str(file)),
        ("check-workflows", "rerun_features:new_service"),
    ):
        done = await asyncio.to_thread(run, *arguments, "--journal", journal, cwd=SUPPORT)
        assert done.returncode == 0, done.stdout + done.stderr
    replayed = set(replay_histories(file, WORKFLOWS))
    assert replayed >= {*ORIGINALS, "done again", "done again//1", "begun again", "queued again"}
    assert calls == before

    @durable.workflow(name="order")
    async def changed(name: str) -> None:
        await (pack(name, "") if name == "done" else order.function(name))

    with pytest.raises(HistoryMismatch, match="done again"):
        replay_histories(file, [changed, pack])
