"""A restore undoes no commit that a shared task or thread may have made for another request."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.pool import ThreadPool
from pathlib import Path
from queue import Queue
from threading import Event, Thread

import pytest

from unanimity import CoordinationService, StoreError, sync
from unanimity._coordination.internals import Internals
from unanimity._coordination.protection import membership
from unanimity.stores import FileStore, Part
from waiting import eventually

PART = Part("files", folder="a")


class Failure(Exception):
    pass


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("files/a").mkdir(parents=True)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(membership, "_ENDING_SECONDS", 0)


@pytest.fixture
def blocking():
    with sync.CoordinationService({"files": sync.FileStore("files")}) as service:
        yield service


def write(service, key):
    with service.transaction() as tx:
        tx.add("files", "put", key=key, value="new")


async def commit(service, key):
    async with service.transaction() as tx:
        tx.add("files", "put", key=key, value="new")


async def in_block(service, key):
    async with service.protect("nested", PART):
        Path("files", key).touch()


async def in_task(service, key):
    await asyncio.gather(commit(service, key))


async def in_thread(service, key):
    await asyncio.to_thread(write, service.blocking, key)


async def serve(service, jobs, work=commit):
    while True:
        await work(service, await jobs.get())
        jobs.task_done()


@pytest.mark.parametrize("work", [commit, in_block, in_task, in_thread])
async def test_a_block_is_parked_if_a_task_that_outlives_it_has_committed(work, impatient):
    jobs = asyncio.Queue()
    async with CoordinationService({"files": FileStore("files")}) as service:
        with pytest.raises(StoreError) as caught:
            async with service.protect("block", PART):
                worker = asyncio.create_task(serve(service, jobs, work))
                jobs.put_nowait("a/other")
                await jobs.join()
                raise Failure
        worker.cancel()
        assert caught.value.code == "store.not_restored"
        await service.recover()
        assert Path("files/a/other").exists()
        await service.resolve(caught.value.coordination_id, "abort", "it was the block's own")
        assert not Path("files/a/other").exists()


@pytest.mark.parametrize("end", ["is cancelled", "finishes", "writes elsewhere"])
async def test_a_block_is_restored_despite_its_own_tasks(end, request):
    async def finish():
        await commit(service, await jobs.get())
        jobs.task_done()
        await commit(service, "a/late")

    jobs = asyncio.Queue()
    if end == "writes elsewhere":
        request.getfixturevalue("impatient")
    async with CoordinationService({"files": FileStore("files")}) as service:
        with pytest.raises(Failure):
            async with service.protect("block", PART):
                await commit(service, "a/own")
                task = asyncio.create_task(finish() if end == "finishes" else serve(service, jobs))
                jobs.put_nowait("b/1" if end == "writes elsewhere" else "a/1")
                await jobs.join()
                if end == "is cancelled":
                    task.cancel()
                raise Failure
        task.cancel()
    assert not [*Path("files/a").iterdir()]


def test_a_block_is_parked_if_a_thread_that_outlives_it_has_committed(blocking, impatient):
    def serve():
        while (key := jobs.get()) is not None:
            write(blocking, key)
            jobs.task_done()

    jobs = Queue()
    try:
        with pytest.raises(StoreError) as caught, blocking.protect("block", PART):
            Thread(target=serve).start()
            jobs.put("a/other")
            jobs.join()
            raise Failure
    finally:
        jobs.put(None)
    assert caught.value.code == "store.not_restored" and Path("files/a/other").exists()


@pytest.mark.parametrize("kind", [ThreadPoolExecutor, ThreadPool])
def test_a_pool_that_starts_in_a_block_keeps_its_requests_apart(kind, blocking, impatient):
    def request():
        has_begun.wait()
        list(pools[0].map(lambda key: write(blocking, key), ["a/other"]))

    def until_it_waits(key):
        write(blocking, key)
        has_begun.set()
        entries = Internals(blocking._async).gate.entries
        eventually(lambda: not other.is_alive() or any(it.waits_for for it in entries.own()))

    has_begun, other, pools = Event(), Thread(target=request), []
    other.start()
    with suppress(Failure), blocking.protect("block", PART):
        pools.append(kind(2))
        list(pools[0].map(until_it_waits, ["a/own"]))
        raise Failure
    with pools[0]:
        other.join()
    assert [it.name for it in Path("files/a").iterdir()] == ["other"]


def test_a_block_is_parked_if_it_has_awaited_a_commit_that_it_did_not_start(blocking):
    has_begun = Event()
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(lambda: has_begun.wait() and write(blocking, "a/other"))
        with pytest.raises(StoreError) as caught, blocking.protect("block", PART):
            has_begun.set()
            other.result()
            raise Failure
    assert caught.value.code == "store.not_restored" and Path("files/a/other").exists()
