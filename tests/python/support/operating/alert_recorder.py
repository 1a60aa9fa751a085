"""An alerting service that records its alerts, and a request that causes one."""

from __future__ import annotations

import asyncio
from typing import Any

from ledger import Ledger, request
from unanimity import (
    CoordinationService,
    Outcome,
    PrepareResult,
)

PATIENCE = 30.0


NO = PrepareResult("left", "ABORT", "not today")


class Heard:
    """An alerting service that records the alerts it receives."""

    def __init__(self) -> None:
        self.sent: list[dict[str, Any]] = []
        self._changed = asyncio.Condition()

    async def send_alert(
        self, severity: str, title: str, message: str, details: dict[str, Any]
    ) -> None:
        given = {"severity": severity, "title": title, "message": message, "details": details}
        async with self._changed:
            self.sent.append(given)
            self._changed.notify_all()

    def of(self, name: str, state: str) -> list[dict[str, Any]]:
        wanted = (name, state)
        return [
            alert
            for alert in self.sent
            if (alert["details"].get("alert"), alert["details"].get("state")) == wanted
        ]

    async def hear(self, name: str, state: str) -> dict[str, Any]:
        """Wait for an alert of this rule in this state."""
        async with self._changed:
            heard = self._changed.wait_for(lambda: self.of(name, state))
            return (await asyncio.wait_for(heard, PATIENCE))[0]


async def fail(service: CoordinationService, ledger: Ledger, count: int) -> None:
    """Run the given number of failing coordinations."""
    ledger.answer = NO
    asked = [request(f"bad{number}", "left") for number in range(count)]
    results = await asyncio.gather(*map(service.coordinate_transaction, asked))
    assert all(result.outcome is Outcome.ABORTED for result in results)
    ledger.answer = None
