"""configuration.md is accurate: its files load, and its programs print what it shows.

Its tables are generated from the keys. They are compared, or rewritten if UPDATE_DOCS=1.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import forked
from suite import ROOT
from unanimity import CoordinationConfig
from unanimity._config.keys import TABLE, Key
from unanimity._config.values import bounds_of

PAGE = ROOT / "docs" / "reference" / "configuration.md"
TEXT = PAGE.read_text()
FIRST, WRONG = re.findall(r"```yaml\n(.*?)```", TEXT, re.S)


def run(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    # Ignore settings from the environment.
    environment = {k: v for k, v in os.environ.items() if not k.startswith("UNANIMITY_")}
    return forked.run(
        [sys.executable, "-W", "error", *arguments],
        capture_output=True,
        text=True,
        cwd=folder,
        env=environment,
        timeout=120,
    )


def takes(key: Key) -> str:
    kind = key.kind
    values = (
        ", ".join(f"`{word}`" for word in kind.words)
        or {
            "boolean": "`true`, `false`",
            "integer": bounds_of(kind),
            "number": f"number, {bounds_of(kind)}",
            "string": "text",
            "array": "list of strings",
        }[kind.type]
    )
    return values + ", `null`" * kind.takes_null + "; or `_file`" * key.takes_file


def default_of(key: Key) -> str:
    if key.default is None:
        return ""
    return f"`{str(key.default).lower() if isinstance(key.default, bool) else key.default}`"


def tables() -> str:
    """Render a table for each top-level section, in the order of the keys."""
    head = "| key | takes | default | what it does |\n| --- | --- | --- | --- |\n"
    rows: dict[str, str] = {}
    for key in TABLE:
        section, _, name = key.path.partition(".")
        title = f"`{section}`" if name else "Without a section"
        row = f"| `{name or section}` | {takes(key)} | {default_of(key)} | {key.about} |\n"
        rows[title] = rows.get(title, head) + row
    return "\n".join(f"### {title}\n\n{table}" for title, table in rows.items())


def test_it_has_the_keys_as_they_are() -> None:
    before, begin, rest = TEXT.partition("<!-- keys -->\n")
    _, end, after = rest.partition("<!-- end of keys -->\n")
    assert begin and end
    printed = f"{before}{begin}\n{tables()}\n{end}{after}"
    if os.environ.get("UPDATE_DOCS"):
        PAGE.write_text(printed)
    assert PAGE.read_text() == printed, "the page differs from the keys; run `make docs`"


def test_its_programs_run_with_its_file_and_print_what_is_shown(tmp_path: Path) -> None:
    (tmp_path / "shop.yaml").write_text(FIRST)
    programs = re.findall(r"```python\n(.*?)```\n\n```text\n(.*?)```", TEXT, re.S)
    assert len(programs) == 2
    for program, shown in programs:
        done = run(tmp_path, "-c", program)
        assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)
    assert (tmp_path / "shop.db").exists()


def test_its_invalid_file_gives_the_errors_shown(tmp_path: Path) -> None:
    (tmp_path / "wrong.yaml").write_text(WRONG)
    done = run(tmp_path, "-m", "unanimity", "config", "check", "wrong.yaml")
    (shown,) = re.findall(r"    \$ unanimity config check wrong.yaml\n((?:    .*\n)+)", TEXT)
    assert done.returncode == 1
    assert done.stdout.splitlines() == [line[4:] for line in shown.splitlines()]


def test_its_variables_are_variables_of_keys() -> None:
    named = set(re.findall(r"UNANIMITY_[A-Z_]*[A-Z]", TEXT))
    variables = {key.variable for key in TABLE}
    assert named <= variables | {"UNANIMITY_SECRET_FILE"} and len(named) == 2


def test_every_method_is_on_it() -> None:
    public = {name for name in vars(CoordinationConfig) if not name.startswith("_")}
    assert [name for name in sorted(public - {"settings"}) if name not in TEXT] == []
