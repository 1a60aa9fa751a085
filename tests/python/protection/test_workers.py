"""A restore undoes the commits of a block's own workers, but not those of a pool's other users."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path
from queue import Queue
from threading import Event, Thread

import pytest

from unanimity import CoordinationService, TransactionAborted, sync
from unanimity._coordination.internals import Internals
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


async def in_thread(service, key):
    await asyncio.to_thread(write, service.blocking, key)


async def serve(service, jobs, work=commit):
    while True:
        await work(service, await jobs.get())
        jobs.task_done()


@pytest.mark.parametrize("work", [commit, in_block, in_thread])
async def test_a_block_is_restored_although_its_task_outlives_it(work):
    jobs = asyncio.Queue()
    async with CoordinationService({"files": FileStore("files")}) as service:
        with pytest.raises(Failure):
            async with service.protect("block", PART):
                worker = asyncio.create_task(serve(service, jobs, work))
                jobs.put_nowait("a/own")
                await jobs.join()
                assert Path("files/a/own").exists()
                raise Failure
        worker.cancel()
    assert not Path("files/a/own").exists()


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="nothing shows whom a worker serves")
async def test_a_restore_keeps_what_the_task_of_a_block_has_committed_for_another_request():
    async def request():
        await has_begun.wait()
        jobs.put_nowait("a/other")
        await jobs.join()

    jobs, has_begun, other = asyncio.Queue(), asyncio.Event(), asyncio.create_task(request())
    async with CoordinationService({"files": FileStore("files")}) as service:
        with suppress(Failure):
            async with service.protect("block", PART):
                worker = asyncio.create_task(serve(service, jobs))
                has_begun.set()
                await other
                raise Failure
        worker.cancel()
    assert Path("files/a/other").exists()


class Writer(Thread):
    """The background writer of a library."""

    def __init__(self, service):
        super().__init__(daemon=True)
        self.service, self.jobs = service, Queue()
        self.start()

    def run(self):
        while (key := self.jobs.get()) is not None:
            try:
                write(self.service, key)
            finally:
                self.jobs.task_done()

    def flush(self, key):
        self.jobs.put(key)
        self.jobs.join()
        assert Path("files", key).exists()

    def close(self):
        self.jobs.put(None)
        self.join()


def test_a_block_is_restored_although_its_thread_outlives_it(blocking):
    with pytest.raises(Failure), blocking.protect("block", PART):
        (writer := Writer(blocking)).flush("a/own")
        raise Failure
    writer.close()
    assert not Path("files/a/own").exists()


async def test_an_async_block_can_wait_for_the_queue_of_its_thread():
    async with CoordinationService({"files": FileStore("files")}) as service:
        with pytest.raises(Failure):
            async with service.protect("block", PART):
                writer = Writer(service.blocking)
                await asyncio.to_thread(writer.flush, "a/own")
                raise Failure
        writer.close()
    assert not Path("files/a/own").exists()


def test_a_block_is_restored_after_it_has_joined_an_older_thread(blocking):
    writer = Writer(blocking)
    with pytest.raises(Failure), blocking.protect("block", PART):
        writer.jobs.put("a/own")
        writer.close()
        assert Path("files/a/own").exists()
        raise Failure
    assert not Path("files/a/own").exists()


def write_in_an_older_thread(service, wrap):
    """Flush a writer's queue in a block that then fails. Raises the writer's error, if any."""

    def work():
        try:
            jobs.get()()
        except TransactionAborted as error:
            errors.append(error)
        jobs.task_done()

    def job():
        with service.transaction(timeout_seconds=seconds) as tx:
            tx.add("files", "put", key="a/own", value="new")

    jobs, errors, seconds = Queue(), [], 30 if wrap else 1
    (writer := Thread(target=work)).start()
    with suppress(Failure), service.protect("block", PART):
        jobs.put(wrap(job) if wrap else job)
        jobs.join()
        assert errors or Path("files/a/own").exists()
        raise Failure
    writer.join()
    assert not Path("files/a/own").exists()
    if errors:
        raise errors[0]


@pytest.mark.xfail(
    strict=True,
    raises=pytest.RaisesExc(TransactionAborted, match=r"copy_context\(\)"),
    reason="nothing shows that the thread works for the block, so it waits, unlike in 0.3.0",
)
def test_a_block_can_flush_the_queue_of_an_older_thread(blocking):
    write_in_an_older_thread(blocking, None)


def test_an_older_thread_works_for_the_block_whose_context_it_gets(blocking):
    write_in_an_older_thread(blocking, lambda job: partial(copy_context().run, job))


@pytest.mark.parametrize("kind", [ThreadPoolExecutor, ThreadPool])
def test_a_pool_that_starts_in_a_block_keeps_its_requests_apart(kind, blocking):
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
