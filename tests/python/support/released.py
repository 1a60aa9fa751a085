"""Chooses the earlier releases of a test run. `make released` installs those that this prints."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from suite import ROOT, rotated

# By commit. The first one is version 0.1.0.
FIRST, WITH_SAGA_RUNS, WITH_QUEUES, WITH_RERUNS = "1187f09f", "3d7cb57c", "216b51ef", "f47f5a84"
SECOND = "9255026b"
VERSION_0_2, VERSION_0_3, VERSION_0_4, VERSION_0_5 = "9ac3025b", "8adc1213", "fc7260ed", "efd43d853"
LAST = VERSION_0_5
_OLDER = (FIRST, SECOND, WITH_SAGA_RUNS, WITH_QUEUES, WITH_RERUNS, VERSION_0_3, VERSION_0_4)
TESTED = (*rotated(_OLDER, every=len(_OLDER)), VERSION_0_2, LAST)


def released_python(commit: str) -> Path:
    """The interpreter that has this release."""
    found = ROOT / "target" / "released" / commit / "venv" / "bin" / "python"
    assert found.exists(), f"release {commit} is not installed; run `make released ALL=1`"
    return found


def needs(commit: str) -> Callable[[Any], Any]:
    """Let pytest collect a test only in the runs that include this release."""

    def mark(test: Any) -> Any:
        test.__test__ = commit in TESTED
        return test

    return mark


if __name__ == "__main__":
    print(*TESTED)
