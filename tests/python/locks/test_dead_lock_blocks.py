"""A block's lock covers its transactions and sagas even after its process has died."""

import asyncio
import os
import signal
import sys

import pytest

import forked
from servers.journal_databases import journal_dsn
from unanimity import CoordinationService, FileStore, LockTimeout, Participant, Permanent, Saga

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs SIGKILL")

PROGRAM = """
import asyncio, sys
from unanimity import CoordinationService, FileStore, Saga

async def main(journal, folder, kind, mode):
    async with CoordinationService({"files": FileStore(folder)}, journal=journal) as service:
        async with service.lock("customer-ann", shared=mode == "shared"):
            if kind == "saga":
                saga = Saga("deposit")
                fields = {"key": "ann", "value": "10"}
                saga.step("files", "put", fields, id="pay", compensation=None)
                await saga.run(service)
            else:
                async with service.transaction() as tx:
                    tx.on("files").put("ann", "10")

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize(
    ("place", "kind", "mode"),
    [
        ("file", "transaction", "exclusive"),
        ("file", "saga", "shared"),
        ("postgres", "saga", "exclusive"),
    ],
)
async def test_the_next_block_waits_for_recovery(
    tmp_path, monkeypatch, postgres, place, kind, mode
):
    monkeypatch.setattr("unanimity._coordination.block_requests._GUARD_SECONDS_MIN", 0.2)
    journal = tmp_path / "journal.db" if place == "file" else journal_dsn(postgres)
    # The survivor lacks the store, so it cannot finish the work.
    async with CoordinationService({}, journal=journal) as survivor:
        point = "before_ask:execute:pay" if kind == "saga" else "before_ask:commit:files"
        words = [sys.executable, "-c", PROGRAM, journal, tmp_path / "files", kind, mode]
        armed = {**os.environ, "UNANIMITY_CRASH_AT": point}
        ended = await asyncio.to_thread(forked.run, words, env=armed)
        assert ended.returncode == -signal.SIGKILL
        async with survivor._manager().lock("customer-ann", "exclusive", "until-released"):
            pass
        with pytest.raises(LockTimeout, match="unfinished"):
            await survivor.lock("customer-ann", timeout_seconds=0).__aenter__()
        async with survivor.lock("customer-ann" if mode == "shared" else "other", shared=True):
            pass
        files = FileStore(tmp_path / "files")
        async with (
            CoordinationService({"files": files}, journal=journal),
            survivor.lock("customer-ann"),
        ):
            assert await files.get_text("ann") == "10"


async def test_a_parked_saga_does_not_keep_the_lock_of_its_block(tmp_path):
    bank, saga = Participant("bank"), Saga("payment")

    @bank.operation("pay")
    async def pay(request):
        if request.operation_id == "second":
            raise Permanent("declined")

    saga.pivot("bank", "pay", {})
    saga.step("bank", "pay", {}, id="second")
    async with CoordinationService({"bank": bank}, journal=tmp_path / "journal.db") as service:
        async with service.lock("nightly"):
            await saga.run(service)
        assert await service.dead_letters()
        async with CoordinationService({}, journal=tmp_path / "journal.db") as other:
            for each in (service, other):
                async with each.lock("nightly", timeout_seconds=20):
                    pass
