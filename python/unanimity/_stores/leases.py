"""The services of this process, and their leases on the objects that they use.

A service has its leases from its constructor until the end of its shutdown. They lapse if it is
garbage collected, or if its event loop is closed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakSet

from .._base.forks import live_members

if TYPE_CHECKING:
    from asyncio import Future


class StoreUser(Protocol):
    """The part of a service that stores depend on."""

    @property
    def stores(self) -> Mapping[str, Any]:
        """The stores by name."""

    def _is_live(self) -> bool: ...

    def _leased(self) -> list[object]: ...

    async def _wait_if_closing(self) -> Future[None] | None: ...


_services: WeakSet[StoreUser] = WeakSet()


def take_leases(service: StoreUser) -> None:
    """Register a new service."""
    _services.add(service)


def release_leases(service: StoreUser) -> set[int]:
    """Unregister a service, and return the ids of the objects that others still use."""
    _services.discard(service)
    return leased_by_others(service)


def leased_by_others(service: StoreUser) -> set[int]:
    """Return the ids of the objects that other services use."""
    others = (it for it in live_members(_services) if it is not service)
    return {id(it) for other in others for it in other._leased()}


async def close_after_services(part: object, close: Callable[[], Awaitable[object]]) -> None:
    """Close a component, but only after the closing services that use it.

    If one of their attempts outlasts the drain, this continues in the background.
    """
    from asyncio import wait

    from .._runtime.cleanup import run_later

    users = [it for it in live_members(_services) if id(part) in map(id, it._leased())]
    pending = [future for it in users if (future := await it._wait_if_closing()) is not None]

    async def close_later() -> None:
        await wait(pending)
        await close()

    if pending:
        run_later(close_later())
    else:
        await close()


def live_services() -> list[StoreUser]:
    """Return the services in this process that have been started and not closed."""
    return [service for service in live_members(_services) if service._is_live()]
