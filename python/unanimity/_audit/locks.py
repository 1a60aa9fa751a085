"""The names of the locks by which `erase` excludes writers."""

from __future__ import annotations

from hashlib import sha256

__all__ = ["ERASURE_KEY", "lock_of_subject"]

# It sorts before the locks of facts and subjects, so that it is acquired first.
ERASURE_KEY = ".unanimity/erasure"
"""A key of a SQL store that is locked, shared, by work that may involve several subjects."""


def lock_of_subject(store: str, subject: str) -> str:
    """Return the name of the lock that a `Memory` holds, shared, while it writes a subject's data.

    `store` contains the table that maps ids to subjects. The name does not reveal the subject.
    """
    return f"{store}/subject/{sha256(subject.encode()).hexdigest()}"
