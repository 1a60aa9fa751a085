"""A service for the lifespan of a Starlette app. For FastAPI, see `unanimity.contrib.fastapi`.

    app = Starlette(routes=routes, lifespan=service_lifespan(make_service))

    async def create(request):
        async with service_of(request).transaction() as tx: ...

Invariants: each start of the application gets a new service, on the event loop that runs the
application; an unavailable server never makes a worker exit, because uvicorn and gunicorn would
then stop all other workers too.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

from starlette.requests import HTTPConnection

from .._base.contexts import asynccontextmanager
from .._base.timeouts import awaited
from .._exceptions import InvalidUse
from .._service import CoordinationService
from .._service.running import running

__all__ = ["service_lifespan", "service_of"]

_STATE = "unanimity_service"


def service_lifespan(
    make_service: Callable[[], CoordinationService | Awaitable[CoordinationService]],
    *,
    drain_seconds: float | None = None,
) -> Callable[[Any], AbstractAsyncContextManager[dict[str, Any]]]:
    """Return a Starlette or FastAPI `lifespan` that starts and closes a `CoordinationService`.

    `make_service` is your function that creates the service. It is called each time the application
    starts. The service is started before the first request, and closed after the last one.

    The application starts even if a store's server is unavailable. Transactions that need that
    store are aborted until the server is back.

    If a store cannot be opened for any other reason, or a PostgreSQL journal is unreachable, the
    application still starts, but the service does not. The service keeps trying in the background.
    Until it succeeds, each use of the service raises the error that prevents it from starting.

    At shutdown, running steps get `drain_seconds` to finish. If you omit that argument, the
    service's setting `timeouts.drain_seconds` applies. You can nest this lifespan inside your own:

        @asynccontextmanager
        async def lifespan(app):
            async with service_lifespan(make_service)(app) as state:
                yield {**state, "mine": 7}

    Examples:
        >>> from starlette.applications import Starlette
        >>> from unanimity.contrib.starlette import service_lifespan
        >>> def make_service():
        ...     return CoordinationService({"stock": MemoryStore("stock")}, journal="memory:")
        >>> app = Starlette(lifespan=service_lifespan(make_service))
    """
    if not callable(make_service):
        raise InvalidUse(
            "service_lifespan() expects a function that creates the service, got "
            f"{type(make_service).__name__}; each start of the application needs a new service"
        )
    is_number = isinstance(drain_seconds, (int, float)) and drain_seconds >= 0
    if drain_seconds is not None and not is_number:
        raise InvalidUse(f"drain_seconds must be a non-negative number, got {drain_seconds!r}")

    @asynccontextmanager
    async def lifespan(app: Any) -> AsyncIterator[dict[str, Any]]:
        service: Any = await awaited(make_service())
        if not isinstance(service, CoordinationService):
            kind = type(service)
            raise InvalidUse(
                "make_service() must return a unanimity.CoordinationService, got "
                f"{kind.__module__}.{kind.__qualname__} (plain `def` endpoints can use its "
                "`blocking` attribute)"
            )
        async with running(service, drain_seconds):
            yield {_STATE: service}

    return lifespan


def service_of(connection: HTTPConnection) -> CoordinationService:
    """Return the application's `CoordinationService`, given a request or a WebSocket.

    This is the service that `service_lifespan` has created.

    Examples:
        >>> from unanimity.contrib.starlette import service_of
        >>> async def history(request):                    # an endpoint
        ...     return len(await service_of(request).history())
    """
    service = connection.scope.get("state", {}).get(_STATE)
    if service is None:
        raise InvalidUse(
            "this application has no service: create it with "
            "lifespan=service_lifespan(make_service), or yield that lifespan's state from your "
            "own; in tests, use `with TestClient(app)`, because a TestClient runs the lifespan "
            "only as a context manager"
        )
    found: CoordinationService = service
    return found
