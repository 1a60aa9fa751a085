"""The API reference in the repository is current, and explains the most used names completely."""

from __future__ import annotations

import ast
import re
import sys
from collections import Counter

import pytest

from suite import ROOT

sys.path.insert(0, str(ROOT / "website"))
import api_pages

# The classes of the original interface, and the most used callables.
EXPLAINED = {
    "unanimity": """
        CoordinationService CoordinationRequest CoordinationResult CoordinationContext
        CoordinationType TransactionState PrepareRequest PrepareResult CommitResult AbortResult
        OperationRequest OperationResult Event RaftConsensusService LogEntry ZooKeeperLockManager
        LockType LockAcquisitionResult LockInfo ActiveLock CoordinationEventHandler
        IConsensusService.propose_coordination_decision IDistributedLockManager.acquire_lock
        IDistributedLockManager.release_lock IEventBus.publish_event IEventBus.subscribe
        IMetricsCollector.increment_counter IMetricsCollector.record_histogram
        IAlertingService.send_alert ZooKeeperLockManager.acquire_lock
        CoordinationService.coordinate_transaction CoordinationService.abort_coordination
        CoordinationService.get_coordination_status CoordinationService.from_config
        CoordinationService.transaction CoordinationService.retry CoordinationService.lock
        CoordinationService.start_workflow CoordinationService.send CoordinationService.wait_for
        CoordinationService.close Transaction.on Transaction.add Transaction.lock Transaction.enlist
    """,
    "unanimity.durable": "workflow step transaction receive publish WorkflowRun.result",
    "unanimity.memory": "Memory.remember Memory.recall",
}


def test_the_pages_are_those_of_the_docstrings() -> None:
    kept = {path.name: path.read_text("utf-8") for path in api_pages.FOLDER.glob("*.md")}
    current = api_pages.pages()
    outdated = [name for name in sorted(kept | current) if kept.get(name) != current.get(name)]
    assert outdated == [], "run `python website/api_pages.py`"


def test_no_long_description_is_printed_twice() -> None:
    text = re.sub(r"```.*?```", "", "\n".join(api_pages.pages().values()), flags=re.S)
    paragraphs = Counter(tuple(it.split()) for it in re.split(r"\n\n|\n(?=- )", text))
    repeated = [words for words, count in paragraphs.items() if count > 1]
    assert [" ".join(it) for it in repeated if len(it) > api_pages.REPEATED_WORDS_MAX] == []


@pytest.mark.parametrize(
    ("module", "name"),
    [(module, it) for module, names in EXPLAINED.items() for it in names.split()],
)
def test_every_argument_and_field_is_explained(module: str, name: str) -> None:
    owner, _, method = name.partition(".")
    found = api_pages.find(module, owner)
    if method:
        found = api_pages.members_of(found)[method]
    members = api_pages.members_of(found)
    node = members.get("__init__", found).node
    if isinstance(node, ast.ClassDef):
        names = [it for it in members if not members[it].doc and not it.startswith("_")]
    else:
        names = [it.arg for it in ast.walk(node.args) if isinstance(it, ast.arg)]
    explained = re.findall(r"^    \**(\w+): \S|`(?:\w+\.)?(\w+)`", found.doc, re.M)
    assert set(names) - {"self", "cls"} - {"".join(it) for it in explained} == set()
