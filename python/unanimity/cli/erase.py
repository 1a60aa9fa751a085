"""`unanimity erase`: delete a person's data from all stores and from the journal."""

from __future__ import annotations

from argparse import Namespace

from .._governance.erasure.eraser import Erasure, StoreErasure
from .._governance.erasure.table_search import progress
from .compare import audit, by_name
from .output import report, warn


def erase_verb(arguments: Namespace) -> int:
    """Erase the subject and print the receipt. Returns 1 if any data remains."""
    keys = by_name(arguments.keys, "KEYS", "rows=facts.id or files=facts/{}.txt")
    options = {"subject": arguments.subject, "keys": keys, "column": arguments.column}
    options |= {name: it for name in ("checked", "confirmed") if (it := getattr(arguments, name))}
    progress.set(warn)
    found = audit(arguments, "erase", options)
    erasure = Erasure(**{**found, "stores": [StoreErasure(**one) for one in found["stores"]]})
    report(arguments, erasure.to_dict(), erasure.to_text())
    return 0 if erasure.is_complete else 1
