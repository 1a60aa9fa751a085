"""With `ordered=False`, later events pass one whose handler meets an outage."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from servers.event_bus_backends import KINDS, bus_source, event, make_bus
from unanimity import ConfigError, CoordinationService, InProcessEventBus, JournalEventBus
from waiting import until


class Webhooks:
    """A handler, one of whose targets is down."""

    def __init__(self) -> None:
        self.is_down = True
        self.failures = 0
        self.delivered: list[str] = []

    async def __call__(self, event: dict[str, Any]) -> None:
        if self.is_down and event["name"] == "dead":
            self.failures += 1
            raise ConnectionRefusedError("the webhook is down")
        self.delivered.append(event["name"])


@pytest.mark.parametrize("group", ["hooks", pytest.param(None, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", KINDS)
async def test_an_event_is_passed_and_retried(kind: str, group: str | None, request: Any) -> None:
    hooks = Webhooks()
    names = [str(number) for number in range(70)]
    async with make_bus(bus_source(kind, request)) as bus:
        await bus.subscribe("TOLD", hooks, group=group, ordered=False)
        for name in ["dead", *names]:
            await bus.publish_event(event(name))
        await until(lambda: hooks.delivered == names and hooks.failures > 1)
        hooks.is_down = False
        await until(lambda: hooks.delivered == [*names, "dead"])


async def test_the_next_process_retries_the_event(tmp_path: Path) -> None:
    hooks = Webhooks()
    async with JournalEventBus(tmp_path / "journal.db") as bus:
        await bus.subscribe("TOLD", hooks, group="hooks", ordered=False)
        await bus.publish_event(event("dead"))

        async def is_set_aside() -> bool:
            prefix = "set aside until its next attempt: "
            return any(it.error_message.startswith(prefix) for it in await bus.parked())

        await until(is_set_aside)
    hooks.is_down = False
    async with JournalEventBus(tmp_path / "journal.db") as bus:
        await bus.subscribe("TOLD", hooks, group="hooks", ordered=False)
        await until(lambda: hooks.delivered == ["dead"])


async def test_by_default_an_alert_and_stuck_name_the_options() -> None:
    hooks = Webhooks()
    alerts = []

    class Alerting:
        async def send_alert(self, message: str, **others: Any) -> None:
            alerts.append(message)

    config = {"monitoring": {"alerts": {"evaluation_interval_seconds": 0.1}}}
    options: dict[str, Any] = {
        "journal": "memory:",
        "alerting_service": Alerting(),
        "config": config,
    }
    async with InProcessEventBus() as bus, CoordinationService({}, event_bus=bus, **options) as it:
        with pytest.raises(ConfigError, match="only one"):
            await bus.subscribe("TOLD", hooks, ordered=False, attempts=3)
        await bus.subscribe("TOLD", hooks)
        for name in ("dead", "later"):
            await bus.publish_event(event(name))
        await until(lambda: alerts)
        (listed,) = await it.stuck(after_seconds=0)
        for text in (alerts[0], listed.next_step):
            assert "ordered=False" in text and "attempts=" in text
        assert not hooks.delivered
