"""The page of error codes has a section for every code in the source, and for no other."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import unanimity
from suite import ROOT
from unanimity import UnanimityError
from unanimity._config.keys import KEYS

_PAGE = ROOT / "docs/reference/errors.md"
_FAMILIES = (
    "config consensus events eventual journal lock memory operation request saga service step "
    "store transaction workflow draft revert"
)
_CODE = re.compile(rf'"((?:{_FAMILIES.replace(" ", "|")})(?:\.[a-z_]+)+)"')
# Strings in the source that look like codes: file names, column names and a suffix.
_OTHER = {"journal.db", "lock.replacing", "memory.id", "step.lua", "step.now"}


def _shipped() -> Iterator[Path]:
    for folder, suffix in (
        ("src", "rs"),
        ("crates", "rs"),
        ("python/bindings/src", "rs"),
        ("python", "py"),
    ):
        for path in (ROOT / folder).rglob(f"*.{suffix}"):
            inside = path.relative_to(ROOT).as_posix()
            if not re.search(r"(_test|/tests?|test_kit|simulated)\b|/tests/|simulated", inside):
                yield path


def _of_the_source() -> set[str]:
    found = {
        code for path in _shipped() for code in _CODE.findall(path.read_text(encoding="utf-8"))
    }
    return found - _OTHER - set(KEYS) | _of_the_classes()


def _of_the_classes() -> set[str]:
    classes = (getattr(unanimity, name) for name in unanimity.__all__)
    return {
        kind.default_code
        for kind in classes
        if isinstance(kind, type) and issubclass(kind, UnanimityError)
    }


def _of_the_page() -> list[str]:
    return re.findall(r"^### `([a-z_.]+)`$", _PAGE.read_text(encoding="utf-8"), re.MULTILINE)


def test_every_code_has_one_section_and_every_section_a_code() -> None:
    sections = _of_the_page()
    assert len(sections) == len(set(sections))
    assert set(sections) == _of_the_source()


def test_no_section_is_empty() -> None:
    text = _PAGE.read_text(encoding="utf-8")
    for section in text.split("\n### ")[1:]:
        body = section.split("\n## ")[0].partition("\n")[2].strip()
        assert len(body.split()) >= 3, section
