"""views.md is accurate: its tables match the classes. `test_guides.py` runs its examples."""

from __future__ import annotations

import inspect
import re

import unanimity
from suite import ROOT
from unanimity import CoordinationService, History, durable
from unanimity._coordination.inspection import ServiceInspection
from unanimity._observe.history.records import _KINDS
from unanimity._views.svg import _PHASES

TEXT = (ROOT / "docs" / "how-to" / "views.md").read_text(encoding="utf-8")
FORMS = ("to_text", "to_json", "to_html", "to_svg", "to_pandas")


def test_its_table_names_every_view_and_the_forms_that_it_has() -> None:
    rows = [line.strip("|").split("|") for line in TEXT.splitlines() if line.startswith("| `")]
    told = {
        name: [form in FORMS[:3] or form in row[2] for form in FORMS]
        for row in rows
        for name in re.findall(r"\w+", row[0])
    }
    able = {
        name: [hasattr(getattr(module, name), form) for form in FORMS]
        for module in (unanimity, durable)
        for name in module.__all__
        if hasattr(getattr(module, name), "to_html")
    }
    assert told == able


def test_every_inspection_method_is_documented() -> None:
    looks = [name for name in vars(ServiceInspection) if not name.startswith("_")]
    # That method returns ids, not a view.
    looks = [*(name for name in looks if name != "list_active_coordinations"), "recover"]
    assert [name for name in looks if f"service.{name}(" not in TEXT] == []
    given = set(inspect.signature(CoordinationService.latency).parameters) - {"self"}
    (shown,) = re.findall(r"`service\.latency\((.*?)\)` counts", TEXT)
    assert {one.split("=")[0].strip() for one in shown.split(",")} == given


def test_every_kind_of_rows_and_every_colour_is_on_it() -> None:
    assert [kind for kind in _KINDS if f'"{kind}"' not in TEXT] == []
    assert inspect.signature(History.to_arrow).parameters["rows"].default == "coordinations"
    legend = re.findall(r"^\| ([a-z, ]+) \| .* \| .* \|$", TEXT, re.M)
    colours = {word.strip() for line in legend for word in line.split(",")}
    assert set(_PHASES.values()) <= colours
