"""Each page is in one index, and the links between pages resolve."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from suite import ROOT

DOCS = ROOT / "docs"


def pages_in(index: str, folder: Path) -> list[Path]:
    return [(folder / link).resolve() for link in re.findall(r"\]\(([^)]+\.md)\)", index)]


def test_every_page_is_in_the_index_once() -> None:
    parts = (DOCS / "README.md").read_text(encoding="utf-8").split("### Start a new service")
    # The porting path is a selection from the other sections.
    porting, links = (pages_in(part, DOCS) for part in parts)
    assert len(porting) == 10
    links += set(porting) - set(links)
    # The folder of decisions is linked as a whole.
    pages = [*DOCS.glob("*/*.md"), *DOCS.glob("*/*/README.md")]
    assert sorted(it for it in links if it.is_relative_to(DOCS)) == sorted(pages)


@pytest.mark.parametrize("name", ["workflows", "memory", "integrations"])
def test_every_page_of_an_extension_is_in_its_index_once(name: str) -> None:
    index = DOCS / "extensions" / name / "README.md"
    links = pages_in(index.read_text(encoding="utf-8"), index.parent)
    own = [index, *(it for it in links if it.parent == index.parent)]
    assert sorted(own) == sorted(index.parent.glob("*.md"))


def test_programs_are_shown_the_program_of_the_readme() -> None:
    text = (ROOT / "llms.txt").read_text(encoding="utf-8")
    assert [link for link in re.findall(r"\]\(([^)]+)\)", text) if not (ROOT / link).exists()] == []
    program = re.compile(r"```python\n.*?```\n\n```text\n.*?```", re.S)
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    assert program.findall(text) == program.findall(readme)[:1]


def anchors_of(text: str) -> set[str]:
    """The anchors of a page's headings, as GitHub and the site make them."""
    text = re.sub(r"```.*?```", "", text, flags=re.S)
    titles = re.findall(r"^#+ (.+)$", text, re.M)
    plain = [re.sub(r"\[([^]]+)\]\([^)]*\)", r"\1", title).lower() for title in titles]
    return {re.sub(r"[^\w -]", "", title).replace(" ", "-") for title in plain}


def test_every_link_to_a_heading_finds_it() -> None:
    lost = []
    for page in [ROOT / "README.md", *DOCS.rglob("*.md")]:
        text = page.read_text(encoding="utf-8")
        for path, anchor in re.findall(r"\]\(([\w./-]*)#([^)]+)\)", text):
            target = page.parent / path if path else page
            if anchor not in anchors_of(target.read_text(encoding="utf-8")):
                lost.append(f"{page.relative_to(ROOT)}: {path}#{anchor}")
    assert lost == []
