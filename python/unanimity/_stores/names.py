"""Resolves store objects to the names under which a service has registered them.

A store object has its own name, which is used in messages. Operations use the name that the service
has for it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from .._base.arguments import checked_text
from .._base.module_names import keep_module_name
from .._engine import key_text
from .._exceptions import InvalidRequest
from .._runtime.blocking import async_of
from .leases import live_services


class StoreName(str):
    """The name of a store that was passed as an object. `name_in` resolves it for a service."""

    __slots__ = ("store",)
    store: Any

    @classmethod
    def of(cls, store: Any, stores: Mapping[str, Any] | None = None) -> StoreName:
        """Return the name that `store` has in a service's `stores`.

        Without `stores`, use its name in any service of this process, and fall back to the store's
        own name.
        """
        known = _unwrapped(store)
        made = cls(_likely_name(known) if stores is None else name_in(stores, known))
        made.store = known
        return made


def _unwrapped(store: Any) -> Any:
    """Unwrap a blocking store, or a store that a test has wrapped."""
    known = async_of(store)
    return getattr(known, "__dict__", {}).get("__wrapped__", known)


def _likely_name(known: Any) -> str:
    for service in live_services():
        for name, store in service.stores.items():
            if store is known or _unwrapped(store) is known:
                return name
    return str(known.store_name)


def name_in(stores: Mapping[str, Any], store: object) -> str:
    """Return the name of a store, given either the object or the name itself."""
    if isinstance(store, str):
        if store in stores:
            return store
        raise InvalidRequest(f"unknown store {store!r}; this service has {_listed(stores)}")
    # This runs for every operation, so try the common case first: the object is not wrapped.
    names = [name for name, other in stores.items() if other is store]
    if not names:
        known = _unwrapped(store)
        names = [name for name, other in stores.items() if _unwrapped(other) is known]
    if len(names) == 1:
        return names[0]
    if hasattr(stores, "name_of"):
        # A replay test has no stores.
        return str(stores.name_of(store))
    if names:
        raise InvalidRequest(
            f"{store!r} is registered under several names in this service; pass one of "
            f"{_listed(names)}"
        )
    raise InvalidRequest(
        f"{store!r} is not a store of this service, which has {_listed(stores)}; pass one of "
        "these names, or the object that the service was created with"
    )


def offered_by(
    stores: Mapping[str, Any], store: object, add: Callable[[str, str, dict[str, Any]], str]
) -> Any:
    """Return a store's operations as methods that call `add` with the store's name."""
    name = store if type(store) is str and store in stores else name_in(stores, store)
    offer = getattr(stores[name], "operations_for", None)
    offered = None if offer is None else offer(partial(add, name))
    if offered is None:
        raise InvalidRequest(
            f"the store '{name}' does not provide its operations as methods; use add({name!r}, "
            "...), or implement operations_for() on the store"
        )
    return offered


def _listed(names: Mapping[str, Any] | list[str]) -> str:
    return ", ".join(repr(name) for name in names) or "none"


keep_module_name(__name__)


def checked_key(key: object, name: str) -> str:
    """Return the text under which the engine locks and lists a key of an operation."""
    if type(key) is str:
        return checked_text(key, name, None)
    if (text := key_text(key)) is None:
        raise TypeError(f"{name} must be a str, or another value that names a key, got {key!r}")
    return text
