"""Closes each store and component of a service once, even if closing another one raises.

By this point the engine has shut down and closed the native stores. Invariant: a store that is
shared with another service in this process stays open until that service is closed too.
"""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from .._base.log import logger
from .._base.timeouts import with_timeout
from .._runtime import bridge
from .._runtime.cleanup import run_later
from .._runtime.threads import NoThread
from .._stores import PythonStore
from .._stores.in_use import live_services, unregister
from .adapters import store_for_engine

if TYPE_CHECKING:
    from .service import ServiceCore

__all__ = ["close_parts", "close_stores", "finish_later", "warn_of_unclosed"]

_LOG = logger("unanimity")
# The timeout for closing one store.
_CLOSE_TIMEOUT_SECONDS = 30.0


def warn_of_unclosed(service: ServiceCore) -> None:
    """Emit a ResourceWarning, as Python does for an unclosed file."""
    warnings.warn(
        f"a service with {', '.join(map(repr, service.stores)) or 'no stores'} was never closed; "
        "use `async with`, or call close(), which also waits for running coordinations",
        ResourceWarning,
        stacklevel=3,
        source=service,
    )


async def close_parts(parts: list[Any]) -> None:
    """Close the components that a service created, in reverse order. Raises the first error."""
    errors = []
    while parts:
        part = parts.pop()
        if part is not None:
            try:
                await part.close()
            except Exception as error:
                errors.append(error)
    if errors:
        raise errors[0]


async def close_stores(service: ServiceCore) -> None:
    """Close the stores that are implemented in Python, logging any exceptions."""
    unregister(service)
    in_use = {id(store) for other in live_services() for store in other.stores.values()}
    closing: dict[int, PythonStore] = {}
    for name, store in service.stores.items():
        adapted = store_for_engine(name, store)
        if isinstance(adapted, PythonStore) and id(store) not in in_use:
            closing[id(store)] = adapted
    await asyncio.gather(*map(_close_store, closing.values()))


async def _close_store(store: PythonStore) -> None:
    if "close" not in store.methods:
        return
    close, is_async = store.methods["close"]
    try:
        ended = close() if is_async else _close_in_thread(close)
        await with_timeout(ended, _CLOSE_TIMEOUT_SECONDS)
    except Exception as error:
        message = "store '%s': close() raised %s: %s"
        extra = {"store": store.name, "coordination_id": None, "code": None}
        _LOG.error(message, store.name, type(error).__name__, error, exc_info=error, extra=extra)


async def _close_in_thread(close: Callable[[], Any]) -> None:
    try:
        await bridge.in_thread(close)
    except NoThread:
        close()


def finish_later(rest: Coroutine[Any, Any, None]) -> None:
    """Finish closing a service in the background, once its last step has finished."""
    _LOG.warning(
        "the service has a step that is still running and cannot be cancelled; no other process "
        "takes over its saga or run until it ends or this process exits"
    )
    run_later(rest)
