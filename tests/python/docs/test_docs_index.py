"""The documentation index links to every page exactly once."""

from __future__ import annotations

import re

from suite import ROOT

DOCS = ROOT / "docs"


def test_every_page_is_in_the_index_once() -> None:
    parts = (DOCS / "README.md").read_text(encoding="utf-8").split("## Start a new service")
    # The porting path is a selection from the other sections.
    porting, links = (re.findall(r"\]\(([^)]+\.md)\)", part) for part in parts)
    links += set(porting) - set(links)
    # The folder of decisions is linked as a whole.
    pages = [path.relative_to(DOCS).as_posix() for path in DOCS.glob("*/*.md")]
    assert sorted(links) == sorted([*pages, "reference/api/README.md"])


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
