"""Runs the programs of the README with the installed package, and checks what they print."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

README = Path(__file__).resolve().parents[1] / "README.md"


def main() -> None:
    """Exit with an error unless every program prints what the README shows."""
    text = README.read_text(encoding="utf-8")
    programs = re.findall(r"```python\n(.*?)```\n\n```text\n(.*?)```", text, re.S)
    if not programs:
        raise SystemExit("the README has no program")
    for program, shown in programs:
        with tempfile.TemporaryDirectory() as folder:
            command = [sys.executable, "-c", program]
            printed = subprocess.check_output(command, cwd=folder, text=True, timeout=300)
        if printed != shown:
            raise SystemExit(f"a program printed {printed!r} instead of {shown!r}")
    print(f"the {len(programs)} programs of the README print what it shows")


if __name__ == "__main__":
    main()
