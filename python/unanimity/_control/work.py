"""Long operations that a running service performs for the command line.

One request starts an operation, and later requests poll for its result. Invariants: each result or
error is delivered once; a result that is never collected is evicted by newer ones.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict
from secrets import token_hex
from threading import Lock
from typing import TYPE_CHECKING, Any

from .._coordination.internals import Internals
from .._exceptions import InvalidRequest, ServiceClosed

if TYPE_CHECKING:
    from .._audit.service import AuditedService

_KEPT_MAX = 100


async def _compare(service: AuditedService, **arguments: Any) -> dict[str, Any]:
    """Return the fields of the comparison."""
    return asdict(await service.compare(**arguments))


async def _erase(service: AuditedService, **arguments: Any) -> dict[str, Any]:
    """Return the fields of the receipt."""
    return asdict(await service.erase(**arguments))


async def _recover(service: AuditedService) -> dict[str, list[str]]:
    """Return the fields of the report."""
    return vars(await service.recover())


async def _remove_old(service: AuditedService, age: float) -> None:
    """Remove coordinations that finished over `age` seconds ago from the stores and the journal."""
    await Internals(service).remove_finished(age)


async def _send(
    service: AuditedService, run_id: str, topic: str, value: Any, id: str | None
) -> bool:
    """Send a message, and return whether the run can still receive it."""
    return await service.send(run_id, topic, value, id=id)


_KINDS: Mapping[str, Callable[..., Awaitable[Any]]] = {
    "compare": _compare,
    "erase": _erase,
    "recover": _recover,
    "remove_old": _remove_old,
    "send": _send,
}


class Work:
    """The operations that a service has started for the command line."""

    def __init__(self) -> None:
        """Create an empty set of operations."""
        self._lock = Lock()
        self._started: OrderedDict[str, concurrent.futures.Future[Any]] = OrderedDict()

    def begin(
        self,
        kind: str,
        arguments: dict[str, Any],
        service: AuditedService,
        loop: asyncio.AbstractEventLoop,
    ) -> str:
        """Start an operation on the service's event loop. Returns the key for its result."""
        if kind not in _KINDS:
            raise InvalidRequest(
                f"this service does not support {kind!r}; upgrade unanimity in the service's "
                "process"
            )

        async def run() -> Any:
            return await _KINDS[kind](service, **arguments)

        coroutine = run()
        try:
            begun = asyncio.run_coroutine_threadsafe(coroutine, loop)
        except RuntimeError as error:
            coroutine.close()
            raise ServiceClosed("the event loop of the service is closed") from error
        key = token_hex(8)
        with self._lock:
            self._started[key] = begun
            if len(self._started) > _KEPT_MAX:
                self._started.popitem(last=False)
        return key

    def result(self, key: str, wait_seconds: float) -> dict[str, Any]:
        """Wait up to `wait_seconds` seconds. If `is_done` is true, `result` holds the result."""
        begun = self._of(key)
        if not concurrent.futures.wait([begun], wait_seconds).done:
            return {"is_done": False}
        self._forget(key)
        try:
            return {"is_done": True, "result": begun.result()}
        except concurrent.futures.CancelledError as error:
            raise ServiceClosed("the event loop of the service is shutting down") from error

    def cancel(self, key: str) -> None:
        """Cancel an operation whose result is no longer needed."""
        self._of(key).cancel()
        self._forget(key)

    def _of(self, key: str) -> concurrent.futures.Future[Any]:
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
