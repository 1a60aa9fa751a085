"""Periodically evaluates the alert rules for a service, and sends the resulting alerts.

On its first run, it also searches the journal for coordinations that no process can finish, and
reports them once.

The watch is an event loop timer, so a loop that is discarded between readings leaves no task
behind. It holds only a weak reference to the service, so a discarded service is freed. Invariant:
errors here are logged and never affect an outcome.
"""

from __future__ import annotations

import asyncio
import os
import socket
import weakref
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from .. import _engine
from .._base.forks import cached_property
from .._base.log import logger
from .._config import ConfigSection
from .._exceptions import ServiceClosed
from .alerting import ALERT_LOGGER
from .health import Health

if TYPE_CHECKING:
    from .alert_rules import Alert, AlertRules
    from .history.census import Census

_log = logger(ALERT_LOGGER)
_T = TypeVar("_T")

# The number of rows to convert before yielding to the event loop.
_ROWS_PER_BATCH = 16
# The maximum number of open coordinations to search.
_SEARCHED_MAX = 10_000


class Watched(NamedTuple):
    """Reads a service's state. The functions take the service, so that none keeps it alive."""

    coordinator: Callable[[Any], _engine.Coordinator | None]
    journal: Callable[[Any], str | None]
    participants: Callable[[Any], Collection[str]]
    repaired: Callable[[Any, float], Awaitable[int] | None] = lambda service, seconds: None
    note_stalls: Callable[[Any], object] = lambda service: None


class _Response(asyncio.Future[_T]):
    """A future whose error asyncio does not log if the loop ends before its callbacks run."""

    def set_exception(self, exception: type | BaseException, /) -> None:
        """Fail, and mark the error as retrieved."""
        super().set_exception(exception)
        self.exception()


def _has_failed(gathered: asyncio.Future[Any]) -> bool:
    return any(isinstance(it, BaseException) for it in gathered.result())


class AlertWatch:
    """Evaluates the alert rules for one service, from `start` to `stop`."""

    def __init__(
        self,
        service: Any,
        read: Watched,
        settings: ConfigSection,
        node_id: str | None,
        health: Health | None = None,
    ) -> None:
        """`settings` is `monitoring.alerts`. The watch ends when the service is discarded."""
        self._service, self._read, self._settings = weakref.ref(service), read, settings
        self._health = health or Health(service, read.coordinator)
        self._has_searched_journal = False
        self._interval: float = settings.evaluation_interval_seconds
        self._source: dict[str, Any] = {"host": socket.gethostname(), "pid": os.getpid()}
        if node_id is not None:
            self._source["node"] = node_id
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False
        self._last_error = ""
        self._runs: tuple[Census, list[str]] | None = None
        """The latest census, and the ids of some parked runs."""
        self._is_counting = False
        self._repaired = 0

    def _coordinator(self) -> _engine.Coordinator | None:
        service = self._service()
        return None if service is None else self._read.coordinator(service)

    @cached_property
    def _journal(self) -> str | None:
        """The value of `--journal` in suggested commands."""
        service = self._service()
        journal = None if service is None else self._read.journal(service)
        return None if journal is None else _engine.without_secrets(journal)

    @cached_property
    def _rules(self) -> AlertRules:
        """The rules, created on the first reading."""
        from .alert_rules import AlertRules

        return AlertRules(self._settings, self._journal)

    def firing(self) -> dict[str, str]:
        """Return the message of each firing alert, by title."""
        return self._rules.messages()

    def start(self) -> None:
        """Schedule the next reading after the interval."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(self._interval, self._request_reading)

    def stop(self) -> None:
        """Stop the watch. Idempotent."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _request_reading(self) -> None:
        coordinator = self._coordinator()
        if self._is_stopped or coordinator is None:
            return
        future: _Response[dict[str, Any]] = _Response()
        future.add_done_callback(self._evaluate)
        settings = self._settings
        # Younger coordinations are not counted.
        age = min(
            settings.in_doubt_age_threshold_seconds, settings.undelivered_age_threshold_seconds
        )
        try:
            coordinator.read_alerts(age, future)
            self._count_runs(coordinator.runs())
        except ServiceClosed:
            # The service has not started yet, or is closed.
            self.start()
            return
        if (service := self._service()) is not None:
            self._read.note_stalls(service)
        # A later reading has the results.
        self._health.refresh()
        if not self._has_searched_journal:
            self._has_searched_journal = True
            self._find_missing_stores(coordinator)

    def _count_runs(self, runs: _engine.Runs) -> None:
        """Take a census for the next evaluation, which must not wait for a journal that hangs."""
        service = self._service()
        if self._is_counting or service is None:
            return
        from .history.census import UNLIMITED, Census

        def keep(both: asyncio.Future[Any]) -> None:
            self._is_counting = False
            # A separate rule reports the errors of the journal.
            if not _has_failed(both):
                ids = [it["id"] for it in parked.result().take(_ROWS_PER_BATCH)]
                self._runs = Census(census.result(), UNLIMITED), ids
                self._repaired = sum(both.result()[2:])

        census, parked = _Response[dict[str, Any]](), _Response[_engine.Rows]()
        runs.census(["parked"], UNLIMITED, census)
        runs.list({"states": ["parked"], "limit": _ROWS_PER_BATCH}, parked)
        self._is_counting = True
        repairs = None
        if self._repaired or "high_failure_rate" in self._rules.firing:
            # A failure enters the window only with the next reading.
            repairs = self._read.repaired(service, self._settings.window_seconds + self._interval)
        reads: list[Awaitable[Any]] = [census, parked, *filter(None, [repairs])]
        asyncio.gather(*reads, return_exceptions=True).add_done_callback(keep)

    def _find_missing_stores(self, coordinator: _engine.Coordinator) -> None:
        """Report open coordinations of dead processes if this service lacks one of their stores."""
        from .._base.workflow_names import store_name, workflows_in
        from .alert_rules import Alert
        from .history.missing_stores import find_missing_stores
        from .history.records import CoordinationRecord, history_filter

        loop = asyncio.get_running_loop()
        rows, status = _Response[_engine.Rows](), _Response[dict[str, Any]]()

        def judge(both: asyncio.Future[Any]) -> None:
            # An error here is a journal error, which a separate rule reports.
            if self._is_stopped or _has_failed(both):
                return
            alive = status.result()["instances_alive"]
            read(alive, [])

        def read(alive: list[str], records: list[CoordinationRecord]) -> None:
            # Convert a few rows at a time, to avoid blocking the event loop.
            some = rows.result().take(_ROWS_PER_BATCH)
            records += map(CoordinationRecord.from_engine, some)
            if some:
                loop.call_soon(read, alive, records)
                return
            # Other processes may have the workflows. The engine logs those that none has.
            names = {it for one in records for it in workflows_in(one.participating_stores)}
            service = self._service()
            stores = () if service is None else self._read.participants(service)
            found = find_missing_stores(
                (one for one in records if one.owner not in alive),
                [*stores, *map(store_name, names)],
            )
            if found is not None:
                details = {"coordination_ids": list(found.ids), "stores": list(found.stores)}
                journal = self._journal
                message = found.text(**({} if journal is None else {"journal": journal}))
                self._send(Alert("high", "A store is missing", message, details))

        asyncio.gather(rows, status, return_exceptions=True).add_done_callback(judge)
        chosen = history_filter(None, None, None, None, _SEARCHED_MAX, only_open=True, outline=True)
        with suppress(ServiceClosed):
            coordinator.history(chosen, rows)
            coordinator.journal_status(status)

    def _evaluate(self, future: asyncio.Future[dict[str, Any]]) -> None:
        if self._is_stopped or future.cancelled():
            return
        from .alert_rules import Reading

        try:
            now = asyncio.get_running_loop().time()
            engine = self._coordinator()
            reading = Reading.from_engine(future.result(), engine.outages() if engine else ())
            if engine is not None:
                reading = reading.with_health(self._health.problems())
            if self._runs is not None:
                reading = replace(reading.with_runs(*self._runs), repaired=self._repaired)
            for alert in self._rules.evaluate(now, reading):
                self._send(alert)
            self._last_error = ""
        except ServiceClosed:
            # The engine has shut down, with the loop or at interpreter exit.
            return
        except Exception as error:
            self._report_failure(error)
        self.start()

    def _send(self, alert: Alert) -> None:
        coordinator = self._coordinator()
        fields = {**vars(alert), "details": {**alert.details, **self._source}}
        if coordinator is None or not coordinator.alert(fields):
            _log.warning("%s: %s (the alerting service is too slow)", alert.title, alert.message)

    def _report_failure(self, error: Exception) -> None:
        """Report an error once rather than at every interval, in case the engine has failed."""
        from .alert_rules import Alert

        error_text = f"{type(error).__name__}: {error}"
        if error_text == self._last_error:
            return
        self._last_error = error_text
        details = {"alert": "cannot_look", "state": "firing"}
        message = f"the alert rules cannot read the service's state: {error_text}"
        self._send(Alert("high", "The service cannot be monitored", message, details))
