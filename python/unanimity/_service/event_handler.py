"""Turns coordination events, such as those on a shared bus, into metrics, logs and alerts.

A service does this for its own events without needing a bus. Invariants: an unknown or incomplete
event never raises; anything that the service already reports to the same object is not reported
again.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from .._base.module_names import keep_module_name
from .._base.timeouts import awaited
from .._config import CoordinationConfig
from .._runtime.blocking import async_of

if TYPE_CHECKING:
    from .._observe.metrics import IAlertingService, IMetricsCollector
    from . import ICoordinationService

from .._base.log import logger as logger_of

logger = logger_of("unanimity.events")
# A mapping. An override may require a dict, as in the original interface.
_Event = Any


class CoordinationEventHandler:
    """Turns the events that a service publishes on its bus into metrics and alerts.

    Subscribe it with `bus.subscribe("*", handler.handle_coordination_event)`. The metrics collector
    needs the methods `increment_counter(name, labels=...)` and `record_histogram(name, seconds)`.
    The alerting service needs the method `send_alert(severity=, title=, message=, details=)`, which
    may be sync or async.

    If `coordination_service` already reports its metrics to the same collector, the handler records
    no metrics, so that nothing is counted twice. To make the handler count every event regardless,
    for example because the events come from other services, pass None as `coordination_service`.

    Args:
        coordination_service: The service whose events the handler receives, or None.
        metrics_collector: The object in which the handler records counters and durations, such as a
            `PrometheusMetrics`.
        alerting_service: The object to which the handler sends alerts about failures, deadlocks and
            network partitions, such as a `LogAlerting`.

    Examples:
        >>> bus, metrics = InProcessEventBus(), PrometheusMetrics()
        >>> handler = CoordinationEventHandler(None, metrics, LogAlerting())
        >>> subscription = await bus.subscribe("*", handler.handle_coordination_event)
    """

    _has_warned = False

    def __init__(
        self,
        coordination_service: ICoordinationService | None,
        metrics_collector: IMetricsCollector | Any,
        alerting_service: IAlertingService | Any,
    ) -> None:
        """Create the handler. The collector and the alerting service may be None."""
        self.coordination_service = coordination_service
        self.metrics: Any = metrics_collector
        self.alerting = alerting_service

    async def handle_coordination_event(self, event: _Event) -> None:
        """Update the metrics for one event, and alert on a failure, deadlock or network partition.

        Events of unknown types are ignored. Exceptions from the metrics collector or the alerting
        service propagate, so that the bus retries the event.

        Args:
            event: The event as the bus delivers it. It is a dict with the key "type", such as
                "COORDINATION_STARTED", and the other fields of that type of event.
        """
        event_type = event.get("type")
        if event_type == "COORDINATION_STARTED":
            await self._handle_coordination_started(event)
        elif event_type == "COORDINATION_COMPLETED":
            await self._handle_coordination_completed(event)
        elif event_type == "COORDINATION_FAILED":
            await self._handle_coordination_failed(event)
        elif event_type == "DEADLOCK_DETECTED":
            await self._handle_deadlock_detected(event)
        elif event_type == "PARTITION_DETECTED":
            await self._handle_partition_detected(event)

    async def _handle_coordination_started(self, event: _Event) -> None:
        kind = str(event.get("coordination_type", "unknown"))
        if "hop_of" not in event:
            await self._count("coordination_transactions_started_total", {"type": kind})
        logger.debug("coordination %s started (%s)", event.get("coordination_id"), kind)

    async def _handle_coordination_completed(self, event: _Event) -> None:
        success = str(event.get("success", False))
        is_request = "hop_of" not in event
        if is_request:
            await self._count("coordination_transactions_completed_total", {"success": success})
        duration_ms = event.get("execution_duration_ms")
        if is_request and self._counts() and isinstance(duration_ms, (int, float)):
            name = "coordination_transaction_duration_seconds"
            await awaited(self.metrics.record_histogram(name, duration_ms / 1000.0))
        logger.debug(
            "coordination %s completed (success: %s, %s ms)",
            event.get("coordination_id"),
            success,
            duration_ms,
        )

    async def _handle_coordination_failed(self, event: _Event) -> None:
        coordination_id, message = event.get("coordination_id"), event.get("error_message")
        if event.get("rejected"):
            code = str(event.get("code", "request.refused"))
            await self._count_rejection(code)
            # Nothing began, and the caller has received the error, so there is no need for an
            # alert.
            logger.info("coordination %s was rejected: %s", coordination_id, message)
            return
        await self._count("coordination_transactions_failed_total")
        logger.error("coordination %s is waiting for an operator: %s", coordination_id, message)
        if self._service_alerts():
            return
        await self._alert(
            "high",
            "Coordination Failed",
            f"Coordination {coordination_id} failed: {message}",
            {"coordination_id": coordination_id, "failed_at": event.get("failed_at")},
        )

    async def _count_rejection(self, code: str) -> None:
        try:
            await self._count("coordination_transactions_refused_total", {"code": code})
        except Exception as error:
            # A collector may know only the counters of the original interface.
            if not self._has_warned:
                self._has_warned = True
                logger.warning("the metrics collector cannot count rejected requests: %r", error)

    async def _handle_deadlock_detected(self, event: _Event) -> None:
        await self._count("coordination_deadlocks_detected_total")
        victim, cycle = event.get("victim_transaction"), event.get("deadlock_cycle")
        logger.warning("deadlock detected, victim: %s, cycle: %s", victim, cycle)
        if self._service_alerts():
            return
        await self._alert(
            "medium",
            "Deadlock Detected",
            f"Deadlock detected, aborting transaction: {victim}",
            {"deadlock_cycle": cycle},
        )

    async def _handle_partition_detected(self, event: _Event) -> None:
        await self._count("coordination_partitions_detected_total")
        node, unreachable = event.get("node_id"), event.get("unreachable")
        logger.error("node %s cannot reach a majority; unreachable: %s", node, unreachable)
        await self._alert(
            "high",
            "Partition Detected",
            f"Node {node} cannot reach a majority of the cluster; unreachable: {unreachable}",
            {"node_id": node, "unreachable": unreachable},
        )

    def _counts(self) -> bool:
        """Whether there is a collector that the service is not already reporting to."""
        service: Any = self.coordination_service
        if self.metrics is None or getattr(service, "metrics", None) is not self.metrics:
            return self.metrics is not None
        config = getattr(async_of(service), "_service_config", None)
        # A custom implementation of the interface is assumed not to record metrics.
        return not (isinstance(config, CoordinationConfig) and config.monitoring.metrics_enabled)

    def _service_alerts(self) -> bool:
        """Whether the service sends its failures and deadlocks to the same alerting service."""
        service: Any = async_of(self.coordination_service)
        is_ours = isinstance(getattr(service, "_service_config", None), CoordinationConfig)
        return is_ours and service._service_alerting is self.alerting

    async def _count(self, name: str, labels: dict[str, str] | None = None) -> None:
        if not self._counts():
            return
        if labels is None:
            await awaited(self.metrics.increment_counter(name))
        else:
            await awaited(self.metrics.increment_counter(name, labels=labels))

    async def _alert(
        self, severity: str, title: str, message: str, details: dict[str, Any]
    ) -> None:
        if self.alerting is None:
            return
        sent = self.alerting.send_alert(
            severity=severity, title=title, message=message, details=details
        )
        if inspect.isawaitable(sent):
            await sent


keep_module_name(__name__)
