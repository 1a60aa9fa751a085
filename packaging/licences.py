"""Collects the licences of all crates that are part of the native module.

`make licences` writes them to `THIRD-PARTY.txt`, which is included in every wheel, however it is
built. It covers all systems.
"""

from __future__ import annotations

import json
import subprocess
from collections import defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
MODULE = "unanimity-python"
BEGINNINGS = ("LICEN", "COPYING", "NOTICE", "UNLICENSE", "COPYRIGHT")
RULE = "=" * 80
# Code that is bundled in crates and has no package metadata.
OTHERS = """\
SQLite (in libsqlite3-sys) is in the public domain.
Rust's standard library is licensed under MIT OR Apache-2.0.
"""


FILE = ROOT / "THIRD-PARTY.txt"
ALL_SYSTEMS = "all"


def of_crates(triple: str) -> str:
    """Return a document that lists each licence once, below the crates that it applies to."""
    holders: dict[str, list[str]] = defaultdict(list)
    without = []
    for crate in linked_crates(triple):
        name = f"{crate['name']} {crate['version']} ({crate['license']})"
        texts = _chosen(crate["license"] or "", _texts(Path(crate["manifest_path"]).parent))
        for text in texts:
            holders[text].append(name)
        if not texts:
            people = ", ".join(crate["authors"]) or "its authors"
            without.append(f"{name}, copyright {people}")
    parts = [f"The native module of unanimity contains these works.\n\n{OTHERS}"]
    parts += ["\n".join([*names, "", text, ""]) for text, names in holders.items()]
    if without:
        title = "These name their licence, whose text is above, without a copy of it:"
        parts.append("\n".join([title, "", *without, ""]))
    return f"\n{RULE}\n".join(parts)


def _chosen(expression: str, texts: list[str]) -> list[str]:
    """Choose the shorter licence of a crate that also offers the Apache licence."""
    others = [text for text in texts if "apache license" not in text[:200].lower()]
    return others if others and " OR " in expression.replace("/", " OR ") else texts


def _texts(folder: Path) -> list[str]:
    files = [file for file in folder.rglob("*") if file.name.upper().startswith(BEGINNINGS)]
    # Some files with such a name are source code.
    texts = [
        file for file in files if file.suffix.lower() in {"", ".txt", ".md"} and file.is_file()
    ]
    found = [file.read_text(encoding="utf-8", errors="replace").strip() for file in sorted(texts)]
    return list(dict.fromkeys(text for text in found if text))


def linked_crates(triple: str) -> list[dict[str, Any]]:
    """Return the crates linked for the target, excluding build and test dependencies."""
    select = ["--package", MODULE, "--edges", "normal", "--target", triple]
    tree = _cargo("tree", *select, "--prefix", "none", "--format", "{p}")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines() if line}
    packages = json.loads(_cargo("metadata", "--format-version", "1"))["packages"]
    found = [one for one in packages if (one["name"], f"v{one['version']}") in linked]
    return sorted(
        # The project's own crates come from no registry.
        (one for one in found if one["source"]),
        key=lambda one: (one["name"], one["version"]),
    )


def _cargo(*arguments: str) -> str:
    command = ["cargo", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout


if __name__ == "__main__":
    FILE.write_text(of_crates(ALL_SYSTEMS), encoding="utf-8")
