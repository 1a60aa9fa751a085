"""A registry of this process's services, used to look up stores by name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakSet

from .._base.weak import live_members

if TYPE_CHECKING:
    from .operations import FieldCheck


class StoreUser(Protocol):
    """The part of a service that stores depend on."""

    _field_check: FieldCheck

    @property
    def stores(self) -> Mapping[str, Any]:
        """The stores by name."""

    def _is_live(self) -> bool: ...


_services: WeakSet[StoreUser] = WeakSet()


def register(service: StoreUser) -> None:
    """Register a service, so that its stores stay open until it is closed."""
    _services.add(service)


def unregister(service: StoreUser) -> None:
    """Unregister a service that is closing."""
    _services.discard(service)


def live_services() -> list[StoreUser]:
    """Return the services in this process that have been started and not closed."""
    return [service for service in live_members(_services) if service._is_live()]
