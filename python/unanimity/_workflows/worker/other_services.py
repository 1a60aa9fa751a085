"""Warns if two services of one process have different code for a workflow, or different limits.

In a notebook, running a cell again creates a second service. The first stays alive, although no
variable refers to it, and competes for the runs and the schedules of their journal.
"""

from __future__ import annotations

import os
from datetime import timedelta
from math import inf
from typing import TYPE_CHECKING, Any, cast

from ..._base.journal_address import is_postgres_journal
from ..._base.log import calling_frame, warn_user
from ..._coordination.internals import Internals
from ..._stores.leases import live_services
from ..declarations.step_queues import step_queues_of
from ..replay.code_fingerprints import fingerprint_of_workflow, is_same_definition

if TYPE_CHECKING:
    from .service_workflows import Workflows


def place_of_caller() -> str:
    """Return the file and the line at which the program has called the package."""
    frame, _ = calling_frame()
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def warn_of_other_code(own: Workflows) -> None:
    """Compare the workflows of a starting service with those of the running ones."""
    journal = _journal_of(own)
    for service in live_services() if journal and own.known else ():
        other = cast("Workflows | None", Internals(cast("Any", service)).workflows)
        if other is None or other is own or _journal_of(other) != journal:
            continue
        shared = sorted(own.known.keys() & other.known.keys())
        names = [it for it in shared if not _is_same(own.known[it], other.known[it])]
        if names:
            warn_user(
                f"an earlier service in this process, {service!r}, created at {other.created_at}, "
                f"has other code for the workflow {', '.join(map(repr, names))}, and still "
                "executes its runs and schedules; close a service before you replace it, or "
                "restart the process"
            )
        if names := _with_lower_limits(other, own):
            warn_user(
                f"an earlier service in this process, {service!r}, created at {other.created_at}, "
                f"has lower limits for the queue {', '.join(map(repr, names))}, which stay in "
                "force while it runs; close a service before you replace it, or restart the process"
            )


def _with_lower_limits(earlier: Workflows, later: Workflows) -> list[str]:
    """Name the queues for which `earlier` has a limit that `later` has raised or removed."""
    old, new = _limits_of(earlier), _limits_of(later)
    shared = sorted(old.keys() & new.keys())
    return [it for it in shared if any(a < b for a, b in zip(old[it], new[it], strict=True))]


def _limits_of(workflows: Workflows) -> dict[str, tuple[float, ...]]:
    """Return the limits that all services share, by queue."""
    limits: dict[str, tuple[float, ...]] = {}
    for workflow in workflows.known.values():
        for queue in filter(None, (workflow.run_options.queue, *step_queues_of(workflow))):
            period = queue.per_seconds or 1
            period = period.total_seconds() if isinstance(period, timedelta) else period
            starts = queue.max_starts or inf
            limits[queue.name] = (
                queue.max_running or inf,
                queue.max_per_key or inf,
                starts,
                starts / period,
            )
    return limits


def _journal_of(workflows: Workflows) -> str | None:
    location = workflows.internals.journal_location()
    is_path = location is not None and not is_postgres_journal(location)
    return os.path.realpath(location) if location and is_path else location


def _is_same(one: Any, other: Any) -> bool:
    first, second = one.function, other.function
    return first is second or (
        is_same_definition(first, second)
        and fingerprint_of_workflow(first) == fingerprint_of_workflow(second)
    )
