"""Output is escaped for logs, shells, spreadsheets and terminals.

An id may contain any character except NUL, and a store may return any message. Each kind of output
has one escaping function, and the last tests find code that bypasses it.
"""

from __future__ import annotations

import csv
import io
import json
import logging
import re
import shutil
import subprocess
from pathlib import Path

import pytest

import unanimity
from unanimity._base.formatting import command
from unanimity._base.log import logger
from unanimity._observe.history.export import _no_formula
from unanimity.cli.parser import build_parser

SOURCE = Path(unanimity.__file__).parent

HOSTILE = (
    "order 1",
    "it's",
    "a;rm -rf ~",
    "$(id)`id`$HOME",
    "-rf",
    "--reason",
    "a\nrm b",
    "\x1b[2Jgone\x07",
    "\N{RIGHT-TO-LEFT OVERRIDE}abc",
    "\\x41'\\''",
    "*?[a]~{b,c}",
    "é\N{SNOWMAN}",
    "=1+1",
    "!history",
)


# --- a shell -----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", HOSTILE)
def test_a_pasted_command_has_the_very_id(name: str) -> None:
    line = command("redrive", name, coordination=name)
    assert line.isprintable()
    bash = shutil.which("bash")
    assert bash is not None
    words = line.removeprefix("unanimity ")
    script = f"printf '%s\\0' {words}"
    said = subprocess.run([bash, "-c", script], capture_output=True, check=True).stdout.decode()
    arguments = build_parser().parse_args(said.split("\0")[:-1])
    assert (arguments.operation, arguments.coordination) == (name, name)


def test_an_ordinary_id_is_not_quoted() -> None:
    assert command("resolve", "order-4711", "commit", reason="why") == (
        "unanimity resolve order-4711 commit --reason why"
    )


# --- the log -----------------------------------------------------------------------------------


def test_a_record_is_one_line_and_programs_get_the_very_id() -> None:
    heard = io.StringIO()
    handler = logging.StreamHandler(heard)
    handler.setFormatter(logging.Formatter("%(coordination_id)s|%(message)s"))
    records: list[logging.LogRecord] = []
    handler.addFilter(lambda record: not records.append(record))  # type: ignore[func-returns-value]
    log = logger("unanimity.test_safe_texts")
    log.addHandler(handler)
    try:
        name = "a\nERROR root: b\x1b[2J"
        log.error("it is %s", name, extra={"coordination_id": name})
    finally:
        log.removeHandler(handler)
    (line,) = heard.getvalue().splitlines()
    assert line.isprintable() and line.startswith("a ERROR root: b")
    (record,) = records
    assert vars(record)["coordination_id"] == name
    assert json.loads(json.dumps(vars(record)["coordination_id"])) == name


# --- a spreadsheet -----------------------------------------------------------------------------


@pytest.mark.parametrize("text", ["=1+1", "+1", "-1", "@SUM(A1)", " =1", "\t=1", "\r=1"])
def test_no_cell_is_a_formula(text: str) -> None:
    out = io.StringIO()
    csv.writer(out).writerow([_no_formula(text)])
    ((cell,),) = csv.reader(io.StringIO(out.getvalue(), newline=""))
    assert cell == f"'{text}"


def test_other_cells_are_as_they_are() -> None:
    assert [_no_formula(text) for text in ("order-1", "a=b", "")] == ["order-1", "a=b", ""]


# --- no code bypasses the safe helpers -----------------------------------------------------------


def found_in(pattern: str, places: str, *allowed: str) -> list[str]:
    """Lines of the package's source that match, outside of the allowed files."""
    return [
        f"{path.relative_to(SOURCE)}:{number}: {line.strip()}"
        for path in sorted(SOURCE.glob(places))
        if path.relative_to(SOURCE).as_posix() not in allowed
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if re.search(pattern, line)
    ]


def test_every_logger_is_made_by_the_one_function() -> None:
    assert (
        found_in(
            r"logging\.getLogger\(",
            "**/*.py",
            "_base/log.py",
            "_backends/events/rabbitmq/server.py",
        )
        == []
    )


def test_every_command_with_an_id_is_made_by_the_one_function() -> None:
    assert found_in(r"unanimity [a-z-]+ \{", "**/*.py", "cli/shell.py") == []


def test_the_command_line_prints_by_the_one_function() -> None:
    # These modules print JSON, scripts or drawings, and sanitize their own text.
    own = ("output", "demo", "demo_child", "export", "completion", "progress", "events", "locks")
    allowed = [f"cli/{name}.py" for name in (*own, "config", "node", "top", "__init__")]
    assert found_in(r"\bprint\(", "cli/*.py", *allowed) == []
