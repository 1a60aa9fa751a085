"""Copies of a closed journal do not roll back each other's prepared transactions."""

import asyncio
import shutil

import pytest

from ledger import Ledger
from unanimity import CoordinationService, FileStore, TransactionFailed
from waiting import until

# The rollback is logged before it is sent, so the commit may still overtake it.
UNAWARE = pytest.mark.xfail(
    strict=True,
    raises=pytest.RaisesExc(
        (TransactionFailed, AssertionError), match="never prepared|rolling back"
    ),
    reason="an original does not know that it was copied",
)


@pytest.mark.parametrize(
    ("working", "starting", "is_overdue"),
    [
        ("a", "b", True),
        ("o", "a", True),
        ("a", "o", False),
        pytest.param("a", "o", True, marks=UNAWARE),
    ],
)
async def test_a_starting_service_leaves_its_twins_work_alone(
    tmp_path, caplog, working, starting, is_overdue
):
    class Slow(Ledger):
        async def prepare_transaction(self, request):
            await may_vote.wait()
            return await super().prepare_transaction(request)

    def service(name):
        stores = {"files": FileStore(tmp_path / "files"), "slow": Slow("slow")}
        recovery = {"orphan_interval_seconds": 0.01, "recovery_interval_seconds": 0.05}
        config = {"recovery": recovery} if is_overdue else {}
        return CoordinationService(stores, journal=tmp_path / name, config=config)

    async def write():
        async with first.transaction("order") as tx:
            tx.on("files").put("key", "value")
            tx.add("slow", "put", key="key", value=1)

    async with service("o"):
        pass
    for name in "ab":
        shutil.copy(tmp_path / "o", tmp_path / name)
    may_vote = asyncio.Event()
    async with service(working) as first:
        writing = asyncio.create_task(write())
        await until(first.stores["files"].list_prepared_transactions)
        for _ in range(2):
            caplog.clear()
            async with service(starting) as second:
                await second.recover()
                await until(lambda: not is_overdue or "prepared transaction" in caplog.text)
            if "rolling back" in caplog.text:
                break
        may_vote.set()
        await writing
        assert "rolling back" not in caplog.text
        assert await first.stores["files"].get_text("key") == "value"
