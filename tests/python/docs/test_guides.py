"""The step-by-step examples of the guides print what they show."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from operating.page_programs import run_program
from servers.client_stores import pgvector_cluster
from suite import ROOT

DOCS = ROOT / "docs"
STEP_BY_STEP = [
    "extensions/memory/review-and-revert",
    "extensions/workflows/child-workflows",
    "extensions/workflows/debounce",
    "extensions/workflows/debug-a-failed-run",
    "extensions/workflows/pause-and-rerun",
    "extensions/workflows/queues",
    "extensions/workflows/schedules",
    "extensions/workflows/streams",
    "extensions/workflows/workers",
    "how-to/choreography",
    "how-to/events#Write handlers",
    "how-to/last-resource",
    "how-to/locks",
    "how-to/outbox",
    "how-to/projections",
    "how-to/sagas",
    "how-to/views",
    "how-to/without-asyncio",
    pytest.param("extensions/integrations/agent-frameworks", marks=pytest.mark.long),
    pytest.param("how-to/fastapi", marks=pytest.mark.long),
]
# The failures that a page provokes, which are logged.
FAILURES = {
    "extensions/workflows/debug-a-failed-run": "KeyError: 'address'",
    "extensions/workflows/pause-and-rerun": "ValueError: no address",
    "how-to/events#Write handlers": "Permanent: no template (at page.py:13 in mail)",
}
# Allows `await` outside a function, as `python -m asyncio` does.
RUNNER = """
import ast, asyncio, pathlib
source = pathlib.Path("page.py").read_text("utf-8")
if coroutine := eval(compile(source, "page.py", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)):
    asyncio.run(coroutine)
"""


@pytest.mark.parametrize("page", STEP_BY_STEP)
def test_the_examples_run_in_order_and_print_what_is_shown(page: str, tmp_path: Path) -> None:
    check_examples(page, tmp_path)


@pytest.mark.long("clients")
def test_the_examples_of_vector_stores(tmp_path: Path) -> None:
    with pgvector_cluster() as cluster:
        url = cluster.database_with("CREATE EXTENSION vector")
        check_examples("how-to/vector-stores", tmp_path, DATABASE_URL=url)


def check_examples(page: str, tmp_path: Path, **environment: str) -> None:
    """Output is shown in a comment after `print`, or in a text block."""
    name, _, section = page.partition("#")
    text = (DOCS / f"{name}.md").read_text("utf-8")
    text = text[text.index(f"# {section}") :]
    source = "\n".join(re.findall(r"```python\n(.*?)```", text, re.S))
    (tmp_path / "page.py").write_text(source, "utf-8")
    shown = re.findall(r"print\(.*\)  # (.*\n)|```text\n([^`]*)```", text)
    done = run_program(RUNNER, tmp_path, **environment)
    assert done.returncode == 0, done.stderr
    assert done.stderr.partition("\n")[0].endswith(FAILURES.get(page, ""))
    assert page in FAILURES or not done.stderr
    assert shown and done.stdout == "".join(map("".join, shown))
