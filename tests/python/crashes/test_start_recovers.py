"""The application reads only after recovery, unless a store is failing."""

import asyncio
import os
import signal
import sys
from contextlib import nullcontext

import psycopg
import pytest

import forked
from clusters.cluster_service import ClusterService
from servers.journal_databases import journal_dsn
from servers.server_places import free_port
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationService,
    FileStore,
    MemoryStore,
    PrepareResult,
    StoreError,
    durable,
    sync,
)
from waiting import PATIENCE, until


class Index:
    """A store that outlives its services."""

    prepared_list_is_exclusive = True

    def __init__(self):
        self.prepared = set()
        self.committed = []
        self.is_down = False
        self.seconds = 0.2
        self.is_applying = False

    async def prepare_transaction(self, request):
        self.prepared.add(request.transaction_id)
        return PrepareResult("index", "COMMIT")

    async def commit_transaction(self, transaction_id):
        if self.is_down:
            raise ConnectionError("the index is down")
        self.is_applying = True
        await self.work()
        return self.apply(transaction_id)

    def apply(self, transaction_id):
        if transaction_id in self.prepared:
            self.prepared.remove(transaction_id)
            self.committed.append(transaction_id)
        return CommitResult("index", "SUCCESS")

    async def abort_transaction(self, transaction_id):
        await self.work()
        self.prepared.discard(transaction_id)
        return AbortResult("index", "SUCCESS")

    async def list_prepared_transactions(self):
        return list(self.prepared)

    async def work(self):
        await asyncio.sleep(self.seconds)


@pytest.fixture
def journal(request, tmp_path):
    if getattr(request, "param", "file") == "postgres":
        return journal_dsn(request.getfixturevalue("postgres"))
    return str(tmp_path / "journal.db")


async def left_behind(journal, **others):
    """Return a store that lacks the commit "old" of a service that is gone."""
    index = Index()
    index.is_down = True
    service = CoordinationService({"index": index, **others}, journal=journal)
    async with service.transaction("old", consistency_level="eventual") as tx:
        for name in service.stores:
            tx.add(name, "put", key="a", value=1)
    await service.close(0)
    index.is_down = False
    assert index.prepared == {"old"}
    return index


@pytest.mark.parametrize("block", ["transaction", "lock", "retry", "blocking"])
async def test_a_block_reads_after_recovery(journal, block):
    async def read(_):
        return list(index.committed)

    def read_blocking():
        service = sync.CoordinationService({"index": index}, journal=journal)
        try:
            with service.transaction():
                return list(index.committed)
        finally:
            service.close()

    index = await left_behind(journal)
    service = CoordinationService({"index": index}, journal=journal)
    if block == "blocking":
        seen = await asyncio.to_thread(read_blocking)
    elif block == "retry":
        seen = await service.retry("new", read)
    else:
        async with getattr(service, block)("new"):
            seen = await read(None)
    await service.close()
    assert seen == ["old"]


async def test_a_block_in_a_resumed_step_reads_after_recovery(journal):
    @durable.step
    async def read() -> list[str]:
        if index is None:
            has_begun.set()
            await asyncio.Event().wait()
        async with service.transaction():
            return list(index.committed)

    @durable.workflow
    async def reader() -> list[str]:
        return await read()

    index = None
    has_begun = asyncio.Event()
    service = CoordinationService({}, journal=journal, workflows=[reader])
    await service.start_workflow(reader, id="run")
    await has_begun.wait()
    await service.close(0)
    index = await left_behind(journal)
    service = CoordinationService({"index": index}, journal=journal, workflows=[reader])
    async with service:
        run = await service.start_workflow(reader, id="run")
        assert await run.result() == ["old"]


@pytest.mark.parametrize("journal", ["file", "postgres"], indirect=True)
async def test_a_start_waits_for_the_commit_that_another_service_has_adopted(journal):
    index = await left_behind(journal)
    index.seconds = 1
    first = CoordinationService({"index": index}, journal=journal)
    starting = asyncio.create_task(first.start())
    await until(lambda: index.is_applying)
    async with CoordinationService({"index": index}, journal=journal):
        seen = list(index.committed)
    await starting
    await first.close()
    assert seen == ["old"]


@pytest.mark.long
@pytest.mark.parametrize(("timeout", "expected"), [(60, ["old"]), (11, [])])
async def test_a_start_waits_for_a_slow_store_up_to_the_commit_timeout(
    journal, caplog, timeout, expected
):
    index = await left_behind(journal)
    index.seconds = 13
    config = {"timeouts": {"commit_phase_timeout_seconds": timeout, "drain_seconds": 0}}
    async with CoordinationService({"index": index}, journal=journal, config=config):
        assert index.committed == expected
    assert ("store 'index' is behind" in caplog.text) == (not expected)


async def test_a_start_names_a_failing_store_and_returns(journal, caplog):
    index = await left_behind(journal)
    index.is_down = True
    async with CoordinationService({"index": index}, journal=journal) as service:
        (warning,) = [it for it in caplog.messages if "is behind" in it]
        assert "store 'index'" in warning and "the index is down" in warning
        index.is_down = False
        assert (await service.wait_for("old")).success


async def test_a_start_rolls_back_its_orphans(journal):
    index = Index()
    index.prepared.add("its begin record was lost")
    async with CoordinationService({"index": index}, journal=journal):
        assert not index.prepared


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_store_may_use_the_service_while_it_is_recovered(journal, is_async):
    async def note():
        async with service.transaction() as tx:
            tx.on("audit").put("seen", True)

    def commit(transaction_id):
        with service.blocking.transaction() as tx:
            tx.on("audit").put("seen", True)
        return index.apply(transaction_id)

    index = await left_behind(journal)
    if is_async:
        index.work = note
    else:
        index.commit_transaction = commit
    service = CoordinationService({"index": index, "audit": MemoryStore()}, journal=journal)
    async with service:
        assert index.committed == ["old"]
        assert await service.stores["audit"].get("seen")


@pytest.mark.parametrize("is_behind", [True, False])
async def test_a_block_before_a_late_start_commits_only_if_no_store_was_behind(
    tmp_path, journal, is_behind
):
    index = await left_behind(journal) if is_behind else Index()
    obstacle = tmp_path / "files"
    obstacle.touch()
    service = CoordinationService({"files": FileStore(obstacle), "index": index}, journal=journal)
    async with service.transaction() as empty:
        pass
    assert empty.result.success
    with pytest.raises(StoreError) if is_behind else nullcontext():
        async with service.transaction() as tx:
            obstacle.unlink()
            tx.on("files").put("a", "computed before recovery")
    async with service:
        assert (await service.stores["files"].get("a") is None) == is_behind


async def test_a_new_queue_with_keys_does_not_hold_up_recovery(journal):
    @durable.workflow(queue=durable.Queue("syncs", max_per_key=1), key="user")
    async def sync_user(user: str) -> None:
        pass

    index = await left_behind(journal)
    async with CoordinationService({"index": index}, journal=journal, workflows=[sync_user]):
        assert index.committed == ["old"]


async def test_a_start_outlasts_a_single_error(journal):
    async def fail_once():
        del index.work
        raise ConnectionError("the connection was stale")

    index = await left_behind(journal)
    index.work = fail_once
    async with CoordinationService({"index": index}, journal=journal):
        assert index.committed == ["old"]


async def test_a_service_that_cannot_take_over_a_commit_warns(journal, caplog):
    index = await left_behind(journal, other=MemoryStore())
    async with CoordinationService({"index": index}, journal=journal):
        assert "store 'index' is behind" in caplog.text


@pytest.mark.long
async def test_a_replaced_container_waits_until_its_predecessor_counts_as_dead(tmp_path, postgres):
    journal = journal_dsn(postgres)
    words = [sys.executable, "-c", IN_CONTAINER, str(tmp_path), journal]
    environment = os.environ | {"UNANIMITY_CRASH_AT": "before_ask:commit:files"}
    assert forked.run(words, env=environment, timeout=PATIENCE).returncode == -signal.SIGKILL
    with psycopg.connect(journal) as connection:
        connection.execute("UPDATE journal_instances SET machine = 'another container'")
    async with CoordinationService({"files": FileStore(tmp_path)}, journal=journal):
        assert (tmp_path / "a").read_text() == "decided"


IN_CONTAINER = """
import sys
from unanimity.sync import CoordinationService, FileStore

service = CoordinationService({"files": FileStore(sys.argv[1])}, journal=sys.argv[2])
with service.transaction() as tx:
    tx.on("files").put("a", "decided")
"""

IN_CLUSTER = """
import asyncio, pathlib, sys
from clusters.cluster_service import ClusterService
from unanimity import FileStore

async def main(root, port):
    service = ClusterService({"files": FileStore(root / "files")}, root, port)
    async with service, service.transaction() as tx:
        tx.on("files").put("a", "decided")

asyncio.run(main(pathlib.Path(sys.argv[1]), int(sys.argv[2])))
"""


@pytest.mark.long
async def test_a_restarted_node_waits_for_the_lease_of_its_killed_process(tmp_path):
    port = free_port()
    (program := tmp_path / "program.py").write_text(IN_CLUSTER)
    words = [sys.executable, str(program), str(tmp_path), str(port)]
    environment = os.environ | {"UNANIMITY_CRASH_AT": "before_ask:commit:files"}
    assert forked.run(words, env=environment, timeout=PATIENCE).returncode == -signal.SIGKILL
    async with ClusterService({"files": FileStore(tmp_path / "files")}, tmp_path, port):
        assert (tmp_path / "files/a").read_text() == "decided"
