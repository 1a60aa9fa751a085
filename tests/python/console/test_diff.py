"""The diff of a draft or a memory change, as text and as HTML."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from datetime import datetime, timezone
from decimal import Decimal
from itertools import permutations
from pathlib import Path
from random import Random

import numpy
import pytest

import suite
from operating.console_client import Outline
from operating.hostile_views import TEXTS
from unanimity import SqliteStore
from unanimity._governance.drafts.changes import KeyChange, entries_of
from unanimity._runtime.http_server import Response
from unanimity._views.diff import WordDiffer, diff_html, diff_text
from unanimity.memory import Memory, MemoryChange


def text_of(*changes: KeyChange) -> str:
    return diff_text(entries_of(changes))


def test_a_diff_shows_fields_words_statements_and_options() -> None:
    old = {"text": "Ann drinks tea", "subject": "ann", "metadata": {"n": 1, "gone": None}}
    new = {"text": "Ann drinks green tea", "subject": "ann", "metadata": {"n": "1"}}
    statement = {"type": "execute", "statement": "DELETE FROM t\nWHERE a = ?", "parameters": [7]}
    assert text_of(
        KeyChange("rows", "1", old, new),
        KeyChange("cache", "a b", None, 0, operation={"ttl_seconds": 5}),
        KeyChange("files", "x", b"a b", b"a  b"),
        KeyChange("files", "y", {}, None),
        KeyChange("sql", None, is_checked=False, operation=statement),
    ).splitlines() == [
        "changed  rows: 1",
        '  - text           "Ann drinks tea"',
        '  + text           "Ann drinks{+ green+} tea"',
        '    subject        "ann"',
        "  - metadata.n     1",
        '  + metadata.n     {+"+}1{+"+}',
        "  - metadata.gone  None",
        "",
        'added  cache: "a b"',
        "  +                0",
        "  + (ttl_seconds)  5",
        "",
        "changed  files: x",
        '  -   b"a b"',
        '  +   b"a {+␣+}b"',
        "",
        "deleted  files: y",
        "  -   {}",
        "",
        "operation execute  sql  (unchecked: applies even if the data has changed)",
        '  + statement   "DELETE FROM t\\n',
        '  +             WHERE a = ?"',
        "  + parameters  [7]",
    ]


@dataclass
class Account:
    limit: int = field(repr=False)


def test_values_that_look_alike_are_shown_as_changed() -> None:
    vector = [0.5] * 2000
    other = [*vector[:1000], 0.5000001, *vector[1001:]]
    values = [
        *(1, "1", 1.0, True, b"1", Decimal(1), [1], (1,), {1}, {1: 1}, {True: 1}, {"1": 1}),
        *(None, "None", "", " ", "\t", "\n", "\\n", "\r\n", "\xa0", "\u200b", "\ufe0f", 0.0, -0.0),
        *({}, [], {"a": {}}, {"a": None}, {"a": {"b": 1}}, {"a.b": 1}, Account(1), Account(2)),
        *(vector, other, numpy.array(vector), numpy.array(other), bytes(999), bytes(998) + b"1"),
    ]
    for old, new in permutations(values, 2):
        text = text_of(KeyChange("s", "k", {"v": old}, {"v": new}))
        assert text.startswith("changed") and len(text) < 300, text
        assert text.replace("…", "").replace("␣", "").isascii()


def check_passages(old: str, new: str) -> None:
    sides = WordDiffer().compare(old, new)
    assert ["".join(text for _, text in side) for side in sides] == [old, new]
    assert len({"".join(text for kind, text in side if kind == "same") for side in sides}) == 1


def test_all_unmarked_text_is_the_same_on_both_sides() -> None:
    random, words = Random(suite.seed()), ["a", "tea", " ", "  ", "\\n", "\\", ",", "漢", "\n"]
    for _ in suite.budgeted(range(suite.sized(gate=300, long=20_000))):
        check_passages(*("".join(random.choices(words, k=random.randrange(30))) for _ in "ab"))


def test_texts_on_which_difflib_would_take_hours_are_compared() -> None:
    words = [f"w{number % 500}" for number in range(30_000)]
    check_passages(" ".join(words), " x ".join(words))


def test_only_unchanged_text_is_left_out() -> None:
    old = " ".join(f"w{number}" for number in range(5000))
    new = old.replace(" w1000 ", " first ").replace(" w4000 ", " second ")
    text = text_of(KeyChange("s", "k", old, new))
    assert "{+first+}" in text and "[-w4000-]" in text and "unchanged characters" in text
    assert len(text) < 3000
    changes = [*(KeyChange("s", f"k{n}", 1, 2) for n in range(600)), KeyChange("s", "k", None, old)]
    view = MemoryChange("id", datetime.now(timezone.utc), changes)
    for shown in (view.to_text(), view.to_html()):
        assert old in shown and shown.count("changed") == 600


@pytest.mark.parametrize("name", TEXTS)
def test_hostile_text_stays_text(name: str) -> None:
    text = TEXTS[name]
    changes = [
        KeyChange(text, text, {text: text, "a": "b"}, {text: "c", "a": [text]}),
        KeyChange(text, None, operation={"type": text, text: text}),
    ]
    page = Outline(Response(200, diff_html(entries_of(changes))))
    assert not page.bad and page.elements <= {"div", "span", "b", "bdi", "i", "ins", "del"}
    assert (page.text + text_of(*changes)).replace("\n", "").isprintable()


async def test_lists_of_drafts_and_changes_display_their_diffs(tmp_path: Path) -> None:
    async with Memory(SqliteStore(tmp_path / "f.db"), journal="memory:", history=True) as memory:
        assert await memory.service.drafts() == []
        await memory.remember("1", "Ann drinks tea")

        async def revise(tx) -> None:
            await memory.revise("1", "Ann drinks milk", tx=tx)

        draft = memory.service.draft("Correct a fact")
        await draft.add(revise)
        proposal = await draft.propose("editors")
        drafts = await memory.service.drafts()
        assert "Correct a fact" in str(proposal)
        assert '<span class="open">pending</span>' in drafts._repr_html_()
        await proposal.approve(by="bob")
        for found in (drafts, await memory.changes()):
            assert "<ins>milk</ins>" in found._repr_html_() and "[-tea-]" in found.to_text()
            assert json.loads(found.to_json())[0]["changes"][0]["key"] == "1"
