"""Checks the free disk space for a file journal."""

from __future__ import annotations

import shutil
from pathlib import Path

# Enough for the journal's log and for the records that are not yet in its tables.
_FREE_BYTES_MIN = 1024 * 1024


def full_disk(journal: str) -> str | None:
    """Return an error message if the journal is a file on a full disk, and None otherwise."""
    file = Path(journal)
    try:
        free = shutil.disk_usage(file.resolve().parent).free if file.is_file() else None
    except (OSError, ValueError):
        return None
    if free is None or free >= _FREE_BYTES_MIN:
        return None
    return (
        f"the disk of the journal {journal} is full ({free // 1024} KiB free): services will "
        "reject new requests until you free up space"
    )
