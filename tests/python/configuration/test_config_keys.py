"""Every configuration key has a test that checks its effect."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from operating import (
    config_rows_alerts,  # noqa: F401  adds its rows to those of config_rows
    config_rows_control,  # noqa: F401  so are these
    config_rows_servers,  # and these
)
from operating.config_rows import ROWS, World
from suite_rules import integration_if
from unanimity._config.keys import KEYS

# A row that covers several keys runs once.
_TESTS = {function: ", ".join(k for k in ROWS if ROWS[k] is function) for function in ROWS.values()}


def test_every_key_has_a_row() -> None:
    assert set(ROWS) == set(KEYS)


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize(
    "row", [integration_if("event_bus.stream" in keys, it, id=keys) for it, keys in _TESTS.items()]
)
def test_each_key_has_its_documented_effect(
    row: object, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    world = World(tmp_path, request.getfixturevalue)
    asyncio.run(row(world))  # type: ignore[operator]


@pytest.mark.long
def test_detection_that_is_off_leaves_a_deadlock_to_the_timeouts(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    world = World(tmp_path, request.getfixturevalue)
    off = config_rows_servers.detection_that_is_off_leaves_a_deadlock_to_the_timeouts
    asyncio.run(off(world))


@pytest.mark.parametrize("backend", [{}, {"backend": "postgres"}], ids=["default", "named"])
@pytest.mark.parametrize("detects", [True, False])
async def test_lock_settings_apply_to_the_locks_of_a_postgres_journal(
    backend, detects, tmp_path, request
):
    world = World(tmp_path, request.getfixturevalue)
    cluster = world.server("postgres")
    locks = {
        **backend,
        "postgres": {"session_timeout_ms": 44_000, "connections": 3},
        "deadlock_detection": {"enabled": detects, "detection_interval_seconds": 7},
    }
    database = {"connection_string": cluster.dsn(cluster.create_database())}
    settings = {"journal": None, "database": database, "lock_manager": locks}
    async with world.service(settings) as service, service.lock("a"):
        manager = service._manager()
        assert manager._times == (44, 7)
        assert manager._settings()["connections"] == 3


async def test_the_locks_of_a_postgres_journal_keep_their_own_defaults(tmp_path, request):
    world = World(tmp_path, request.getfixturevalue)
    cluster = world.server("postgres")
    async with world.service({"journal": cluster.dsn(cluster.create_database())}) as service:
        assert service._manager()._times == (10, 1)
