"""Long operations that a running service performs for the command line.

One request starts an operation, and later requests poll for its result. Invariants: each result or
error is delivered once; a result that is never collected is evicted by newer ones.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import asdict
from secrets import token_hex
from threading import Lock
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from ..._coordination.internals import Internals
from ..._exceptions import InvalidRequest, ServiceClosed

if TYPE_CHECKING:
    from ..._governance.service import AuditedService
    from .workflow_actions import Report

_Answer = TypeVar("_Answer")
# The result of an operation, and its latest progress, if any.
_Begun = tuple[concurrent.futures.Future[Any], deque[dict[str, Any]]]

_KEPT_MAX = 100
_PROGRESS_SECONDS = 0.25


_KINDS: Mapping[str, Callable[..., Awaitable[Any]]] = {
    "compare": lambda service, **options: service.compare(**options),
    "erase": lambda service, **options: service.erase(**options),
    "recover": lambda service: service.recover(),
    "remove_old": lambda service, age: Internals(service).remove_finished(age),
    "send": lambda service, run_id, topic, value, id: service.send(run_id, topic, value, id=id),
}


def submit(
    coroutine: Coroutine[Any, Any, _Answer], loop: asyncio.AbstractEventLoop
) -> concurrent.futures.Future[_Answer]:
    """Start a coroutine on a service's event loop, from another thread."""
    try:
        return asyncio.run_coroutine_threadsafe(coroutine, loop)
    except RuntimeError as error:
        coroutine.close()
        raise ServiceClosed("the event loop of the service is closed") from error


def follow(
    poll: Callable[[], dict[str, Any]], cancel: Callable[[], object], report: Report | None
) -> Any:
    """Wait for the result of an operation. Ctrl-C, or an error from `report`, cancels it."""
    is_reporting = False
    try:
        while not (answer := poll())["is_done"]:
            if report is not None and answer.get("progress") is not None:
                is_reporting = True
                report(answer["progress"])
                is_reporting = False
    except BaseException as error:
        if is_reporting or isinstance(error, KeyboardInterrupt):
            # Its result may just have been delivered.
            with suppress(InvalidRequest):
                cancel()
        raise
    return answer["result"]


class Work:
    """The operations that a service has started for the command line."""

    def __init__(self) -> None:
        """Create an empty set of operations."""
        self._lock = Lock()
        self._started: OrderedDict[str, _Begun] = OrderedDict()

    def begin(
        self,
        kind: str,
        arguments: dict[str, Any],
        service: AuditedService,
        loop: asyncio.AbstractEventLoop,
    ) -> str:
        """Start an operation on the service's event loop. Returns the key for its result."""
        from .workflow_actions import OPERATIONS, operate

        if kind not in _KINDS and kind not in OPERATIONS:
            raise InvalidRequest(
                f"this service does not support {kind!r}; upgrade unanimity in the service's "
                "process"
            )
        progress: deque[dict[str, Any]] = deque(maxlen=1)

        async def run() -> Any:
            if kind in OPERATIONS:
                return await operate(service, kind, arguments, progress.append)
            result = await _KINDS[kind](service, **arguments)
            # A comparison, a receipt or a report is sent as its fields.
            return asdict(result) if hasattr(result, "__dataclass_fields__") else result

        begun = submit(run(), loop)
        key = token_hex(8)
        with self._lock:
            self._started[key] = begun, progress
            if len(self._started) > _KEPT_MAX:
                self._started.popitem(last=False)
        return key

    def result(self, key: str, wait_seconds: float) -> dict[str, Any]:
        """Wait up to `wait_seconds` seconds. If `is_done` is true, `result` holds the result.

        Otherwise `progress` holds the latest progress. If there is any, the wait is short.
        """
        (begun, progress), end = self._of(key), monotonic() + wait_seconds
        while not concurrent.futures.wait([begun], _PROGRESS_SECONDS).done:
            if progress or monotonic() >= end:
                return {"is_done": False, "progress": progress[-1] if progress else None}
        self._forget(key)
        try:
            return {"is_done": True, "result": begun.result()}
        except concurrent.futures.CancelledError as error:
            raise ServiceClosed("the event loop of the service is shutting down") from error

    def cancel(self, key: str) -> None:
        """Cancel an operation whose result is no longer needed."""
        self._of(key)[0].cancel()
        self._forget(key)

    def _of(self, key: str) -> _Begun:
        with self._lock:
            begun = self._started.get(key)
        if begun is None:
            raise InvalidRequest(
                "this service has no record of the operation; the service may have restarted, or "
                "the result may have been fetched already"
            )
        return begun

    def _forget(self, key: str) -> None:
        with self._lock:
            self._started.pop(key, None)
