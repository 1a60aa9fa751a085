"""The store operations that the tests use: put a value, undo that, and read the committed value.

The duties are the same for every store. Invariant: the tests use short strings as keys and values,
so that every store can hold them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from .._base.timeouts import awaited

Operation = dict[str, Any]


def put_value(key: str, value: str) -> Operation:
    """Return the put operation of the built-in key-value stores."""
    return {"type": "put", "key": key, "value": value}


def delete_value(key: str) -> Operation:
    """Return the delete operation of the built-in key-value stores."""
    return {"type": "delete", "key": key}


async def read_value(store: Any, key: str) -> str | None:
    """Read a value with the store's `get(key)`, which may be async or sync. Bytes are decoded."""
    value = await awaited(store.get(key))
    if value is None:
        return None
    return value.decode() if isinstance(value, bytes) else str(value)


@dataclass(frozen=True)
class StoreWords:
    """Tells `check_store` how to write and read a value in your store.

    Each field is a function. The defaults fit the built-in key-value stores, which have the
    operations "put" and "delete", and a `get` method.

    `put(key, value)` and `undo(key)` return operations, as JSON-serializable dicts. `undo` returns
    the operation that undoes a put on a key that had no value. If the store's
    `compensate_operation` can undo a put without being given such an operation, set `undo` to None.
    `read(store, key)` returns the committed value as a string, or None, and may be async.
    `bad(key)` returns an operation that the store must reject.

    Examples:
        >>> from unanimity.testing import StoreWords, acheck_store
        >>> words = StoreWords(put=lambda key, value: {"type": "put", "key": key, "value": value})
        >>> report = await acheck_store(MemoryStore, "stock", words=words, only=["commit"])
        >>> report.is_kept
        True
    """

    put: Callable[[str, str], Operation] = put_value
    undo: Callable[[str], Operation] | None = delete_value
    read: Callable[[Any, str], Any] = read_value
    bad: Callable[[str], Operation] = lambda key: {"type": "no-such-operation", "key": key}
