"""A forked child cannot use its parent's service but can create its own; the parent continues."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from boundary.programs import DEVELOPMENT, line_of, run, run_forked, start_forked
from suite import python_path

FORK_IN_A_COROUTINE = """
async def parent():
    stores = {"left": Ledger("left"), "memory": MemoryStore()}
    async with CoordinationService(stores) as service:
        (await service.coordinate_transaction(put("a", "left", "memory"))).raise_for_state()
        child = os.fork()
        if child == 0:
            code = 99
            try:
                code = in_child(service, stores)
            finally:
                sys.stdout.flush()
                os._exit(code)
        for number in range(10):
            result = await service.coordinate_transaction(put(f"p{number}", "left", "memory"))
            assert result.success, result
        _, status = os.waitpid(child, 0)
        for number in range(10):
            result = await service.coordinate_transaction(put(f"q{number}", "left", "memory"))
            assert result.success, result
        print("child", os.waitstatus_to_exitcode(status))

def in_child(service, stores):
    # The running loop is the parent's; CPython forgets it in the child.
    return asyncio.run(child(service, stores))
"""


def test_the_child_is_told_both_processes_and_makes_a_service_of_its_own(tmp_path: Path) -> None:
    code, output, complaints = run_forked(
        FORK_IN_A_COROUTINE
        + """
async def child(service, stores):
    for use in (service.start, service.close, service.history, service.recover):
        try:
            await use()
        except ServiceElsewhere as error:
            assert str(os.getpid()) in str(error) and str(os.getppid()) in str(error), error
            assert error.code == "service.forked"
        else:
            raise AssertionError(use)
    try:
        await stores["memory"].get("k")
    except ServiceElsewhere as error:
        assert "'memory'" in str(error) and str(os.getppid()) in str(error), error
    else:
        raise AssertionError("a store that the parent opened")
    own = {"left": Ledger("left"), **native()}
    async with CoordinationService(own, journal="child.db") as mine:
        (await mine.coordinate_transaction(put("c", "left", "memory", "files"))).raise_for_state()
        assert await own["files"].get_text("c") == "1"
    return 7

asyncio.run(parent())
""",
        tmp_path,
    )
    assert (code, output, complaints) == (0, "child 7\n", "")


def test_a_child_that_ends_in_order_closes_nothing_of_its_parents(tmp_path: Path) -> None:
    code, output, complaints = run(
        """
        loop = asyncio.new_event_loop()
        stores = {"left": Ledger("left"), **native()}
        service = CoordinationService(stores)

        def change(name):
            asked = service.coordinate_transaction(put(name, "left", "memory", "files"))
            loop.run_until_complete(asked).raise_for_state()

        change("a")
        if (child := os.fork()) == 0:
            del service, stores
            gc.collect()
            sys.exit(7)
        change("b")
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        change("c")
        """,
        tmp_path,
    )
    assert (code, output, complaints) == (0, "7\n", "")


def test_a_child_that_drops_its_parents_event_bus_leaves_it_open(tmp_path: Path) -> None:
    code, output, complaints = run_forked(
        """
        from unanimity import JournalEventBus

        async def main():
            bus = JournalEventBus("journal.db")
            await bus.publish_event({"type": "first"})
            if (child := os.fork()) == 0:
                del bus
                gc.collect()
                os._exit(7)
            print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            await bus.publish_event({"type": "second"})
            await bus.close()

        asyncio.run(main())
        """,
        tmp_path,
    )
    assert (code, output, complaints) == (0, "7\n", "")


def test_a_child_has_no_file_open_on_which_its_parent_can_have_a_lock(tmp_path: Path) -> None:
    code, output, complaints = run_forked(
        """
        def of_the_folder():
            folder = os.getcwd()
            with open("/proc/self/maps") as maps:
                yield from (line.split()[-1] for line in maps if folder in line)
            for number in os.listdir("/proc/self/fd"):
                with contextlib.suppress(OSError):
                    if (path := os.readlink(f"/proc/self/fd/{number}")).startswith(folder):
                        yield path

        async def main():
            async with CoordinationService({"left": Ledger("left"), **native()}) as service:
                asked = await service.coordinate_transaction(put("a", "left", "memory", "files"))
                asked.raise_for_state()
                rows = SqliteStore("rows.db")
                await rows.fetch("SELECT 1")
                assert any(path.endswith("-shm") for path in of_the_folder())
                if os.fork() == 0:
                    # Nobody locks a segment of the log.
                    print(*(path for path in of_the_folder() if not path.endswith(".log")))
                    sys.stdout.flush()
                    os._exit(0)
                os.wait()

        asyncio.run(main())
        """,
        tmp_path,
    )
    assert (code, output, complaints) == (0, "\n", "")


def test_multiprocessing_starts_workers_either_way(tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(
        """
import asyncio
from ledger import Ledger, request
from unanimity import CoordinationService

async def change(name):
    # A busy machine makes slow callbacks, which debug mode would tell of.
    asyncio.get_running_loop().slow_callback_duration = 3600.0
    stores = {"left": Ledger("left"), "right": Ledger("right")}
    async with CoordinationService(stores, journal=f"{name}.db") as service:
        return (await service.coordinate_transaction(request(name))).success

def work(name):
    return asyncio.run(change(name))
""",
        encoding="utf-8",
    )
    code, output, complaints = run(
        """
        import multiprocessing
        from worker import work

        if __name__ == "__main__":
            assert work("parent")
            for way in ("fork", "spawn"):
                with multiprocessing.get_context(way).Pool(2) as pool:
                    print(way, pool.map(work, [f"{way}{n}" for n in range(3)]))
            assert work("parent again")
        """,
        tmp_path,
        DEVELOPMENT,
        PYTHONPATH=python_path(tmp_path),
    )
    assert (code, complaints) == (0, "")
    assert output.splitlines() == [f"{way} {[True] * 3}" for way in ("fork", "spawn")]


def test_a_living_child_does_not_keep_a_dead_parents_journal_from_being_adopted(
    tmp_path: Path,
) -> None:
    parent_program = start_forked(
        """
        async def main():
            gated = Gated("left", "commit")
            service = CoordinationService({"left": gated, "files": FileStore("files")})
            task = asyncio.ensure_future(
                service.coordinate_transaction(put("a", "left", "files")))
            await gated.at.wait()
            if os.fork() == 0:
                signal.pause()
                os._exit(0)
            print("forked", flush=True)
            await task
        asyncio.run(main())
        """,
        tmp_path,
    )
    with parent_program as parent:
        line_of(parent, "forked")
        children = Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text().split()
        (child,) = map(int, children)
        try:
            parent.kill()
            parent.wait(30)
            os.kill(child, 0)
            code, output, complaints = run_forked(
                """
                async def main():
                    left = Ledger("left")
                    async with CoordinationService({"left": left, "files": FileStore("files")}
                                                   ) as service:
                        result = await service.wait_for("a", timeout=60)
                        print(result.final_state.value, left.asked("commit"))
                asyncio.run(main())
                """,
                tmp_path,
            )
            os.kill(child, 0)
        finally:
            os.kill(child, signal.SIGKILL)
    assert (code, output.strip(), complaints) == (0, "committed 1", "")


FORK_INSIDE_A_LOCK = """
import fcntl

async def change(service, name):
    async with service.transaction() as tx:
        tx.add("left", "put", key=name, value="1")
        if "files" in service.stores:
            tx.add("files", "put", key=name, value="1")
        else:
            tx.add("rows", "execute", statement=f"CREATE TABLE {name} (number)")

async def until(is_so):
    async def ask():
        while not is_so():
            await asyncio.sleep(0.01)
    await asyncio.wait_for(ask(), 60)

def waits_for_a_lock():
    with open("/proc/locks") as locks:
        return any("-> FLOCK" in line and f" {os.getpid()} " in line for line in locks)

def fork(in_child):
    if (child := os.fork()) == 0:
        in_child()
        os._exit(0)
    print("child", child, flush=True)

async def fork_while_a_thread_waits(service, name, in_child):
    # Whoever waits for the folder's lock has its file open already, and so has the child.
    with open("files/.unanimity/lock") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        changing = asyncio.ensure_future(change(service, name))
        await until(waits_for_a_lock)
        fork(in_child)
        fcntl.flock(other, fcntl.LOCK_UN)
    await changing

def live_on():
    # If the test does not come to killing it, it ends by itself.
    signal.alarm(300)
    signal.pause()
"""


def test_a_fork_while_a_thread_waits_for_a_folders_lock_keeps_nobody_out(tmp_path: Path) -> None:
    code, output, complaints = run_forked(
        FORK_INSIDE_A_LOCK
        + """
async def main():
    end, parent = os.pipe()

    def live_as_long_as_the_parent():
        os.close(parent)
        os.read(end, 1)

    stores = {"left": Ledger("left"), "files": FileStore("files")}
    async with CoordinationService(stores) as service:
        await change(service, "first")
        await fork_while_a_thread_waits(service, "second", live_as_long_as_the_parent)
        await change(service, "third")
        print("all is changed", os.waitpid(-1, os.WNOHANG))
        os.close(parent)
        os.wait()

asyncio.run(main())
""",
        tmp_path,
    )
    assert (code, output.splitlines()[1:], complaints) == (0, ["all is changed (0, 0)"], "")


KILLED_WITH_A_FOLDERS_LOCK = """
async def main():
    stores = {"left": Ledger("left"), "files": FileStore("files")}
    async with CoordinationService(stores) as service:
        await change(service, "first")
        await fork_while_a_thread_waits(service, "second", live_on)

asyncio.run(main())
"""

KILLED_WITH_A_SQLITE_FILES_LOCK = """
def is_locked():
    with open("rows.db-unanimity.lock") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False

async def main():
    stores = {"left": Gated("left"), "rows": SqliteStore("rows.db")}
    async with CoordinationService(stores) as service:
        changing = asyncio.ensure_future(change(service, "second"))
        await until(is_locked)
        fork(live_on)
        os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("program", "armed", "store"),
    [
        (KILLED_WITH_A_FOLDERS_LOCK, "store_staged:files#2", '"files": FileStore("files")'),
        (KILLED_WITH_A_SQLITE_FILES_LOCK, "", '"rows": SqliteStore("rows.db")'),
    ],
    ids=["files", "rows"],
)
def test_a_living_child_does_not_keep_the_lock_that_its_parent_had_when_it_was_killed(
    tmp_path: Path, program: str, armed: str, store: str
) -> None:
    environment = {"UNANIMITY_CRASH_AT": armed} if armed else {}
    with start_forked(FORK_INSIDE_A_LOCK + program, tmp_path, **environment) as parent:
        child = int(line_of(parent, "child").split()[1])
        try:
            assert parent.wait(60) == -signal.SIGKILL
            code, output, complaints = run_forked(
                FORK_INSIDE_A_LOCK
                + f"""
async def main():
    async with CoordinationService({{"left": Ledger("left"), {store}}}) as service:
        await change(service, "third")
        print("changed")

asyncio.run(main())
""",
                tmp_path,
            )
            os.kill(child, 0)
        finally:
            os.kill(child, signal.SIGKILL)
    assert (code, output.strip(), complaints) == (0, "changed", "")
