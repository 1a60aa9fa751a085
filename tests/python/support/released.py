"""Finds the interpreters of earlier releases, which `make released` installs."""

from __future__ import annotations

from pathlib import Path

from suite import ROOT

# By commit, as in the Makefile. The first one is version 0.1.0.
FIRST, WITH_SAGA_RUNS, LAST = "1187f09f", "3d7cb57c", "216b51ef"


def released_python(commit: str) -> Path:
    """The interpreter that has this release."""
    found = ROOT / "target" / "released" / commit / "venv" / "bin" / "python"
    assert found.exists(), f"release {commit} is not installed; run `make released`"
    return found
