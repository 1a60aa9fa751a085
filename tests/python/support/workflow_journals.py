"""Fixtures for tests of workflows: services on each kind of journal, and short retry delays."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from clusters.cluster_service import ClusterService
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import CoordinationService, durable
from unanimity._values.masking import credentials, frame_secrets
from unanimity._workflows.declarations import retry_policy
from unanimity._workflows.worker.service_workflows import SETTINGS
from waiting import until

NewService = Callable[..., CoordinationService]

on_one_journal = pytest.mark.parametrize("on_journal", ["file"], indirect=True)
"""For a rule above the journal, whose kinds of records another test stores in every journal."""


def variants(name: str, *values: object, fixture: str = "on_journal") -> pytest.MarkDecorator:
    """Test the first value on every journal, and the others, which differ above it, on a file."""
    cases = [*(("file", it) for it in values), ("postgres", values[0])]
    cluster = pytest.param("cluster", values[0], marks=pytest.mark.long)
    return pytest.mark.parametrize((fixture, name), [*cases, cluster], indirect=[fixture])


@pytest.fixture(params=["file", "postgres", pytest.param("cluster", marks=pytest.mark.long)])
def on_journal(request: Any, tmp_path: Path) -> NewService:
    """Create services that share one journal. It takes the keywords of a service."""
    if request.param == "cluster":
        return partial(ClusterService, {}, tmp_path, free_ports(1)[0])
    journal = str(tmp_path / "journal.db")
    if request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        journal = journal_dsn(postgres)
    return partial(CoordinationService, {}, journal=journal)


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the default delays between retries, in each module that imports this."""
    monkeypatch.setattr(retry_policy, "DEFAULT_BACKOFF", durable.Backoff(0.001, 1, 0.001))


@pytest.fixture
def quick_suspension(monkeypatch: pytest.MonkeyPatch) -> None:
    """Suspend runs, queues and schedules as soon as they are idle."""
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)


@pytest.fixture
def no_search_for_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not search the variables of each failure, in tests with many failures and no secrets."""
    monkeypatch.setattr(credentials, "_VALUES_SEARCHED", 0)
    monkeypatch.setattr(credentials, "_BRIEF_VALUES", 0)
    monkeypatch.setattr(frame_secrets, "_ATTRIBUTE_DEPTH", 0)


async def shows(run: Any, text: str) -> None:
    """Wait until the state of a run, its message or what it is waiting for contains this text."""

    async def is_shown() -> bool:
        description = await run.describe()
        return text in f"{description.state} {description.message} {description.waits_for}"

    await until(is_shown, text)


async def until_suspended(service: CoordinationService, *ids: str) -> None:
    """Wait until no process has these runs, queues or schedules."""

    async def are_suspended() -> bool:
        records = [await service._describe(id) for id in ids]
        return all(it is not None and it._run["owner"].startswith("asleep") for it in records)

    await until(are_suspended, f"the suspension of {ids}")


async def next_due(service: CoordinationService) -> float | None:
    """Return when the next timer or attempt is due, once every run of the service is waiting."""
    await service._ready()
    due = None

    async def is_at_rest() -> bool:
        nonlocal due
        is_idle, due = await service._workflows.call(service._workflows.runs.at_rest)
        return is_idle

    await until(is_at_rest, "all runs wait")
    return None if due is None else due / 1e6
