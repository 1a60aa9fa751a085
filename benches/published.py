"""The part of the plan that the benchmark page shows, which is measured in one batch.

A table belongs here if it helps a user to choose. A comparison stays even if we lose it.
"""

from __future__ import annotations

from dataclasses import replace

from plan import WORKLOADS, Workload

FEW = 1
MANY = 64


def _part(name: str, *subjects: str, callers: tuple[int, ...] = (FEW, MANY)) -> Workload:
    """Return a workload without its goals, and with only these subjects if any are given."""
    workload = next(it for it in WORKLOADS if it.name == name)
    by_name = {it.name: it for it in workload.subjects}
    chosen = tuple(by_name[it] for it in subjects or by_name)
    return replace(workload, subjects=chosen, callers=callers, relative_goals={}, limits={})


SECTIONS = {
    "The original deployment": (
        _part("deployment-full"),
        _part("deployment-full-hot", callers=(MANY,)),
        _part("deployment-full-new"),
        _part("deployment-postgres"),
        _part("deployment-postgres-hot", callers=(MANY,)),
        _part("deployment-postgres-new"),
        _part("deployment-types"),
        _part("append"),
    ),
    "Workflows": (
        _part("order", "order", "Restate, order"),
        _part("order-postgres", "order", "order, separate worker", "DBOS, order", "absurd, order"),
    ),
    "Large values": (_part("large-values", callers=(FEW,)), _part("vectors", callers=(FEW,))),
    "Transactions": (
        _part("w2", "unanimity", "asyncpg, one message, no log"),
        _part("w2-last", "unanimity, last resource", "two plain writes"),
    ),
    "Journals": (
        _part("w1", "saga", "transaction"),
        _part("w1-postgres", "saga", "5 inserts", "transaction", "3 inserts"),
        _part("w1-cluster", "saga", "5 proposals", "transaction", "3 proposals"),
    ),
    "Memory, outbox and locks": tuple(
        _part(name, callers=(FEW,)) for name in ("turns", "outbox", "w4-postgres")
    ),
}
PUBLISHED = tuple(workload for section in SECTIONS.values() for workload in section)
