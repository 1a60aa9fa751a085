"""`service.stores`: a dict that reports its changes to the service.

The engine binds each name to its store when it starts, so that a decision reaches the store that
has prepared. A later change is accepted, because a test may only be undoing its patch, but a
request that needs the changed store is rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from .._coordination.projection_waits import APPENDS
from .._exceptions import InvalidUse
from .._types import CoordinationRequest

_ABSENT = object()


def _checked(method: Any) -> Any:
    """Wrap a method that changes a dict, so that the service can validate the change first."""

    def change(self: StoreTable, /, *args: Any, **kwargs: Any) -> Any:
        changed = dict(self)
        result = method(changed, *args, **kwargs)
        self.replace(changed)
        return self if result is changed else result

    return change


class StoreTable(dict[str, Any]):
    """The stores of a service by name."""

    def __init__(
        self, stores: Mapping[str, Any], accept: Callable[[StoreTable, Any], dict[str, Any]]
    ) -> None:
        """`accept` gets the table and its new entries. It returns those to keep, or raises."""
        super().__init__(stores)
        self.accept = accept

    def replace(self, stores: Any) -> None:
        """Replace all entries."""
        accepted = self.accept(self, stores)
        dict.update(self, accepted)
        for name in self.keys() - accepted.keys():
            dict.__delitem__(self, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)

    __setitem__ = _checked(dict.__setitem__)
    __delitem__ = _checked(dict.__delitem__)
    __ior__ = _checked(dict.__ior__)
    clear = _checked(dict.clear)
    pop = _checked(dict.pop)
    popitem = _checked(dict.popitem)
    setdefault = _checked(dict.setdefault)
    update = _checked(dict.update)


def changed_names(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """List the stores that were replaced or removed."""
    return [name for name, store in before.items() if after.get(name, _ABSENT) is not store]


def reject_replaced(
    replaced: Mapping[str, Any], request: CoordinationRequest, *, is_in_given: bool = False
) -> None:
    """Raise `InvalidUse` if a request would reach a store that the program has replaced."""
    names = request.participating_stores
    for name, store in replaced.items():
        is_projection = request.coordination_type in APPENDS and hasattr(store, "apply_event")
        if not (is_projection or (isinstance(names, Collection) and name in names)):
            continue
        if is_in_given:
            raise InvalidUse(
                f"the store '{name}' was replaced in the dict that was passed to the service, "
                "which has made a copy and would keep calling the previous store",
                hint="change service.stores before the first call, or pass a copy of the dict",
            )
        raise InvalidUse(
            f"the store '{name}' was replaced or removed in service.stores after the service "
            "had started, and the service would keep calling the previous one",
            hint="put it back and reconnect inside the store, or create another service",
        )
