"""`unanimity doctor`: find problems and explain how to fix them.

It checks a journal (its disk in `doctor_file`, its open work here), its servers (`doctor_servers`),
the health of the services' dependencies, the cluster (`doctor_cluster`), the given stores
(`doctor_stores`), and the certificates that any of these use (`doctor_certificates`). With
`--before-upgrade`, it checks only the prerequisites of an upgrade (`doctor_upgrade`). It changes
nothing, except that it writes, syncs and removes a 4 KiB file next to the journal. Invariants: a
failed check becomes a finding and does not stop the other checks; the exit code is 1 if and only if
a finding is bad.
"""

from __future__ import annotations

import re
from argparse import Namespace
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import datetime, timezone
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

from .._base.formatting import command, count_of, plain
from .._base.journal_address import is_postgres_journal
from .._config.node import durability_warnings
from .._engine import JournalReader
from .._exceptions import UnanimityError
from .._observe.health import Problem
from .._observe.history.records import CoordinationRecord, history_filter
from .._operate.control.stuck import causes_of
from .._views.text import terminal_columns, text_table
from .config import notes_on
from .config_start import start_errors
from .doctor_address import address_findings
from .doctor_certificates import certificate_findings
from .doctor_cluster import cluster_findings, quorum_findings, zookeeper_findings
from .doctor_file import file_findings
from .doctor_servers import journal_findings
from .doctor_stores import store_findings
from .doctor_upgrade import upgrade_findings
from .findings import Finding, bad, note, ok, warning, worst_first
from .gc import retention_of
from .journal import existing_journal, open_journal
from .output import report, size
from .services import (
    CLUSTER,
    deployment_at,
    is_in_cluster,
    reader_in_cluster,
)

if TYPE_CHECKING:
    from .._operate.control.deployment import Reader

_HEADERS = ("severity", "check", "what", "what to do")
_CHECKS = {"node": "quorum", "majority": "quorum"}
_DAY = 86_400.0
_SKEW_SECONDS = 5.0
# Free space in the journal file is reported only above this size.
_FREE_BYTES = 64 * 1024 * 1024


def doctor_verb(arguments: Namespace) -> int:
    """Run all checks and print the findings, most severe first."""
    find = upgrade_findings if arguments.before_upgrade else _findings
    findings = worst_first(list(find(arguments)))
    report(arguments, findings, _table(findings))
    return 1 if any(finding.severity == "bad" for finding in findings) else 0


def _table(findings: list[Finding]) -> str:
    """Format the findings. On a terminal, long cells are wrapped, and a remedy has its own line."""
    if (columns := terminal_columns.get()) is None:
        return text_table(_HEADERS, [it.row() for it in findings], characters_max=None)
    left = len("severity  ") + max(len(it.check) for it in findings) + 2
    rows: list[tuple[str, str, str]] = []
    for it in findings:
        texts = (it.what, f"to do: {it.mend}") if it.mend else (it.what,)
        lines = [line for text in texts for line in _wrapped(text, max(columns - left, 20))]
        rows += zip_longest((it.severity,), (it.check,), lines, fillvalue="")
    terminal_columns.set(None)
    head, _, *body = text_table(_HEADERS[:3], rows, characters_max=None).splitlines()
    return "\n".join([head, "─" * min(columns, max(map(len, body))), *body])


def _wrapped(text: str, width: int) -> list[str]:
    """Wrap text, but not within a command or a path, which must remain easy to copy."""
    lines = [""]
    for word in re.findall(r"(?:`[^`]*`|\S)+", plain(text)):
        if lines[-1] and len(lines[-1]) + 1 + len(word) > width:
            lines.append("")
        lines[-1] = f"{lines[-1]} {word}".lstrip()
    return lines


def _findings(arguments: Namespace) -> Iterator[Finding]:
    config, path = arguments.settings, arguments.journal
    has_cluster = config is not None and config.consensus.cluster_nodes
    lacking: str | None = "a service must get this from its own environment or code"
    # The services are probed first, so that the open work is judged by the same state.
    with closing(deployment_at(path, None, config)) as deployment:
        problems = deployment.problems()
        with suppress(UnanimityError, OSError):
            lacking = None if deployment.services() else lacking
    if is_in_cluster(path):
        # A cluster journal has no file to check.
        found = list(_cluster_journal_findings(arguments, path))
    else:
        found = list(_file_and_journal(arguments, path))
    if has_cluster and config.consensus.algorithm != "local":
        found += cluster_findings(config)
    if config is not None:
        found += zookeeper_findings(config)
    yield from found
    yield from _health_findings(problems, {it.check for it in found if it.severity == "bad"})
    if config is not None:
        yield from (warning("durability", *found) for found in durability_warnings(config))
        yield from (note("configuration", text) for text in notes_on(config))
        for section, error in start_errors(config) if lacking else ():
            # The journal has its own findings.
            if section != "journal":
                yield note("configuration", f"{lacking}: {error}")
    yield from certificate_findings()


def _health_findings(problems: list[Problem], failed_checks: set[str]) -> Iterator[Finding]:
    """Report the unavailable dependencies, unless another check has failed for them."""
    for problem in problems:
        check = _CHECKS.get(problem.part, problem.part.replace("_", " "))
        check += f" {problem.name}" if problem.part == "store" else ""
        if check not in failed_checks:
            yield bad(check, str(problem), "make it available again; the services then continue")


def _cluster_journal_findings(arguments: Namespace, path: str) -> Iterator[Finding]:
    """Check a cluster journal, and also the cluster if no configuration lists its nodes."""
    try:
        service = reader_in_cluster(path)
    except UnanimityError as error:
        # A node may run without a service.
        yield note("journal", str(error))
        return
    try:
        yield from _open_work_findings(service, arguments, service.status())
        nodes = None if path == CLUSTER else service.nodes()
    except UnanimityError as error:
        yield bad("journal", str(error), "start a majority of the nodes; see `unanimity stuck`")
        return
    if nodes is not None:
        yield from quorum_findings(nodes)


def _file_and_journal(arguments: Namespace, path: str) -> Iterator[Finding]:
    """Check the journal's file or server, then its contents."""
    try:
        existing_journal(path)
        if is_postgres_journal(path):
            yield from address_findings(path, arguments.settings)
        else:
            # Run this before SQLite opens the file: closing a second descriptor releases its locks.
            yield from file_findings(path)
        with open_journal(path) as reader:
            yield from _journal_findings(reader, arguments)
    except (UnanimityError, OSError) as error:
        yield bad("journal", str(error), "fix this error, then run doctor again")


def _journal_findings(reader: JournalReader, arguments: Namespace) -> Iterator[Finding]:
    status = reader.status()
    yield ok("schema", f"{status['engine']}, schema version {status['schema']}")
    if facts := dict(reader.server_facts()):
        yield from journal_findings(facts)
    yield from _clock_findings(reader)
    # No other process can take over the coordinations and locks of a stopped one.
    for process in status["processes"].values():
        if process.endswith("is stopped"):
            what = f"{process}: its locks are blocking other processes"
            yield warning("processes", what, "resume it with `kill -CONT`, or terminate it")
    yield from _open_work_findings(reader, arguments, status)
    yield from _retention_findings(reader, arguments, status)
    if arguments.store or arguments.stores is not None:
        yield from store_findings(reader, arguments)


def _clock_findings(reader: JournalReader) -> Iterator[Finding]:
    """Check the clock. If it was set back, new coordinations sort before old ones."""
    rows = reader.history(history_filter(None, None, None, None, 1, outline=True))
    now = datetime.now(timezone.utc)
    latest = CoordinationRecord.from_engine(rows[0]).created_at if rows else now
    ahead = (latest - now).total_seconds()
    if ahead > _SKEW_SECONDS:
        yield bad(
            "clock",
            f"the latest coordination started {ahead:.0f} s ahead of this machine's clock",
            "synchronize the clock (NTP); retention and list order depend on it",
        )
    elif now.year < 2026:
        yield bad(
            "clock",
            f"this machine's clock is set to the year {now.year}",
            "synchronize the clock (NTP)",
        )
    else:
        yield ok("clock", f"{now:%Y-%m-%d %H:%M:%S}Z, later than every recorded time")


def _open_work_findings(
    reader: Reader, arguments: Namespace, status: dict[str, Any]
) -> Iterator[Finding]:
    deployment = deployment_at(arguments.journal, reader).fresh(status)
    work = deployment.open_work()
    groups = work.groups
    causes = causes_of(groups)
    for cause, group in zip(causes, groups, strict=True):
        make = bad if cause.kind in ("operator", "parked") else warning
        check = "dead owners" if cause.kind == "orphaned" else "open work"
        first = group[0].coordination_id
        yield make(check, f"{cause}; the first is {first}", cause.next_step)
    shown = {cause.cause for cause in causes}
    for state in work.stores:
        if state.what not in shown:
            what = f"{state.what}: {state.why}"
            yield warning(f"store {state.store}", what, state.next_step)
    if not work.stuck:
        running = count_of(len(work.open), "coordination")
        owners = count_of(len(deployment.service_processes()), "process", "processes")
        yield ok("open work", f"{running} in progress in {owners}")


def _retention_findings(
    reader: JournalReader, arguments: Namespace, status: dict[str, Any]
) -> Iterator[Finding]:
    if (seconds := retention_of(arguments.settings, reader)) is None:
        yield note("retention", "finished coordinations are kept forever", f"see `{command('gc')}`")
    else:
        # Allow an extra day: removal is periodic, and happens only while a service is running.
        days = seconds / _DAY
        old = reader.count_ended((days + 1) * _DAY)
        if old:
            yield note(
                "retention",
                f"{count_of(old, 'coordination')} finished more than {days + 1:g} days ago",
                f"run `{command('gc')}`, or start a service, which removes them automatically",
            )
    free, total = status["bytes_free"], status["bytes"]
    if free is not None and free > _FREE_BYTES and free > total // 2:
        what = f"{size(free)} of {size(total)} in the journal file is unused"
        yield note("room", what, f"run `{command('gc')} --shrink` to release the space")
