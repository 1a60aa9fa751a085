"""examples/reviewed_memory.py and its notebook, with the real model and a real browser.

`UPDATE_DOCS=1` rewrites docs/extensions/memory/draft.png and the notebook's outputs.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from servers.browser import open_browser
from suite import ROOT

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.long("clients")

EXAMPLES = ROOT / "examples"
COMMAND = (sys.executable, EXAMPLES / "reviewed_memory.py")
ENDING = """\
after SIGKILL: 9 rows, 11 embeddings
approved by Ada
after the restart: 9 rows, all stores agree: True
after the revert: 11 rows, all stores agree: True
"""


@contextmanager
def reviewing(*arguments: Path) -> Iterator[tuple[subprocess.Popen[str], Page]]:
    """Start the example, and open its draft in a browser."""
    with subprocess.Popen(
        [*COMMAND, *arguments], stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as example:
        try:
            url = next(it for it in example.stdout if it.startswith("approve or")).split()[-1]
            with open_browser() as browser:
                page = browser.new_page(viewport={"width": 860, "height": 1000})
                page.set_default_timeout(120_000)
                page.goto(url)
                page.get_by_role("link", name="Merge duplicate facts").click()
                page.wait_for_url("**/draft?id=*")
                yield example, page
        finally:
            with suppress(ProcessLookupError):
                os.killpg(example.pid, signal.SIGKILL)


def press(page: Page, words: str) -> None:
    form = page.locator(f'details:has(> summary:has-text("{words}"))')
    form.locator("summary").click()
    form.get_by_label("Reason").fill("I have read both")
    form.get_by_label("Your name").fill("Ada")
    form.get_by_role("button", name=words).click()


def test_an_approved_merge_survives_the_kill_and_is_reverted() -> None:
    with reviewing() as (example, page):
        merged = page.locator(".u-diff", has=page.locator("ins", has_text="green"))
        assert '["meeting.md", "people.md"]' in merged.inner_text()
        if os.environ.get("UPDATE_DOCS"):
            top = page.locator("main").bounding_box()["y"]
            bottom = page.locator("[data-id=facts]").bounding_box()["y"]
            clip = {"x": 0, "y": top, "width": 860, "height": bottom - top - 1}
            page.screenshot(
                path=ROOT / "docs/extensions/memory/draft.png", clip=clip, full_page=True
            )
        press(page, "Approve")
        assert (example.stdout.read(), example.wait()) == (ENDING, 0)


def test_files_in_other_encodings_are_ingested_and_a_merge_can_be_rejected(tmp_path: Path) -> None:
    texts = {
        "utf-8-sig": "Zoë speaks French\nand Portuguese.",
        "utf-8": "Das Büro zieht um.",
        "utf-16": "The rent is 900 € a month.",
        "cp1252": "René likes crème brûlée at the café.",
        "cp1251": "Каждое утро Анна пьёт зелёный чай, потом читает газету и идёт на работу.",
    }
    (tmp_path / "sub folder").mkdir()
    for encoding, text in texts.items():
        (tmp_path / "sub folder" / f"{encoding}.TXT").write_text(text, encoding, newline="\r\n")
    (tmp_path / "all.md").write_text("\n\n".join([*texts.values(), "long " * 5000]), "utf-8")
    (tmp_path / "empty.md").touch()
    (tmp_path / "binary.txt").write_bytes(bytes(range(256)))
    with reviewing(tmp_path) as (example, page):
        deleted = "".join(page.locator(".u-diff", has_text="deleted").all_inner_texts())
        assert [it for it in texts.values() if f'"{it}"' not in deleted.replace("\\n", "")] == []
        press(page, "Reject")
        assert (example.stdout.read(), example.wait()) == ("rejected by Ada\n", 0)


def test_a_folder_without_duplicates_needs_no_review(tmp_path: Path) -> None:
    output = subprocess.check_output([*COMMAND, tmp_path], text=True)
    assert output.endswith("there are no duplicates\n")


def test_the_notebook_shows_the_merge_and_its_revert() -> None:
    import nbformat
    from nbclient import NotebookClient

    path = EXAMPLES / "reviewed_memory.ipynb"
    notebook = nbformat.read(path, as_version=4)
    resources = {"metadata": {"path": EXAMPLES}}
    NotebookClient(notebook, timeout=600, record_timing=False, resources=resources).execute()
    cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    for cell in cells:
        # Download progress and warnings are specific to the machine.
        cell.outputs = [it for it in cell.outputs if it.get("name") != "stderr"]
    outputs = [it for cell in cells for it in cell.outputs]
    assert "".join(it.get("text", "") for it in outputs).endswith(ENDING)
    shown = "".join(it.get("data", {}).get("text/html", "") for it in outputs)
    assert "<ins> green</ins>" in shown and "<del> green</del>" in shown
    if os.environ.get("UPDATE_DOCS"):
        notebook.metadata.language_info = {"name": "python"}
        nbformat.write(notebook, path)
