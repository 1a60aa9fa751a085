"""FastAPI integration: a service for the app's lifespan, and dependencies that inject it.

app = FastAPI(lifespan=service_lifespan(make_service))

@app.post("/orders")
async def create(service: Service):
    async with service.transaction() as tx: ...

@app.post("/plain")
def create_in_thread(service: BlockingService):
    with service.transaction() as tx: ...
"""

from __future__ import annotations

from typing import Annotated

from fastapi import Depends
from starlette.requests import HTTPConnection

from .. import sync
from .._service import CoordinationService
from .starlette import service_lifespan, service_of

__all__ = ["BlockingService", "Service", "get_service", "service_lifespan"]


async def get_service(connection: HTTPConnection) -> CoordinationService:
    """A FastAPI dependency that returns the service that `service_lifespan` has created.

    To use another service in a test, override this dependency in `app.dependency_overrides`.

    Examples:
        >>> from fastapi import FastAPI
        >>> from unanimity.contrib.fastapi import get_service
        >>> app = FastAPI()
        >>> app.dependency_overrides[get_service] = lambda: memory_service(["stock"])    # in a test
    """
    return service_of(connection)


Service = Annotated[CoordinationService, Depends(get_service)]
"""Annotate a parameter of an `async def` endpoint with this type to receive the service.

FastAPI then passes the `CoordinationService` that `service_lifespan` has created.
"""


async def _get_blocking_service(service: Service) -> sync.CoordinationService:
    return service.blocking


BlockingService = Annotated[sync.CoordinationService, Depends(_get_blocking_service)]
"""Annotate a parameter of a plain `def` endpoint with this type to receive the service.

You get a `unanimity.sync.CoordinationService`, whose methods you call without `await`.
"""
