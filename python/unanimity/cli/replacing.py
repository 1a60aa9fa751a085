"""Replaces files with restored ones, and keeps the old files next to them.

Invariants: the files of a running process are not touched, and nothing is deleted or overwritten.
After a crash at any point, the path holds the old data, the new data, or something that no process
will accept as valid data.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterable
from datetime import datetime, timezone
from pathlib import Path


def make_aside(place: Path) -> Path:
    """Create a folder for the replaced files, named `place` plus a timestamp."""
    stamp = f"{datetime.now(timezone.utc):%Y%m%dT%H%M%SZ}"
    for number in range(1, 1_000):
        ending = "" if number == 1 else f"-{number}"
        aside = Path(f"{place}-{stamp}{ending}")
        try:
            aside.mkdir(mode=0o700)
        except FileExistsError:
            continue
        return aside
    raise FileExistsError(
        f"cannot create a folder for the files that the restore would replace: {place}-{stamp} "
        "and all of its numbered alternatives already exist. Nothing was replaced; run the "
        "command again"
    )


def move_all(paths: Iterable[Path], into: Path) -> None:
    """Move each path that exists into the folder `into`, in the given order."""
    for path in paths:
        if os.path.lexists(path):
            path.rename(into / path.name)


def replace(path: Path, by: Path, aside: Path) -> None:
    """Replace a file atomically, and keep the old one in `aside`."""
    if path.exists():
        try:
            os.link(path, aside / path.name)
        except OSError:
            # Some file systems do not support hard links.
            path.rename(aside / path.name)
    by.replace(path)


def give_to_owner_of(model: Path, path: Path) -> None:
    """When running as root, give the files to the owner of `model`, who runs the service."""
    if sys.platform == "win32" or os.geteuid() != 0:
        return
    owner = model.stat()
    for one in (path, *path.rglob("*")):
        os.chown(one, owner.st_uid, owner.st_gid, follow_symlinks=False)


def copy(path: Path, to: Path) -> None:
    """Copy a file or a folder, skipping any sockets that an exited process left behind."""

    def sockets(folder: str, names: list[str]) -> list[str]:
        return [name for name in names if Path(folder, name).is_socket()]

    if path.is_dir():
        shutil.copytree(path, to, ignore=sockets)
    else:
        shutil.copyfile(path, to)
