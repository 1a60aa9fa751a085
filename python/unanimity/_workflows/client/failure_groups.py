"""Groups failed runs by their cause, and finds out whether reruns have repaired them."""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import suppress
from functools import partial
from hashlib import sha256
from time import time
from typing import Any, NamedTuple

from ..._coordination.internals import Internals
from ..._coordination.transactions.retry_attempts import ANSWER_KEY, attempt_id
from ..._engine import WORKFLOW_KEY, Coordinator
from ..._runtime.portions import taken
from ..errors import CANCELLED_TYPE
from .reruns import link_id
from .run_listing import WorkflowSummary

_COUNTED_MAX = 1_000
# Quoted values, addresses, and words with digits.
_DETAILS = re.compile(r"""(?<!\w)'[^']*'|"[^"]*"|(?<![\w.-])[\w.-]*[\d@][\w.@-]*""")


class Rerun(NamedTuple):
    """The last of a run's successive reruns. Its state is None if it is not in the journal."""

    id: str
    state: str | None


def cause_of(run: WorkflowSummary) -> str:
    """Return the key of the runs of a workflow whose errors differ only in their details."""
    pattern = _DETAILS.sub("*", (run.message or "").partition("\n")[0])
    return sha256(f"{run.workflow} {pattern}".encode(errors="replace")).hexdigest()[:12]


def is_failure(row: Mapping[str, Any]) -> bool:
    """Whether a run has ended with an error, as opposed to being cancelled or aborted."""
    is_requested = row.get("code") == "transaction.aborted.requested"
    return row["state"] == "failed" and not is_requested and row.get("error_type") != CANCELLED_TYPE


def latest_reruns(
    read_states: Callable[[list[str], str], Mapping[str, Any]], rows: Iterable[Mapping[str, Any]]
) -> dict[str, Rerun]:
    """Find the reruns of the failed runs among these, with two reads for each round of reruns."""
    found: dict[str, Rerun] = {}
    reads, answer = _follow_reruns(rows, found), None
    with suppress(StopIteration):
        while True:
            answer = read_states(*reads.send(answer))
    return found


async def count_repaired(internals: Internals, seconds: float) -> int:
    """Count the repaired runs that failed in this process within `seconds`, or fewer."""
    chosen, since = {"states": ["failed"], "limit": _COUNTED_MAX}, (time() - seconds) * 1e6
    listed: Any = await internals.call_engine(lambda it, future: it.runs().list(chosen, future))
    own = internals.coordinator and internals.coordinator.identity()[1]
    rows = [it for it in await taken(listed, dict) if it["owner"] == own and is_failure(it)]
    found: dict[str, Rerun] = {}
    reads, answer = _follow_reruns((it for it in rows if it["completed_at"] >= since), found), None
    with suppress(StopIteration):
        while True:
            answer = await internals.call_engine(partial(_read_states, *reads.send(answer)))
    return sum(it.state == "completed" for it in found.values())


def _read_states(ids: list[str], key: str, engine: Coordinator, future: Any) -> None:
    engine.runs().states(ids, key, future)


def _follow_reruns(
    rows: Iterable[Mapping[str, Any]], found: dict[str, Rerun]
) -> Generator[tuple[list[str], str], Any, None]:
    """Fill `found`. Yields the arguments of each read, and receives its result."""
    # For each original: the id of the link to follow, and the number of its attempt.
    pending = {
        it["id"]: (link_id(it["id"], it["incarnation"]), 1)
        for it in rows
        if it["state"] == "failed" and "incarnation" in it
    }
    while pending:
        links = yield [attempt_id(*it) for it in pending.values()], ANSWER_KEY
        started, current, pending = {}, pending, {}
        for id, (link, attempt) in current.items():
            state, answer = links.get(attempt_id(link, attempt), (None, None))
            if state in ("committing", "committed"):
                started[id] = answer
            elif state is not None:
                pending[id] = link, attempt + 1
        runs = (yield [it["id"] for it in started.values()], WORKFLOW_KEY) if started else {}
        for id, answer in started.items():
            state, incarnation = runs.get(answer["id"], (None, None))
            is_same = incarnation == answer.get("incarnation")
            found[id] = Rerun(answer["id"], state if is_same else None)
            if found[id].state == "failed":
                pending[id] = link_id(answer["id"], incarnation), 1
