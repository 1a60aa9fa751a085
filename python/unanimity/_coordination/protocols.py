"""Structural types for the objects that are passed to a service.

These are for type checkers only. Invariant: a protocol requires only the members that the service
uses.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from .._engine import Coordinator


class EventPublisher(Protocol):
    """An event bus."""

    def publish_event(self, event: dict[str, Any], /) -> object:
        """Publish an event. May be sync or async."""


class MetricsRecorder(Protocol):
    """A metrics collector."""

    def increment_counter(self, name: str, /, *, labels: dict[str, str] = ...) -> object:
        """Increment a counter."""

    def record_histogram(self, name: str, value: float, /) -> object:
        """Record one observation."""


class AlertSender(Protocol):
    """An alerting service."""

    def send_alert(
        self, *, severity: str, title: str, message: str, details: dict[str, Any]
    ) -> object:
        """Send one alert. May be sync or async."""


class ControlEndpoint(Protocol):
    """The control endpoint of a service."""

    url: str | None

    def close(self) -> None:
        """Stop listening."""


class Workflow(Protocol):
    """A function decorated with `@durable.workflow`."""

    store_name: str


class WorkflowHost(Protocol):
    """Runs the workflows of a service."""

    settings: dict[str, float]
    is_closing: bool
    """Once this is set, no step starts, and no failure counts."""

    @property
    def stores(self) -> Mapping[str, Any]:
        """The participants that run the workflows, by name."""

    @property
    def known(self) -> Mapping[str, Any]:
        """The registered workflows, by name."""

    def for_engine(self) -> dict[str, Any]:
        """Return the participants, adapted for the engine."""

    def check_schedules(self) -> None:
        """Note the schedules that wait for the clock, in the background, if a check is due."""

    def operation_to_start(
        self, workflow: Any, args: tuple[Any, ...], kwargs: dict[str, Any], run_id: str, /
    ) -> tuple[str, str, dict[str, Any]]:
        """Return the store, type and fields of an operation that starts a run."""

    def operation_to_send(
        self, run_id: str, topic: str, value: Any, message_id: str, /
    ) -> tuple[str, str, dict[str, Any]]:
        """Return the store, type and fields of an operation that sends a message to a run."""

    async def check_eventual(self, operations: list[dict[str, Any]], /) -> None:
        """Raise `InvalidRequest` if an eventual request has a start that can no longer happen."""

    async def send(self, run_id: str, topic: str, value: Any, message_id: str | None, /) -> bool:
        """Send a message to a run. Returns False if the run has finished."""

    def attach(self, coordinator: Coordinator, /) -> None:
        """Use the service's coordinator, which is about to start."""

    def stop(self) -> None:
        """Stop driving runs. Called before the engine closes."""

    def keep_only(self, queues: Iterable[str], /) -> None:
        """Execute only the workflows that use one of these queues. Called before the start."""

    async def close(self) -> None:
        """Release all resources. Called after the engine has closed."""
