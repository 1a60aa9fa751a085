"""Input for a type checker, which must report exactly the lines that end with "# wrong"."""

from __future__ import annotations

from typing import Any

from unanimity import (
    CoordinationService,
    InProcessEventBus,
    PrometheusMetrics,
    Transaction,
    durable,
    sync,
)


class Parts:
    async def publish_event(self, message: dict[str, Any]) -> None: ...
    def increment_counter(self, name: str, labels: dict[str, str] | None = None) -> None: ...
    def record_histogram(self, name: str, seconds: float) -> None: ...
    def send_alert(self, severity: str, title: str, message: str, details: Any) -> None: ...


@durable.workflow
async def order(item: str, count: int = 1) -> str:
    return item * count


@durable.transaction
async def take(tx: Transaction, item: str) -> int:
    return len(item)


async def look(key: str) -> int:
    return len(key)


async def use(parts: Parts) -> None:
    service = CoordinationService({}, None, None, parts, parts, alerting_service=parts)
    CoordinationService({}, None, None, InProcessEventBus(), PrometheusMetrics())
    CoordinationService({}, event_bus=object())  # wrong
    CoordinationService({}, metrics_collector=object())  # wrong
    CoordinationService({}, alerting_service=object())  # wrong
    run = await service.start_workflow(order, "lamp", id="1")
    (await run.result()).upper()
    (await run.result()).bit_length()  # wrong
    await service.start_workflow(order, "lamp", 2)
    await service.start_workflow(order, "lamp", count=2, id="1")
    await service.start_workflow(order, item="lamp", id="1")
    await service.start_workflow(order, 5)  # wrong
    await service.start_workflow(order)  # wrong
    await service.start_workflow(order, 5, id="1")  # wrong
    await service.start_workflow(order, "lamp", "two", id="1")  # wrong
    await service.start_workflow(order, "lamp", 2, 3, id="1")  # wrong
    (await service.read(look, "lamp", timeout_seconds=5)).bit_length()
    await service.read(look, 5)  # wrong
    await service.read(look)  # wrong
    (await take("lamp")).bit_length()
    await take(5)  # wrong


def use_blocking(parts: Parts) -> None:
    service = sync.CoordinationService({}, None, None, parts, parts, alerting_service=parts)
    service.start_workflow(order, "lamp", id="1")
    service.start_workflow(order, 5, id="1")  # wrong
    service.read(str.upper, "lamp")
    service.read(len, 5)  # wrong
