"""Scenarios with several processes that use only what Linux, macOS and Windows have in common."""

import asyncio
import json
import os
import subprocess
import sys
import sysconfig
import urllib.request
from contextlib import contextmanager, suppress
from http.cookiejar import CookieJar

import pytest

from programs.portable_program import JOBS, job, open_service, transfer
from suite import SUPPORT
from unanimity import CoordinationService, FileStore, TransactionAborted

pytestmark = pytest.mark.long

IGNORES_CASE = sys.platform in ("win32", "darwin")


@contextmanager
def process(*arguments):
    command = [sys.executable, *map(str, arguments)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        try:
            yield child
        finally:
            child.kill()


def program(role, folder):
    return process(SUPPORT / "programs/portable_program.py", role, folder)


def command(*arguments):
    done = subprocess.run(
        [sys.executable, "-m", "unanimity", *map(str, arguments)], capture_output=True, timeout=200
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


async def line_of(child):
    return (await asyncio.to_thread(child.stdout.readline)).decode().strip()


async def balances(service):
    rows = await service.stores["rows"].fetch("SELECT n FROM counter")
    return rows[0]["n"], int(await service.stores["files"].get_text("zähler/n"))


async def test_transactions_of_killed_processes_are_atomic(tmp_path):
    async with open_service(tmp_path) as service:
        await transfer(service, "first")
        for round in range(3):
            with program("transfer", tmp_path) as child:
                acknowledged = [await line_of(child) for _ in range(3 + round)]
                # This waits for the locks and the stores that the other process uses.
                await transfer(service, f"beside-{round}")
            await transfer(service, f"after-{round}")
            for id in acknowledged:
                assert (await service.wait_for(id, timeout=120)).success
    async with open_service(tmp_path) as service:
        committed = await service.history(state="committed", limit=10_000)
        assert await balances(service) == (len(committed), len(committed))


async def test_a_queue_limits_two_processes_and_survives_a_kill(tmp_path):
    with program("work", tmp_path) as first, program("work", tmp_path) as second:
        assert [await line_of(first), await line_of(second)] == ["ready", "ready"]
        async with CoordinationService({}, journal=tmp_path / "journal.db", workflows=[]) as web:
            runs = [await web.start_workflow(job, str(tmp_path), n) for n in range(JOBS)]
            for number, run in enumerate(runs):
                if number == JOBS // 2:
                    first.kill()
                await web.send(run.id, "go", number)
                assert await run.result(timeout=120) == 2 * number
    assert not (tmp_path / "overlap").exists()


def test_a_cancelled_program_closes_its_service(tmp_path):
    """`asyncio.run` cancels all tasks at its end, and the engine must still be able to respond."""
    with program("leave", tmp_path) as child:
        assert child.stdout.read().split() == [b"closed"]
        assert child.wait(120) == 0


async def test_the_commands_and_the_console_work_beside_a_service(tmp_path):
    journal, backup = ["--journal", tmp_path / "journal.db"], tmp_path / "sicherung ü.db"
    async with open_service(tmp_path) as service:
        await transfer(service, "größe-東京")
        listed = await asyncio.to_thread(command, "list", "--json", *journal)
        assert "größe-東京" in json.dumps(json.loads(listed), ensure_ascii=False)
        for verb in (
            ["list"],
            ["show", "größe-東京"],
            ["status"],
            ["stuck"],
            ["backup", backup],
            ["doctor"],
        ):
            assert await asyncio.to_thread(command, *verb, *journal)
        with process("-m", "unanimity", "console", "--json", *journal) as console:
            printed = ""
            while not printed.endswith("}"):
                printed += await line_of(console) or pytest.fail("the console has exited")
            handlers = (
                urllib.request.ProxyHandler({}),
                urllib.request.HTTPCookieProcessor(CookieJar()),
            )
            browser, url = urllib.request.build_opener(*handlers), json.loads(printed)["url"]

            def page(address):
                with browser.open(address, timeout=120) as response:
                    return response.read().decode()

            await asyncio.to_thread(page, url)
            listing = url.partition("/enter")[0] + "/coordinations"
            assert "größe-東京" in await asyncio.to_thread(page, listing)
        await transfer(service, "after the backup")
    command("restore", backup, *journal)
    command("gc", "--shrink", *journal)
    async with CoordinationService({}, journal=journal[1]) as service:
        assert [it.coordination_id for it in await service.history()] == ["größe-東京"]


@pytest.mark.parametrize("keys", [("a", "A"), ("ä/one", "Ä/two")])
@pytest.mark.parametrize("is_one_transaction", [False, True])
async def test_keys_that_differ_in_case_never_share_a_file(tmp_path, keys, is_one_transaction):
    files = FileStore(tmp_path / "files")
    async with CoordinationService({"files": files}, journal="memory:") as service:

        async def write():
            for together in [keys] if is_one_transaction else [keys[:1], keys[1:]]:
                async with service.transaction() as tx:
                    for key in together:
                        tx.on(files).put(key, key)

        if IGNORES_CASE:
            with pytest.raises(TransactionAborted, match="spelling"):
                await write()
            assert await files.get_text(keys[0]) == (None if is_one_transaction else keys[0])
        else:
            await write()
            assert tuple([await files.get_text(key) for key in keys]) == keys


async def test_concurrent_transactions_do_not_spell_a_folder_in_two_ways(tmp_path):
    files = FileStore(tmp_path / "files")
    async with CoordinationService({"files": files}, journal="memory:") as service:

        async def put(key):
            with suppress(TransactionAborted):
                async with service.transaction() as tx:
                    tx.on(files).put(key, key)
                return key

        written = [it for it in await asyncio.gather(put("Docs/a"), put("docs/b")) if it]
        assert len(written) == (1 if IGNORES_CASE else 2)
        assert [await files.get_text(key) for key in written] == written


async def test_a_file_is_replaced_while_a_program_reads_it(tmp_path):
    files = FileStore(tmp_path / "files")
    async with CoordinationService({"files": files}, journal="memory:") as service:

        async def put(text):
            async with service.transaction(text) as tx:
                tx.on(files).put("key", text)

        await put("old")
        with (tmp_path / "files" / "key").open() as reader:
            # Windows replaces the file only after the reader has closed it.
            await put("new")
            assert reader.read() == "old"
        assert (await service.wait_for("new", timeout=120)).success
        assert await files.get_text("key") == "new"


def test_the_package_runs_with_the_gil():
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        assert "PYTHON_GIL" not in os.environ
    assert getattr(sys, "_is_gil_enabled", lambda: True)()
