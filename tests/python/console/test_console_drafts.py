"""Reviewing drafts in the console, both a service's own and `unanimity console`."""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import parse_qsl, quote, urlencode

import pytest

from operating.console_client import Outline, console
from operating.console_service import TOKEN, RunningService, running_service
from operating.control_requests import get
from operating.hostile_views import TEXTS
from servers.browser import open_browser
from unanimity import MemoryStore, SqliteStore, durable
from unanimity._operate.console.pages import drafts
from unanimity.memory import Memory
from waiting import eventually

READ_TOKEN = "another token, which can only read"


async def put(tx, values: dict) -> None:
    for key, value in values.items():
        tx.on("stock").put(key, value)


@durable.workflow
async def restock() -> str:
    draft = durable.Draft("Restock")
    await draft.add(put, {"lamp": 5})
    if decision := await draft.ask("buyers"):
        await draft.apply()
    return decision.by


@pytest.fixture
def running(tmp_path: Path) -> Iterator[RunningService]:
    stores = {"stock": MemoryStore(), "rows": SqliteStore(tmp_path / "rows.db")}
    with running_service(tmp_path / "j.db", stores, None, [restock], read_token=READ_TOKEN) as it:
        yield it


@pytest.fixture
def ask(running: RunningService, tmp_path: Path):
    with console(tmp_path / "j.db") as ask:
        yield ask


def propose(running: RunningService, *args, title: str = "Restock", function=put) -> str:
    draft = running.service.draft(title)
    running.run(draft.add(function, *args))
    return running.run(draft.propose(title)).id


def propose_fact(running: RunningService, text: str) -> tuple[Memory, str]:
    memory = Memory(running.service.stores["rows"], service=running.service)

    async def remember(tx) -> None:
        await memory.remember("tea", text, subject="ann", tx=tx)

    draft = running.service.draft("A secret title")
    running.run(draft.add(remember))
    return memory, running.run(draft.propose("editors")).id


def form_of(ask, id: str, by: str = "Ada") -> dict[str, str]:
    hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', ask("/draft", id=id).body)
    return {**dict(hidden), "by": by, "reason": "100%25 right"}


def submit(ask, action: str, form: dict[str, str]) -> str:
    """Submit a form, and return the text of the page that the user then sees."""
    page = ask(f"/act/{action}-draft", form)
    if page.status == 303:
        path, _, query = dict(page.headers)["Location"].partition("?")
        page = ask(path, **dict(parse_qsl(query)))
    return Outline(page).text


def lamps(running: RunningService):
    return running.run(running.service.stores["stock"].get("lamp"))


def test_a_draft_is_approved_audited_and_reverted(running, ask) -> None:
    id = propose(running, {"lamp": 5})
    assert "approved and applied" in submit(ask, "approve", form_of(ask, id))
    decided = running.run(running.service.get_draft(id))
    assert (decided.decided_by, decided.reason, lamps(running)) == ("Ada", "100%25 right", 5)
    assert "Revert: Restock" in submit(ask, "revert", form_of(ask, id, "Bob"))
    [inverse] = running.run(running.service.drafts())
    assert lamps(running) == 5
    submit(ask, "approve", form_of(ask, inverse.id))
    assert lamps(running) is None
    assert "conflicts with later changes to 'lamp'" in submit(ask, "revert", form_of(ask, id))
    audit = Outline(ask("/operators")).text
    assert f"Adaapproved the draft {id}" in audit and "Bobproposed reverting" in audit


def test_a_late_decision_and_an_outdated_draft_are_reported(running, ask) -> None:
    first, second, third = (form_of(ask, propose(running, {"lamp": n})) for n in (1, 2, 3))
    assert "A reason is required" in submit(ask, "reject", first | {"reason": " "})
    assert "The draft was rejected" in submit(ask, "reject", first)
    late = submit(ask, "approve", first | {"by": "Bob"})
    assert "Your decision was not recorded" in late and "decided by Ada" in late
    submit(ask, "approve", second)
    outdated = submit(ask, "approve", third)
    assert "is outdated" in outdated and "stocklamp" in outdated and "was approved" not in outdated
    assert lamps(running) == 2


def test_an_approval_covers_only_the_content_that_was_shown(running, ask, tmp_path) -> None:
    def replace(old: str, new: str) -> None:
        with closing(sqlite3.connect(tmp_path / "rows.db", timeout=30)) as database, database:
            update = "UPDATE unanimity_draft_parts SET content = replace(content, ?, ?)"
            database.execute(update, (old, new))

    id = propose(running, {"lamp": "broken"})
    replace("broken", "intact")
    form = form_of(ask, id)
    replace("intact", "broken")
    assert "differs from the one that was reviewed" in submit(ask, "approve", form)
    assert "The form is incomplete" in submit(ask, "approve", form | {"digest": ""})
    assert lamps(running) is None


def test_a_decision_reaches_the_service_that_can_carry_it_out(running, ask, tmp_path) -> None:
    run = running.run(running.service.start_workflow(restock))
    eventually(lambda: running.run(running.service.drafts()))
    propose(running, {"desk": 1})
    propose_fact(running, "Ann drinks tea")
    with running_service(tmp_path / "j.db", {"rows": SqliteStore(tmp_path / "rows.db")}) as other:
        for proposal in running.run(running.service.drafts()):
            form = urlencode(form_of(ask, proposal.id)).encode()
            url = f"{other.url}/act/approve-draft"
            _, body = get(url, form, Authorization=f"Bearer {TOKEN}")
            assert "The draft was approved" in body
    assert (running.run(run.result()), lamps(running)) == ("Ada", 5)


def test_deciding_needs_the_right_token_and_origin(running, ask) -> None:
    id = propose(running, {"lamp": 5})
    form, reader = form_of(ask, id), {"Authorization": f"Bearer {READ_TOKEN}"}
    _, body = get(f"{running.url}/draft?id={id}", **reader)
    assert "lamp" in body and "/act/" not in body
    for action in ("approve", "reject", "revert"):
        url, data = f"{running.url}/act/{action}-draft", urlencode(form).encode()
        foreign = {"Authorization": f"Bearer {TOKEN}", "Sec_Fetch_Site": "cross-site"}
        assert [get(url, data, **it)[0] for it in ({}, reader, foreign)] == [401, 403, 403]
    for method in ("decide_draft", "revert_draft"):
        assert get(f"{running.url}/api/{method}", json.dumps(form).encode(), **reader)[0] == 403
    assert running.run(running.service.get_draft(id)).state == "pending"


def test_a_refresh_never_shows_erased_content(running, ask) -> None:
    memory, id = propose_fact(running, "a secret habit")
    form = form_of(ask, id)
    etag = dict(ask("/draft", id=id).headers)["ETag"]

    def refresh(path: str, **headers: str) -> tuple[int, str]:
        return get(running.url + path, Authorization=f"Bearer {TOKEN}", X_Renew="1", **headers)

    paths = ["/drafts", f"/draft?id={id}"]
    assert refresh(paths[1], If_None_Match=etag)[0] == 304
    submit(ask, "reject", form | {"reason": "it is secret"})
    assert all("secret" in refresh(path)[1] for path in paths)
    running.run(memory.erase("ann"))
    assert not any("secret" in refresh(path)[1] for path in [*paths, "/operators"])
    assert "was erased" in refresh(paths[1], If_None_Match=etag)[1]
    late = submit(ask, "approve", form)
    assert "was erased" in late and "Your decision was not recorded" in late


def test_pages_reach_every_draft_and_every_change(running, ask, monkeypatch) -> None:
    monkeypatch.setattr(drafts, "_ROWS", 2)
    monkeypatch.setattr(drafts, "_CHANGES", 2)
    ids = [propose(running, {f"key{n}": n for n in range(5)}) for _ in range(5)]
    for id in (ids[1], ids[4]):
        submit(ask, "reject", form_of(ask, id))

    def all_pages(path: str, **query: str) -> str:
        body = ask(path, **query).body
        more = re.search(r'from=(\d+)"[^>]*rel="next"', body)
        return body + (all_pages(path, **query | {"from": more[1]}) if more else "")

    assert re.findall(r'/draft\?id=([^"]+)', all_pages("/drafts")) == [
        ids[n] for n in (3, 2, 0, 4, 1)
    ]
    pages = all_pages("/draft", id=ids[0])
    assert re.findall(r"key(\d)", pages) == list("01234")
    assert pages.count("Applies 5 changes atomically. This page shows only") == 3
    for start in ("-1", "99", "x", "9" * 5000):
        assert "Changes 1 to 2 of 5" in ask("/draft", id=ids[0], **{"from": start}).body


def test_hostile_text_stays_text(running, ask) -> None:
    text = "".join(it for name, it in TEXTS.items() if name not in ("controls", "long", "wide"))

    async def change(tx) -> None:
        tx.on("stock").put(text, {text: text})
        tx.on("rows").execute(f"SELECT ? -- {text}", [text])

    id = propose(running, title=text, function=change)
    pages = [ask("/draft", id=id), ask("/draft", id=text)]
    assert "1 unchecked" in pages[0].body and pages[1].status == 404
    submit(ask, "reject", form_of(ask, id, text) | {"reason": text})
    for page in map(Outline, [*pages, ask("/draft", id=id), ask("/drafts"), ask("/operators")]):
        assert not page.bad and "img" not in page.elements
        assert TEXTS["script"] in page.text and "\u202e" not in page.text


def test_the_pages_say_why_drafts_are_unavailable(tmp_path: Path) -> None:
    with running_service(tmp_path / "j.db", {}), console(tmp_path / "j.db") as ask:
        assert "no running service has a SqliteStore" in ask("/drafts").body
    with console(tmp_path / "j.db") as ask:
        form = {"id": "1", "digest": "2", "reason": "fine"}
        for page in (ask("/drafts"), ask("/draft", id="1"), ask("/act/approve-draft", form)):
            assert "no service with this journal is running" in page.body


@pytest.mark.long("browsers")
def test_a_person_reviews_in_a_browser_and_erased_text_disappears(running) -> None:
    text = "secret " + TEXTS["image"] + TEXTS["script"] + TEXTS["long"]
    memory, _ = propose_fact(running, text)
    with open_browser() as browser:
        page = browser.new_page(viewport={"width": 400, "height": 800}, color_scheme="dark")
        page.set_default_timeout(60_000)

        def press(words: str, confirmation: str) -> None:
            form = page.locator(f'details:has(> summary:has-text("{words}"))')
            form.locator("summary").click()
            form.get_by_label("Reason").fill("checked")
            form.get_by_label("Your name").fill("Zoë")
            form.get_by_role("button", name=words).click()
            page.get_by_text(confirmation).wait_for()

        page.goto(f"{running.url}/enter?token={quote(TOKEN)}")
        page.get_by_role("link", name="Drafts").click()
        page.get_by_role("link", name="A secret title").click()
        assert text in page.locator(".u-diff").inner_text()
        assert page.locator(".u-diff").evaluate("it => it.scrollWidth <= it.clientWidth")
        assert page.locator("html").get_attribute("data-ran") is None
        press("Approve", "approved and applied")
        press("Propose revert", "The revert was proposed")
        press("Reject", "decided by Zoë")
        assert running.run(memory.get("tea")).text == text
        page.locator("main").select_text()
        running.run(memory.erase("ann"))
        page.get_by_text("was erased").wait_for()
        assert "secret" not in page.content()
