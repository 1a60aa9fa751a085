"""`unanimity erase`: delete a person's data from all stores and from the journal."""

from __future__ import annotations

from argparse import Namespace

from .._audit.erasure import Erasure, StoreErasure
from .._audit.table_search import progress
from .._base.workflow_names import INBOX_STORE, workflows_in
from .._exceptions import JournalError
from .compare import audit, by_name
from .journal import open_reader
from .output import UsageError, report, warn

_SAMPLED = 1000


def erase_verb(arguments: Namespace) -> int:
    """Erase the subject and print the receipt. Returns 1 if any data remains."""

    if not arguments.keys:
        _check_only_workflows(arguments)
    keys = by_name(arguments.keys or (), "KEYS", "rows=facts.id or files=facts/{}.txt")
    options = {"subject": arguments.subject, "keys": keys, "column": arguments.column}
    # A service of an earlier release does not know these arguments.
    options |= {name: it for name in ("checked", "confirmed") if (it := getattr(arguments, name))}
    progress.set(warn)
    found = audit(arguments, "erase", options)
    erasure = Erasure(**{**found, "stores": [StoreErasure(**one) for one in found["stores"]]})
    report(arguments, erasure.to_dict(), erasure.to_text())
    return 0 if erasure.is_complete else 1


def _check_only_workflows(arguments: Namespace) -> None:
    """Keep forgotten keys from producing a receipt that ignores the stores."""
    required = "NAME=KEYS is required, unless the journal has workflow runs and no store is used"
    try:
        with open_reader(arguments.journal) as reader:
            rows = reader.history({"limit": _SAMPLED, "outline": True})
    except JournalError as error:
        raise UsageError(f"{required}: {error}") from error
    stores = {name for row in rows for name in row["participating_stores"]} - {INBOX_STORE}
    if not rows or arguments.store or arguments.stores or len(workflows_in(stores)) < len(stores):
        raise UsageError(required)
