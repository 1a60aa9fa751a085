"""Ten bugs are planted in the examples. In a real browser, the console alone leads to each line.

`UPDATE_DOCS=1` also renews the picture of a failed run in the guide.
"""

from __future__ import annotations

import linecache
import os
import re
import runpy
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import pytest

from bad_release import Incident, reach
from operating import console_runs as runs
from operating.console_service import TOKEN, RunningService, running_service
from servers.browser import open_browser
from suite import ROOT
from unanimity import Saga, durable
from waiting import eventually

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.long("browsers")


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with open_browser() as browser:
        yield browser


@pytest.fixture
def page(chromium: Browser) -> Iterator[Page]:
    context = chromium.new_context(viewport={"width": 1200, "height": 900})
    context.set_default_timeout(60_000)
    yield context.new_page()
    context.close()


@pytest.fixture(params=["file", "postgres"])
def journal(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "file":
        return str(tmp_path / "journal.db")
    postgres = request.getfixturevalue("postgres")
    return postgres.dsn(postgres.create_database())


def log_in(page: Page, running: RunningService, tab: str) -> None:
    page.goto(f"{running.url}/enter?token={quote(TOKEN)}")
    page.wait_for_url("**/at/**")
    page.get_by_role("navigation").get_by_role("link", name=tab).click()


def press(page: Page, words: str) -> None:
    form = page.locator(f'details:has(> summary:has-text("{words}"))').first
    form.locator("summary").click()
    form.get_by_label("Reason").fill("ticket 7")
    form.get_by_label("Your name").fill("Ada")
    form.get_by_role("button", name=words).click()


@dataclass
class Bug:
    where: str
    example: str
    right: str
    wrong: str
    order: str = "order-1"


SHOP, AGENT, TRIP = "order_fulfilment.py", "agent_workflow.py", "trip_booking.py"
BUGS = [
    Bug("an async step", SHOP, "PRICES[name] * count", "PRICES[count] * count"),
    Bug("a step in a thread", SHOP, "{amount:.2f} EUR", "{amount:.2s} EUR"),
    Bug("a thread of a child's step", SHOP, "customer['name']", "customer['title']"),
    Bug("a step's task group", SHOP, "CARRIERS[carrier] * parcels", "CARRIERS[carrier] / 0"),
    Bug("a workflow's task group", SHOP, "sum(items.values())", "sum(items.keys())"),
    Bug("a workflow function", SHOP, "postage, carrier = offer", "postage, carrier, _ = offer"),
    Bug("a child's function", SHOP, "label.upper()", "label.uppercase()"),
    Bug("a compensation", SHOP, "STOCK[name] += count", "STOCK[name] += cuont", "order-2"),
    Bug("an agent's function", AGENT, "messages.append(await", "messages.add(await"),
    Bug(
        "a saga's step",
        TRIP,
        'request.operation["guest"])}\n\n    @book',
        'request.operation["name"])}\n\n    @book',
    ),
]


def planted(bug: Bug, folder: Path) -> tuple[dict[str, Any], int]:
    """Load a copy of an example with the bug. Returns its names, and the line of the bug."""
    source = (ROOT / "examples" / bug.example).read_text()
    assert source.count(bug.right) == 1
    copy = folder / bug.example
    copy.write_text(source.replace(bug.right, bug.wrong))
    # A parked run is replayed from time to time, and needs its lines after the file is deleted.
    linecache.cache[str(copy)] = 0, None, copy.read_text().splitlines(True), str(copy)
    names = runpy.run_path(str(copy), run_name=re.sub(r"\W", "_", bug.where))
    return names, source[: source.index(bug.right)].count("\n") + 1


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.where)
def test_the_console_leads_to_the_line(page: Page, journal: str, tmp_path: Path, bug: Bug) -> None:
    example, line = planted(bug, tmp_path)
    stores: dict[str, Any] = {}
    if bug.example == TRIP:
        companies = [example["Company"](tmp_path / name, 5) for name in "ab"]
        stores["flights"] = example["travel_companies"](*companies)[0]
    workflows = [example[name] for name in ("fulfil", "ship", "assistant") if name in example]
    with running_service(journal, stores, workflows=workflows) as running:
        service = running.service
        if bug.example == TRIP:
            saga = Saga(bug.order)
            saga.step("flights", "book", {"guest": "Ann"}, max_retries=1)
            running.run(saga.run(service))
        else:
            arguments = example["ORDERS"][bug.order] if bug.example == SHOP else ["tea"]
            running.run(service.start_workflow(workflows[0], *arguments, id=bug.order))

            async def has_stopped() -> bool:
                return any([it async for it in service.list_workflows(state=["parked"])]) or (
                    (await service.get_workflow(bug.order).describe()).state == "failed"
                )

            eventually(lambda: running.run(has_stopped()))
        (tmp_path / bug.example).unlink()
        log_in(page, running, "Coordinations" if bug.example == TRIP else "Workflows")
        # The operator opens the first row that is not fine.
        trouble = page.locator(".pill", has_text=re.compile("failed|parked|aborted"))
        page.locator("tbody tr", has=trouble).first.get_by_role("link").first.click()
        card = page.locator(".failure").first
        assert f"{bug.example}:{line} in " in card.locator(".places").inner_text()
        assert bug.wrong.partition("\n")[0] in "".join(card.locator(".culprit").all_inner_texts())


def test_the_page_of_a_failed_run_explains_it(page: Page, journal: str) -> None:
    example = runpy.run_path(str(ROOT / "examples" / SHOP), run_name="fulfilment")
    workflows = [example["fulfil"], example["ship"]]
    with running_service(journal, {}, workflows=workflows) as running:
        order = example["ORDERS"]["order-3"]
        running.run(running.service.start_workflow(workflows[0], *order, id="order-3"))
        runs.wait_for_state(running, "order-3", "failed")
        log_in(page, running, "Workflows")
        page.get_by_role("link", name="order-3", exact=True).click()
        assert page.locator(".failure .said").inner_text() == "KeyError: 'address'"
        functions = re.findall(r", in (\w+)", page.locator(".failure .traceback").inner_text())
        assert [it for it in functions if it in example] == [
            "fulfil",
            "ship",
            "print_label",
            "format_address",
        ]
        assert order[2] not in page.content() and "card_token" in page.content()
        if os.environ.get("UPDATE_DOCS") and "://" not in journal:
            picture_for_the_guide(page)
        step = page.locator(".steps > details").first
        step.locator("summary").first.click()
        assert '"lamp": 1' in step.inner_text() and "Result\n40" in step.inner_text()
        child = page.locator(".steps > details", has_text="child")
        child.locator("summary").first.click()
        child.get_by_role("link", name="order-3//2").click()
        page.locator(".steps summary").first.click()
        page.get_by_role("link", name="Show all values and attempts").click()
        page.wait_for_url("**/step?**")
        assert page.locator(".traceback").count() == 3
        page.go_back()
        page.set_viewport_size({"width": 360, "height": 700})
        assert page.evaluate("document.documentElement.scrollWidth") <= 360


def picture_for_the_guide(page: Page) -> None:
    # The picture must not show the folders of the machine that has taken it.
    page.evaluate(
        """root => {
            document.querySelector(".place").textContent = "shop.db";
            for (const line of document.querySelectorAll(".traceback span"))
                line.textContent = line.textContent.replace(root, "/app")
                    .replace(/"[^"]*\\/lib\\//, '"/usr/lib/');
        }""",
        str(ROOT / "examples"),
    )
    steps = page.locator(".steps").bounding_box()
    area = {"x": 0, "y": 0, "width": 1200, "height": steps["y"] + steps["height"] + 30}
    page.screenshot(
        path=ROOT / "docs/extensions/workflows/failed-run.png", full_page=True, clip=area
    )


@durable.step
async def summarize(text: str) -> str:
    return text[:5]


@durable.workflow
async def chat() -> None:
    await summarize("a long text " * 5_000)
    durable.publish("answer", "the first words")
    durable.publish("answer", await durable.receive("more"))
    await durable.receive("end")
    raise ValueError("the last words")


def test_the_page_follows_a_run_without_a_reload(page: Page, journal: str) -> None:
    with running_service(journal, {}, workflows=[chat]) as running:
        runs.start(running, chat, id="chat", until="waiting")
        log_in(page, running, "Workflows")
        page.get_by_role("link", name="chat").first.click()
        page.get_by_text("the first words").wait_for()
        assert "process" in page.locator("main p").first.inner_text()
        page.evaluate("window.isSamePage = true")
        page.locator(".steps summary").first.click()
        assert (
            page.locator(".large summary").is_visible() and page.locator(".large pre").is_hidden()
        )
        running.run(running.service.send("chat", "more", "the next words"))
        page.locator(".stream").get_by_text("the next words").wait_for()
        running.run(running.service.send("chat", "end"))
        page.locator(".culprit", has_text='raise ValueError("the last words")').wait_for()
        assert page.evaluate("window.isSamePage") and page.locator(".steps > [open]").count() == 1


@durable.workflow
async def tidy(at: datetime) -> None: ...


def test_a_schedule_is_paused_run_and_resumed(page: Page, journal: str) -> None:
    with running_service(journal, {}, workflows=[tidy]) as running:
        schedule = running.run(running.service.schedule(tidy, id="nightly", cron="0 0 1 1 *"))
        log_in(page, running, "Workflows")
        press(page, "Pause")
        page.locator(".pill", has_text="paused").wait_for()
        assert running.run(schedule.describe()).is_paused
        press(page, "Resume")
        page.locator(".pill", has_text="active").wait_for()
        press(page, "Run now")
        page.locator("main p .pill", has_text="completed").wait_for()
        page.get_by_role("link", name="Operators").click()
        page.get_by_text("paused the schedule nightly").wait_for()


def test_an_incident_is_handled_in_the_console(page: Page, journal: str) -> None:
    incident, errors = Incident(journal, None), []
    page.on("pageerror", errors.append)

    def preview(words: str) -> None:
        page.locator("summary", has_text=words).click()
        page.get_by_role("button", name=words).click()

    with running_service(journal, {}, workflows=[incident.ingest]) as running:
        running.run(incident.start(running.service, incident.ingest, "failed", "a", "b", "c"))
        incident.is_fixed = True
        log_in(page, running, "Workflows")
        press(page, "Pause")
        page.get_by_text("paused by Ada: ticket 7").wait_for()
        page.get_by_role("link", name="Workflows").click()
        page.get_by_role("link", name="a", exact=True).click()
        preview("Plan a rerun")
        page.get_by_text("its result still holds").wait_for()
        press(page, "Start the rerun")
        page.locator("main p .pill", has_text="queued").wait_for()
        page.get_by_role("link", name="ingest").click()
        preview("Rerun all")
        page.get_by_text("3 runs matched: 2 would be rerun, 1 skipped").wait_for()
        press(page, "Rerun 2 runs")
        page.get_by_text("3 runs matched: 2 rerun, 1 skipped").wait_for()
        page.get_by_role("link", name="Workflows").click()
        press(page, "Resume")
        rerun = running.run(running.service.get_workflow("c").describe()).rerun_as
        running.run(reach(running.service, "completed", rerun))
        page.get_by_role("link", name="Workflows").click()
        page.get_by_role("link", name=rerun).click()
        assert "reused" in page.locator(".steps summary").first.inner_text()
        page.get_by_role("link", name="c", exact=True).click()
        page.locator("main p .pill", has_text="failed").wait_for()
        page.get_by_role("link", name="Operators").click()
        assert "Ada" in page.locator("tr", has_text="asked to rerun all").inner_text()
    assert not errors and incident.fetched == dict.fromkeys("abc", 1)
