"""The interfaces of metrics collectors and alerting services.

The built-in collector is in `prometheus`. Invariant: neither interface is called on the commit
path, and their exceptions never affect an outcome.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

from .._base.module_names import keep_module_name


class IMetricsCollector(ABC):  # noqa: B024
    """Implement this interface to receive a service's metrics, as its `metrics_collector`.

    Examples:
        >>> class Totals(IMetricsCollector):
        ...     totals = {}
        ...     def increment_counter(self, name, value=1, labels=None):
        ...         self.totals[name] = self.totals.get(name, 0) + value
        ...     def record_histogram(self, name, value, labels=None):
        ...         pass
        ...     def set_gauge(self, name, value, labels=None):
        ...         pass
        >>> service = CoordinationService({"stock": MemoryStore()}, metrics_collector=Totals(),
        ...                               journal="memory:")
    """

    if TYPE_CHECKING:
        # The service passes only what a collector accepts, so an override may have fewer arguments.

        @abstractmethod
        def increment_counter(self, name: str, *args: Any, **kwargs: Any) -> None:
            """Add `value` to the counter metric called `name`."""

        @abstractmethod
        def record_histogram(self, name: str, value: float, *args: Any, **kwargs: Any) -> None:
            """Record one observation in a histogram."""

    else:

        @abstractmethod
        def increment_counter(
            self, name: str, value: float = 1, labels: dict[str, str] | None = None
        ) -> None:
            """Add `value` to the counter metric called `name`.

            Args:
                name: The counter's name.
                value: The amount to add.
                labels: The label values that select one series of the counter.
            """

        @abstractmethod
        def record_histogram(
            self, name: str, value: float, labels: dict[str, str] | None = None
        ) -> None:
            """Record one observation in a histogram.

            Args:
                name: The histogram's name.
                value: The observation, such as a duration in seconds.
                labels: The label values that select one series of the histogram.
            """

    # Not abstract, so that a collector can implement only the first two methods.
    def set_gauge(  # noqa: B027
        self, name: str, value: float, labels: dict[str, str] | None = None
    ) -> None:
        """Set the gauge `name` to `value`. A gauge is a metric that can go up and down."""


class IAlertingService(ABC):
    """Implement this interface to receive a service's alerts, as its `alerting_service`.

    Examples:
        >>> class Mail(IAlertingService):
        ...     async def send_alert(self, severity, title, message, details):
        ...         print(severity, title)
        >>> service = CoordinationService({"stock": MemoryStore()}, journal="memory:",
        ...                               alerting_service=Mail())
    """

    @abstractmethod
    async def send_alert(
        self, severity: str, title: str, message: str, details: dict[str, Any]
    ) -> None:
        """Deliver one alert to your operators. The service calls this method for each alert.

        Args:
            severity: "high" (act now), "medium" (investigate) or "info" (resolved).
            title: A short name for the problem.
            message: What is wrong, and how to fix it.
            details: Machine-readable values, such as the ids of the affected coordinations.
        """


keep_module_name(__name__)
