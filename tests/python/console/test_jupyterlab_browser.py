"""User text stays text in a real JupyterLab, which typesets anything between dollar signs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import nbformat
import pytest

from servers.browser import open_browser
from waiting import eventually

pytestmark = pytest.mark.long("browsers")

TEXT = r"from $5 to $6, \(x\) and $$y$$"
CELL = f"""
from IPython.display import HTML, display
from operating.hostile_views import shown_of
from unanimity import CoordinationService, SqliteStore, durable

text = {TEXT!r}

@durable.step(max_retries=0)
async def price(label: str) -> None:
    durable.publish(label, label)
    raise ValueError(label)

@durable.workflow
async def pay(label: str) -> None:
    await price(label)

stores = {{"rows": SqliteStore("rows.db")}}
async with CoordinationService(stores, journal="journal.db", workflows=[pay]) as service:
    run = await service.start_workflow(pay.options(labels={{"range": text}}), text, id=text)
    await service.wait_for(run.id)
    await service.schedule(durable.remote("tidy"), id=text, every_seconds=86_400)
    draft = service.draft(text)
    await draft.add(lambda tx: tx.on("rows").execute("SELECT $1, $2", [1, 2]))
    display(await run.describe(), await service.history(), await service.schedules())
    display(await draft.propose("editors"), await service.drafts(), *shown_of(text).values())
display(HTML('<p class="control">from $5 to $6</p>'))
"""


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[str]:
    """The address of a notebook in a running JupyterLab."""
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(CELL)])
    notebook.metadata["kernelspec"] = {"name": "python3", "display_name": "Python 3"}
    nbformat.write(notebook, tmp_path / "prices.ipynb")
    own = {f"JUPYTER_{it}_DIR": str(tmp_path / it) for it in ("CONFIG", "DATA", "RUNTIME")}
    own["PYTHONPATH"] = str(Path(__file__).parents[1] / "support")
    command = [
        *(sys.executable, "-m", "jupyterlab", "--no-browser", "--allow-root"),
        *(
            "--ip=127.0.0.1",
            "--port=0",
            "--LabApp.news_url=",
            "--LabApp.extension_manager=readonly",
        ),
        "--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate",
    ]
    with subprocess.Popen(command, cwd=tmp_path, env={**os.environ, **own}) as server:
        try:
            started = tmp_path / "RUNTIME" / f"jpserver-{server.pid}.json"
            eventually(lambda: started.exists() and started.read_text().endswith("}"))
            found = json.loads(started.read_text())
            yield f"{found['url']}lab/tree/prices.ipynb?token={found['token']}"
        finally:
            server.terminate()


def test_no_view_is_typeset_as_a_formula(lab: str) -> None:
    with open_browser() as browser:
        page = browser.new_page(viewport={"width": 1200, "height": 12_000})
        page.set_default_timeout(120_000)
        page.goto(lab)
        page.get_by_text("| Idle").wait_for()
        page.locator(".jp-Cell .cm-line").first.click()
        page.keyboard.press("Control+Enter")
        # The last output shows that formulas are being typeset.
        page.locator(".control mjx-container").or_(
            page.locator(".jp-RenderedText[data-mime-type$=stderr]", has_text="Cell In")
        ).first.wait_for()
        assert page.locator(".control mjx-container").count() == 1, page.locator(
            ".jp-OutputArea"
        ).inner_text()
        assert page.locator("mjx-container").count() == 1
        cards = page.locator(".unanimity").all_inner_texts()
        assert len(cards) >= 15 and all(TEXT in card for card in cards[:5])
        assert f"ValueError: {TEXT}" in page.locator(".unanimity pre").first.inner_text()
