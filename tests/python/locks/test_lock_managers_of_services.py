"""The services of a journal know each other's lock managers, and the processes of holders."""

import asyncio
import itertools
import json
import re
import socket
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

import forked
from servers.journal_databases import journal_dsn
from servers.lock_backends import fresh, make_manager
from servers.server_places import free_ports
from unanimity import (
    CoordinationService,
    FileStore,
    InvalidRequest,
    LockTimeout,
    MemoryStore,
    PostgresLockManager,
    RaftConsensusService,
    SqliteStore,
    TransactionAborted,
    ZooKeeperLockManager,
)
from unanimity.cli import main
from waiting import until


async def put(service, store="notes", **options):
    async with service.transaction(**options) as tx:
        tx.on(store).put(fresh(), "text")


@pytest.mark.parametrize(
    ("place", "manager", "first"),
    [
        ("file", "zookeeper", "service"),
        ("postgres", "postgres", "notebook"),
        ("cluster", "postgres", "service"),
    ],
)
async def test_a_default_manager_yields_for_as_long_as_the_other_service_runs(
    place, manager, first, request, postgres, tmp_path
):
    def service_with(locks):
        stores = {
            "notes": FileStore(tmp_path / "notes"),
            "own": FileStore(tmp_path / fresh()),
            "cache": MemoryStore(),
        }
        return CoordinationService(stores, lock_manager=locks, **options)

    node = RaftConsensusService("a", [f"a=127.0.0.1:{free_ports(1)[0]}"], data_dir="memory:")
    journal = journal_dsn(postgres) if place == "postgres" else tmp_path / "journal.db"
    options = {"consensus_service": node} if place == "cluster" else {"journal": journal}
    async with make_manager(manager, request) as locks:
        service = service_with(locks)
        notebook = service_with(None)
        async with service if first == "service" else notebook, service, notebook:
            with pytest.raises(InvalidRequest, match=r"'notes'.*lock_manager=") as raised:
                await put(notebook)
            assert raised.value.code == "request.other_lock_manager"
            with pytest.raises(InvalidRequest, match="lock_manager="):
                await notebook.lock("job").__aenter__()
            with pytest.raises(InvalidRequest, match="lock_manager="):
                async with notebook.transaction(consistency_level="session") as tx:
                    await tx.lock("notes", "read")
                    tx.on("own").put("copy", "text")
            # Such a request ignores locks, whichever manager its service has.
            await locks.acquire_lock("notes", "exclusive", "job")
            for each in (service, notebook):
                await put(each, consistency_level="session")
            await locks.release_all("job")
            await put(notebook, "own")
            await put(notebook, "cache")
            await put(service)
            shown = (await notebook.locks("free")).to_text()
            assert "no locks" not in shown and manager in shown.lower()
            await service.close()
            async with notebook.lock("job"):
                await put(notebook)
            assert "no locks are held" in (await notebook.locks("free")).to_text()
    await node.close()


async def test_another_address_of_the_journals_own_locks_is_no_conflict(postgres, tmp_path, caplog):
    journal = journal_dsn(postgres)
    stores = {"notes": FileStore(tmp_path)}
    async with (
        PostgresLockManager(journal.replace("127.0.0.1", "localhost")) as locks,
        CoordinationService(stores, lock_manager=locks, journal=journal),
        CoordinationService(stores, journal=journal) as notebook,
    ):
        await put(notebook)
        assert (await notebook.locks()).note is None
    assert "lock_manager=" not in caplog.text


@pytest.mark.parametrize(
    ("first", "second"),
    [("zookeeper", "postgres"), ("local", None), (None, "local"), ("local", "local")],
)
async def test_otherwise_the_later_of_two_managers_yields(
    first, second, request, make_service, tmp_path
):
    stores = {"notes": FileStore(tmp_path / "notes")}
    async with (
        make_manager(first or "local", request) as locks,
        make_manager(second or "local", request) as others,
        make_service(stores, lock_manager=first and locks) as earlier,
        make_service(stores, lock_manager=second and others) as later,
    ):
        with pytest.raises(InvalidRequest, match="do not see each other's locks"):
            await put(later)
        await put(earlier)


HOLDER = """
import asyncio, sys
from unanimity import *

async def main(journal, hosts, root):
    stores = {"notes": Participant("notes")}

    @stores["notes"].operation("put")
    async def put(request):
        print("holding", flush=True)
        await asyncio.Event().wait()

    locks = ZooKeeperLockManager(hosts, root, 4000)
    async with CoordinationService(stores, lock_manager=locks, journal=journal) as service:
        async with service.lock("job"), service.transaction() as tx:
            await tx.lock("notes", "read")
            saga = Saga("order-1")
            saga.step("notes", "put", {"key": "written", "value": 1}, compensation=None)
            await saga.run(service)

asyncio.run(main(*sys.argv[1:]))
"""


async def test_holders_are_named_and_leave_nothing_in_zookeeper_after_a_kill(
    zookeeper, make_service, tmp_path, capsys
):
    async def has_no_locks():
        return not await locks.list_locks()

    journal = str(tmp_path / "journal.db")
    locks = ZooKeeperLockManager(zookeeper.hosts, f"/{fresh()}", 4000)
    words = [sys.executable, "-c", HOLDER, journal, zookeeper.hosts, locks.lock_root_path]
    async with locks, make_service({"notes": MemoryStore()}, lock_manager=locks) as service:
        with forked.Popen(words, stdout=subprocess.PIPE) as process:
            try:
                await asyncio.to_thread(process.stdout.readline)
                name = f"{socket.gethostname()}:{process.pid}"
                for resource in ("job", "notes/read", "notes/written"):
                    assert name in (await service.locks(resource)).to_text()
                    with pytest.raises(LockTimeout, match=name):
                        await service.lock(resource, timeout_seconds=0).__aenter__()
                await asyncio.to_thread(main, ["locks", "--journal", journal])
                shown = capsys.readouterr().out
                assert name in shown and "job" in shown
                server = ["--zookeeper", zookeeper.hosts, "--root", locks.lock_root_path]
                await asyncio.to_thread(main, ["locks", "--journal", journal, *server])
                assert f"order-1 ({name})" in capsys.readouterr().out
                waiter = asyncio.create_task(locks.acquire_lock("notes/read", "shared", "w", 600))
                await until(service.locks_graph)
                assert name in (await service.locks_graph()).to_text()
                waiter.cancel()
                with pytest.raises(TransactionAborted, match=name):
                    async with service.transaction(timeout_seconds=1) as tx:
                        tx.on("notes").put("read", 1)
            finally:
                process.kill()
        assert (await service.wait_for("order-1")).success
        await until(has_no_locks)


@pytest.mark.parametrize("manager", ["zookeeper", "postgres"])
async def test_a_command_that_locks_names_the_settings_that_make_it_work(
    manager, request, make_service, tmp_path, capsys
):
    rows, files = SqliteStore(tmp_path / "rows.db"), FileStore(tmp_path / "files")
    options = ["rows=facts.id", "files={}", "--journal", str(tmp_path / "journal.db")]
    options += ["--store", f"rows=sqlite:{tmp_path}/rows.db"]
    options += ["--store", f"files=files:{tmp_path}/files"]
    async with (
        make_manager(manager, request) as locks,
        make_service({"rows": rows, "files": files}, lock_manager=locks) as service,
    ):
        async with service.transaction() as tx:
            tx.on(rows).execute("CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT)")
        async with service.transaction() as tx:
            tx.on(rows).execute("INSERT INTO facts VALUES ('tea', 'ann')")
            tx.on(files).put("extra", "text")
        for command in (["compare", "--truth", "rows", "--repair"], ["erase", "ann"]):
            assert await asyncio.to_thread(main, [*command, *options]) == 1
            advice = capsys.readouterr().err.partition("--config")[2].replace("***", "postgres")
            named = dict(re.findall(r"lock_manager\.([\w.]+): (\S+),", advice))
            settings = {"backend": named.pop("backend")}
            settings[manager] = {key.partition(".")[2]: it for key, it in named.items()}
            (config := tmp_path / "config.yaml").write_text(json.dumps({"lock_manager": settings}))
            await asyncio.to_thread(main, [*command, *options, "--config", str(config)])
            assert "--config" not in capsys.readouterr().err
        assert not await rows.fetch("SELECT * FROM facts")
        assert await files.get("extra") is None


async def test_another_node_accepts_requests_as_soon_as_the_other_service_has_closed(
    request, tmp_path
):
    def service_at(node, locks):
        stores = {"notes": FileStore(tmp_path / "notes")}
        return CoordinationService(stores, consensus_service=node, lock_manager=locks)

    peers = [f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)]
    nodes = [RaftConsensusService(name, peers, data_dir="memory:") for name in "abc"]
    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, nodes))
        locks = await stack.enter_async_context(make_manager("postgres", request))
        for one, other in itertools.permutations(nodes, 2):
            async with service_at(one, locks) as service, service_at(other, None) as notebook:
                with pytest.raises(InvalidRequest, match="lock_manager="):
                    await put(notebook)
                await service.close()
                await put(notebook)
