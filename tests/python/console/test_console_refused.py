"""The console shows requests that never started, although they are not in the journal."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from ledger import Ledger
from operating.console_service import TOKEN, running_service
from servers.browser import find_chromium, open_browser
from unanimity import (
    CoordinationRequest,
    CoordinationResult,
    CoordinationService,
    CoordinationType,
    LocalLockManager,
    LockTimeout,
    LockType,
    MemoryStore,
    TransactionState,
    durable,
)
from unanimity._coordination.refusals import Refusals

if TYPE_CHECKING:
    from playwright.sync_api import Page


@pytest.fixture
def page() -> Iterator[Page]:
    if find_chromium() is None:
        pytest.skip("chromium is not installed (Debian's package chromium)")
    with open_browser() as browser:
        page = browser.new_page()
        page.set_default_timeout(60_000)
        yield page


def sale(name: str, timeout_seconds: float = 30) -> CoordinationRequest:
    """Return a request that needs the lock `stock/lamp`."""
    operation = {"store": "stock", "type": "put", "key": "lamp", "value": 1}
    kind = CoordinationType.TWO_PHASE_COMMIT
    return CoordinationRequest(name, kind, ["stock"], [operation], timeout_seconds, "strong", {})


def test_lock_timeouts_are_shown_and_searchable(page: Page, tmp_path: Path) -> None:
    locks = LocalLockManager()
    stores = {"stock": Ledger("stock")}
    with running_service(tmp_path / "journal.db", stores, lock_manager=locks) as running:
        service = running.service
        running.run(locks.acquire_lock("stock/lamp", LockType.EXCLUSIVE, "import", 30))
        for number in range(3):
            assert not running.run(
                service.coordinate_transaction(sale(f"sale-{number}", 1))
            ).success
        page.goto(f"{running.url}/enter?token={TOKEN}")
        page.get_by_role("heading", name="3 timed out waiting for a lock").wait_for()
        case = page.locator(".case", has=page.get_by_role("heading", name="import"))
        assert "Holding stock/lamp for" in case.inner_text()
        assert case.get_by_text("Release its locks").count()

        page.get_by_role("link", name="Coordinations").click()
        page.get_by_label("ID or text").fill("LAMP")
        page.get_by_role("button", name="Search").click()
        assert page.locator("tbody a").all_inner_texts() == ["sale-2", "sale-1", "sale-0"]
        page.get_by_role("link", name="sale-1").click()
        page.get_by_text(
            "waiting for the exclusive lock on 'stock/lamp'; blocked by 'import'"
        ).wait_for()


def test_rejections_by_a_paused_store_are_counted_and_listed(page: Page, tmp_path: Path) -> None:
    with running_service(tmp_path / "journal.db", {"stock": Ledger("stock")}) as running:
        service = running.service
        assert running.run(service.coordinate_transaction(sale("before"))).success
        assert service._coordinator is not None
        service._coordinator.pause("stock", "we count it")
        for name in ("one", "two"):
            refused = running.run(service.coordinate_transaction(sale(name)))
            assert refused.code == "store.paused"
        page.goto(f"{running.url}/enter?token={TOKEN}")
        page.get_by_role("heading", name="stock is paused").wait_for()
        page.get_by_role("link", name="2 refused").click()
        assert page.locator("tbody a").all_inner_texts() == ["two", "one"]
        page.get_by_role("link", name="Coordinations").click()
        shown = page.locator("tbody tr").all_inner_texts()
        assert [re.split(r"\s+", row)[:2] for row in shown] == [
            ["two", "refused"],
            ["one", "refused"],
            ["before", "committed"],
        ]


def test_every_lock_timeout_is_recorded(tmp_path: Path) -> None:
    async def run() -> list[str]:
        locks = LocalLockManager()
        async with CoordinationService(
            {"stock": Ledger("stock")},
            journal=tmp_path / "journal.db",
            lock_manager=locks,
            config={"timeouts": {"lock_acquisition_timeout_seconds": 1}},
        ) as service:
            await locks.acquire_lock("stock/lamp", LockType.EXCLUSIVE, "import", 30)
            with pytest.raises(LockTimeout):
                async with service.transaction("reader") as tx:
                    await tx.lock("stock", "lamp", timeout_seconds=1)
            with pytest.raises(LockTimeout):
                async with service.lock("stock/lamp", timeout_seconds=1):
                    pass
            with pytest.raises(LockTimeout):
                # This only tests whether the lock is free, so it is not recorded.
                async with service.lock("stock/lamp", timeout_seconds=0):
                    pass
            await asyncio.gather(*(service.coordinate_transaction(sale(one)) for one in "ab"))
            [cause] = service._refusals.report()["causes"]
            assert (cause["resource"], cause["count"]) == ("stock/lamp", 4)
            return [one["id"] for one in service._refusals.report()["latest"]]

    assert {"reader", "a", "b"} < set(asyncio.run(run()))


def test_a_timeout_is_recorded_if_earlier_locks_used_up_a_part_of_it() -> None:
    refusals = Refusals()
    error = LockTimeout("timed out")
    error._lock_wait = ("a", "shared", 999, ["b"])
    refusals.note_lock("reader", error, 1)
    assert [one["id"] for one in refusals.report()["latest"]] == ["reader"]


def test_a_step_of_a_workflow_that_is_refused_leaves_a_trace(tmp_path: Path) -> None:
    @durable.workflow
    async def restock() -> None:
        async with durable.transaction() as tx:
            tx.on("stock").put("lamp", 2)

    async def run() -> None:
        stores, journal = {"stock": MemoryStore("stock")}, tmp_path / "journal.db"
        async with CoordinationService(stores, journal=journal, workflows=[restock]) as service:
            await service.start()
            assert service._coordinator is not None
            service._coordinator.pause("stock", "we count it")
            await service.start_workflow(restock, id="monday")
            while not service._refusals.report()["causes"]:
                await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(run(), 60))


def test_the_memory_of_refusals_is_limited() -> None:
    refusals = Refusals()
    for number in range(2_000):
        message = f"an operator has paused the store 'stock': {number}"
        refusals.note(
            CoordinationResult(
                str(number), False, TransactionState.FAILED, message, 0, ["s"], 0, 1, "store.paused"
            )
        )
    report = refusals.report()
    assert len(report["latest"]) == 500 and report["latest"][0]["id"] == "1999"
    assert len(report["causes"]) == 100
