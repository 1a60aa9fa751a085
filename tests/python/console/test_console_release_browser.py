"""In a real browser, an operator gets from the overview of a bad release to a healthy one.

`UPDATE_DOCS=1` also renews the picture of the overview.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections import Counter
from pathlib import Path
from urllib.parse import quote

import pytest

from operating.console_service import TOKEN, running_service
from servers.browser import open_browser
from suite import ROOT
from unanimity import durable

pytestmark = pytest.mark.long("browsers")

ALERTS = {"evaluation_interval_seconds": 0.2}
rates: dict[str, int] = {}
numbered: Counter[int] = Counter()


@durable.step
async def assign_number(order: int) -> None:
    numbered[order] += 1


@durable.step(max_retries=0)
async def convert(currency: str) -> int:
    await asyncio.sleep(0.1)
    return rates[currency]


@durable.workflow(queue=durable.Queue("billing", max_running=4))
async def invoice(order: int, currency: str) -> int:
    await assign_number(order)
    return await convert(currency)


@durable.workflow(queue=durable.Queue("mail", max_starts=5, per_seconds=3_600))
async def newsletter() -> None: ...


async def take_orders(service) -> None:
    for _ in range(40):
        await service.start_workflow(newsletter)
    currencies = ["EUR"] * 80 + ["CHF", "EUR", "GBP", "EUR"] * 15
    runs = [
        await service.start_workflow(invoice, order, currency, id=f"invoice-{order}")
        for order, currency in enumerate(currencies, 1001)
    ]
    await asyncio.gather(*(it.result() for it in runs), return_exceptions=True)


def test_a_bad_release_is_found_and_repaired_from_the_overview(tmp_path: Path) -> None:
    from playwright.sync_api import expect

    def release(**known: int):
        rates.update(known)
        return running_service(
            tmp_path / "shop.db", {}, workflows=[invoice, newsletter], alerts=ALERTS
        )

    def confirm(words: str) -> None:
        page.locator("summary", has_text=words).click()
        page.get_by_label("Reason").fill("the rates are back")
        page.get_by_label("Your name").fill("Ada")
        page.get_by_role("button", name=words).click()
        page.get_by_role("heading", name="Result").wait_for()
        page.get_by_role("link", name="Overview").click()

    expect.set_options(timeout=60_000)
    with open_browser() as browser:
        page = browser.new_page(viewport={"width": 1200, "height": 900})
        page.set_default_timeout(60_000)
        headline = page.get_by_role("heading", level=1)
        with release(EUR=1) as running:
            running.run(take_orders(running.service))
            page.goto(f"{running.url}/enter?token={quote(TOKEN)}")
            expect(headline).to_have_text("1 alert is firing, and 30 runs failed")
            folder = ROOT / "docs" / "operate" if os.environ.get("UPDATE_DOCS") else tmp_path
            page.screenshot(
                path=folder / "console.png", full_page=True, style=".place { display: none }"
            )
            page.get_by_role("link", name="30 runs of invoice").click()
            expect(page.get_by_role("row", name="invoice-1139")).to_contain_text('currency="GBP"')
            page.get_by_role("link", name="invoice-1139").click()
            expect(
                page.locator(".culprit").filter(has_text="rates[currency]").first
            ).to_be_visible()
            page.screenshot(path=tmp_path / "run.png", full_page=True)

        with release(CHF=2, GBP=3) as running:
            page.goto(f"{running.url}/enter?token={quote(TOKEN)}")
            page.get_by_role("link", name="30 runs of invoice").click()
            for id in ("invoice-1139", "invoice-1135"):
                page.get_by_label(f"Select {id}").check()
            page.screenshot(path=tmp_path / "list.png")
            page.get_by_role("button", name="Rerun selected").click()
            confirm("Rerun 2 runs")
            expect(headline).to_have_text("28 runs failed")
            page.get_by_role("button", name="Rerun these").click()
            confirm("Rerun 28 runs")
            expect(page.get_by_role("row", name="invoice")).to_contain_text("30 (30 repaired)")
            expect(headline).to_have_text("Everything is running normally")
            page.screenshot(path=tmp_path / "healthy.png", full_page=True)
            page.get_by_role("link", name=re.compile("^30$")).click()
            expect(page.get_by_role("link", name="repaired")).to_have_count(30)
            page.screenshot(path=tmp_path / "repaired.png")
    assert Counter(numbered.values()) == {1: 140}
