"""Lists the keys of stores, so that they can be compared and repaired."""

from __future__ import annotations

import os
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Iterable, Iterator
from itertools import islice
from typing import Any, Protocol, runtime_checkable

from .._base.timeouts import awaited
from .._runtime.bridge import in_thread

Keys = Iterable[str] | AsyncIterable[str] | Awaitable[Iterable[str]]
KEYS_PER_PAGE = 1000
# The file store's metadata directory.
_OWN_FOLDER = ".unanimity"


@runtime_checkable
class IKeyListing(Protocol):
    """Optional methods that a key-value store needs for `CoordinationService.compare`.

    The methods are `list_keys` and `get`. `StagedStore` provides both, so in a subclass of it you
    only need to add `read_keys`. SQL stores do not need these methods: you give `compare` a table
    and its key column instead, such as "facts.id".

    Examples:
        >>> stock = MemoryStore("stock")
        >>> isinstance(stock, IKeyListing)
        True
        >>> service = CoordinationService({"stock": stock}, journal="memory:")
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on(stock).put("lamp", 2)
        'lamp-1:0'
        >>> [page async for page in stock.list_keys()]
        [['lamp']]
    """

    def list_keys(self, prefix: str = "") -> AsyncIterator[list[str]]:
        """Yield the store's committed keys in batches, so that they need not all fit in memory.

        Keys can be in any order, and can appear more than once. The changes of transactions that
        have not committed yet must not affect the result. `prefix` is only a hint: a store may also
        yield keys that do not start with it.
        """

    async def get(self, key: str) -> Any:
        """Return the committed value of a key, or None if there is none."""


async def pages_of(keys: Keys) -> AsyncIterator[list[str]]:
    """Yield keys in pages. A synchronous iterator is advanced in threads."""
    source = await awaited(keys)
    if isinstance(source, AsyncIterable):
        page = []
        async for key in source:
            page.append(key)
            if len(page) == KEYS_PER_PAGE:
                yield page
                page = []
        source = page
    iterator = iter(source)
    while page := await in_thread(_next_page, iterator):
        yield page


def _next_page(iterator: Iterator[str]) -> list[str]:
    return list(islice(iterator, KEYS_PER_PAGE))


def keys_of_folder(root: str, prefix: str) -> Iterator[str]:
    """Yield the keys of a `FileStore`, skipping symbolic links and special files."""
    # Search only the directory that the prefix points to.
    start = prefix.rpartition("/")[0]
    waiting = [start]
    while waiting:
        folder = waiting.pop()
        try:
            entries = os.scandir(os.path.join(root, folder))  # noqa: PTH118
        except (FileNotFoundError, NotADirectoryError):
            # The directory was removed in the meantime.
            continue
        with entries:
            for entry in entries:
                key = f"{folder}/{entry.name}" if folder else entry.name
                if not folder and entry.name.lower() == _OWN_FOLDER:
                    continue
                if entry.is_dir(follow_symlinks=False):
                    waiting.append(key)
                elif entry.is_file(follow_symlinks=False) and _is_text(key):
                    yield key


def _is_text(key: str) -> bool:
    """Whether a file name is valid UTF-8, as every key is."""
    return not any("\udc80" <= character <= "\udcff" for character in key)
