"""Finds the coordinations that keep copies of what they have passed to a person's runs.

Invariant: a sender is the person's only if it has nothing but messages to those runs. Any other may
have the data of other people too, so the caller must review it.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from ..._base.workflow_names import INBOX_STORE
from ..._coordination.internals import Internals
from ..._engine import MESSAGES_KEY
from ..._workflows.client.run_listing import list_rows

if TYPE_CHECKING:
    from ..._engine import Change, Trace
    from .person import Scope

_TRACE_KEYS = {"traceparent", "tracestate"}
# The joining start that a message belongs to, in the records of the run that has a copy.
_LENDER = re.compile(r'"lender":("(?:[^"\\]|\\.)*")')


class Senders(NamedTuple):
    """The ids of the senders that are the person's, and of those that need a review."""

    own: set[str]
    uncertain: set[str]


async def senders_to(scope: Scope, traces: Collection[Trace]) -> Senders:
    """Find the senders to the runs among the person's coordinations, also through joined runs."""
    known = {it.id for it in traces}
    runs = {it.id for it in traces if it.is_run}
    # An open run stays, so its senders must remain repeatable.
    ended = {it.id for it in traces if it.is_run and (it.is_sealed or it.is_finished)}
    senders = Senders(set(), set())
    seen = set(runs)
    level = runs
    while level:
        found = [it for it in await scope.person.find(level) if known.isdisjoint((it.id, it.whole))]
        for trace in found:
            # A run that joins another passes on its messages, but not its arguments.
            has_sent = any(
                it.has_payload and _target(it) in (runs if it.kind == "start" else level)
                for it in trace.changes
            )
            if has_sent and await _has_only_messages(scope, trace, ended):
                senders.own.add(trace.id)
            elif has_sent or (trace.joined in level and trace.messages):
                senders.uncertain.add(trace.id)
        level = {it.id for it in found if it.joined in level} - seen
        seen |= level
    return senders


async def hosts_of(scope: Scope, traces: Collection[Trace]) -> set[str]:
    """Find the runs that have messages of these starts, even if the starts have not joined them."""
    starts = {it.id for it in traces if it.is_run and MESSAGES_KEY in it.metadata}
    known, hosts = {it.id for it in traces}, set[str]()
    if not starts:
        return hosts
    chosen = {"texts": sorted(starts), "limit": sys.maxsize}
    async for row in list_rows(scope.service, chosen):
        if row["id"] not in known:
            records = await Internals(scope.service).run_records(row["id"])
            if not starts.isdisjoint(map(json.loads, _LENDER.findall(records or ""))):
                hosts.add(row["id"])
    return hosts


def _target(change: Change) -> str | None:
    return change.run if change.store == INBOX_STORE else None


async def _has_only_messages(scope: Scope, trace: Trace, runs: set[str]) -> bool:
    """Whether a request consists of messages to these runs, not to earlier ones with their ids."""
    targets = {_target(it) if it.kind == "send" else None for it in trace.changes}
    if trace.whole or trace.metadata.keys() - _TRACE_KEYS or not targets <= runs:
        return False
    describe = Internals(scope.service).describe
    sender = await describe(trace.id)
    for id in runs & targets:
        run = await describe(id)
        if sender is None or run is None or sender.created_at < run.created_at:
            return False
    return True
