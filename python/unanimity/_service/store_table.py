"""`service.stores`: a dict that rejects the changes that a running service would not follow.

The engine binds each name to its store when it starts, so that a decision reaches the store that
has prepared.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from .._exceptions import InvalidUse

_ABSENT = object()


def _checked(method: Any) -> Any:
    """Wrap a method that changes a dict, so that the table can reject the change first."""

    def change(self: StoreTable, /, *args: Any, **kwargs: Any) -> Any:
        changed = dict(self)
        result = method(changed, *args, **kwargs)
        self.replace(changed)
        return self if result is changed else result

    return change


class StoreTable(dict[str, Any]):
    """The stores of a service by name."""

    def __init__(
        self, stores: Mapping[str, Any], accept: Callable[[dict[str, Any]], dict[str, Any]]
    ) -> None:
        """`accept` gets the entries after a change. It returns those to keep, or raises."""
        super().__init__(stores)
        self._accept = accept

    def replace(self, stores: Any) -> None:
        """Replace all entries."""
        accepted = self._accept(stores)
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


def reject_changes(before: Mapping[str, Any], after: Mapping[str, Any]) -> None:
    """Raise `InvalidUse` if a store was replaced or removed."""
    for name in changed_names(before, after):
        raise InvalidUse(
            f"the store '{name}' cannot be replaced or removed in service.stores, because the "
            "service has started and would keep calling it",
            hint="reconnect inside the store, or close the service and create another",
        )
