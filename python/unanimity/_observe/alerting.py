"""The alerting service that writes alerts to the log.

Invariant: an alert is logged even if its severity is unknown.
"""

from __future__ import annotations

import logging
import sys
from typing import Any

from .._base.formatting import plain
from .._base.log import logger as logger_of
from .._base.module_names import keep_module_name
from .metrics import IAlertingService

ALERT_LOGGER = "unanimity.alerts"
"""The logger for alerts, and for errors in sending them."""

_LEVELS = {
    "info": logging.INFO,
    "low": logging.INFO,
    "medium": logging.WARNING,
    "high": logging.ERROR,
    "critical": logging.CRITICAL,
}


def level_of(severity: str) -> int:
    """Return the log level for a severity, or WARNING if the severity is unknown."""
    return _LEVELS.get(str(severity).lower(), logging.WARNING)


def _has_only_null_handlers(found: logging.Logger) -> bool:
    """Whether the logger has only `NullHandler`s, the default for a library's logger."""
    handlers: list[logging.Handler] = []
    above: logging.Logger | None = found
    while above is not None:
        handlers += above.handlers
        above = above.parent if above.propagate else None
    return bool(handlers) and all(isinstance(known, logging.NullHandler) for known in handlers)


class LogAlerting(IAlertingService):
    """An alerting service that logs alerts: "high" as ERROR, "medium" as WARNING, "info" as INFO.

    Each log record has the attributes `severity`, `title` and `details`, for handlers that forward
    alerts.

    Examples:
        >>> service = CoordinationService({"stock": MemoryStore()}, journal="memory:",
        ...                               alerting_service=LogAlerting("shop.alerts"))
    """

    def __init__(self, logger: str | logging.Logger = ALERT_LOGGER) -> None:
        """Log to `logger`, which is a Logger or the name of one."""
        if not isinstance(logger, (str, logging.Logger)):
            raise TypeError(f"logger must be a name or a Logger, got {type(logger).__name__}")
        self.logger = logger_of(logger) if isinstance(logger, str) else logger

    async def send_alert(
        self, severity: str, title: str, message: str, details: dict[str, Any]
    ) -> None:
        """Write an alert to this object's logger, at the level that matches its `severity`.

        If no logging handler is configured, "high" and "medium" alerts are also printed to stderr.
        """
        level = level_of(severity)
        if level >= logging.WARNING and _has_only_null_handlers(self.logger):
            print(f"{plain(title)}: {plain(message)}", file=sys.stderr)
        self.logger.log(
            level,
            "%s: %s",
            plain(title),
            plain(message),
            extra={"severity": severity, "title": title, "details": details},
        )

    def __repr__(self) -> str:
        return f"LogAlerting({self.logger.name!r})"


keep_module_name(__name__)
