"""What a kind of part must do, and the kind for custom stores.

Each kind encodes its values as bytes, so that they can be measured, stored and compared exactly.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ..._base.forks import cached_property
from ..._engine import values_from_json, values_to_json
from ..._exceptions import InvalidRequest
from ..._runtime.bridge import in_thread
from ..._stores.staged.duties import in_thread as in_store_thread
from .scopes import Scope, scope_of_part
from .storage import Content

BYTES_MAX = 64 << 20
ITEMS_MAX = 100_000
Values = dict[str, bytes]
Operation = dict[str, Any]


class Budget:
    """Stops reading as soon as the parts of a block are too large."""

    def __init__(self, factor: int = 1) -> None:
        """Allow this multiple of the limits."""
        self._factor = factor
        self._bytes = BYTES_MAX * factor
        self.items = ITEMS_MAX * factor

    @property
    def used(self) -> float:
        """The share of the nearer limit that has been spent."""
        return 1 - min(self._bytes / BYTES_MAX, self.items / ITEMS_MAX) / self._factor

    def spend(self, size: int) -> None:
        """Count one value of this size."""
        self.check(size, 1)
        self._bytes -= size
        self.items -= 1

    def check(self, size: int, items: int) -> None:
        """Raise if this much would exceed a limit."""
        if size > self._bytes or items > self.items:
            raise InvalidRequest(
                f"the parts of the block exceed the limit of {self._factor * BYTES_MAX >> 20} MiB "
                f"or {self._factor * ITEMS_MAX} items; select less data, or use a transaction"
            )


class Kind(ABC):
    """Reads one part, and builds the operations that change it."""

    path: Path | None = None
    """Where the store is, if it is on this machine."""
    identity = ""
    """What else distinguishes the store from another one with its name."""
    layout: Any = None
    """What a restore needs besides the values, as JSON."""
    rank = 0
    """Parts are written in ascending order, after deletions in descending order."""
    is_saved = False
    """Whether it is opened for a restore, when its declaration can no longer change."""

    def __init__(self, name: str, store: Any, selection: dict[str, Any]) -> None:
        """Wrap a part of the store that the service knows by this name."""
        self.name = name
        self.store = store
        self.selection = selection

    def rejection(self, why: str) -> InvalidRequest:
        """Return the error for a part that a restore could not reproduce."""
        return InvalidRequest(f"cannot protect a part of '{self.name}': {why}", store=self.name)

    async def open(self, journal: Path) -> None:
        """Validate the selection, and find out where and how it is stored."""
        return

    async def relate(self, parts: Sequence[Kind]) -> None:
        """Check this part against all parts of its block, which have been opened."""
        return

    @cached_property
    def scope(self) -> Scope:
        """What an opened part may have in common with others."""
        return scope_of_part(self.name, self.store, self.selection)

    async def identify(self, *, adopts: bool) -> dict[str, str | None]:
        """Return the store's recorded `id`. With `adopts`, record one if it has none."""
        return {"id": None}

    async def recreate(self, facts: dict[str, Any]) -> None:
        """Create what the block has deleted, as `identify` has described it."""
        return

    async def save(self, budget: Budget) -> dict[str, bytes | Content]:
        """Return the values for the copy."""
        return {**await self.read(budget, None)}

    @abstractmethod
    async def read(self, budget: Budget, keys: Collection[str] | None) -> Values:
        """Read the selection. A restore passes the saved `keys`, which may have left it."""

    async def fingerprint(self, budget: Budget) -> bytes:
        """Return bytes that are the same only while the part is."""
        values = sorted((await self.read(budget, ())).items())
        return b"".join(b"%a %d %s" % (key, len(value), value) for key, value in values)

    def decoded(self, value: bytes) -> Any:
        """Return a value as a put takes it."""
        return value

    def check_layout(self, saved: Any) -> None:
        """Raise if values with this layout no longer fit."""
        return

    def sample(self) -> Operation:
        """Return a typical operation, for planning only."""
        return {"type": "delete", "key": "key"}

    def deletions(self, now: Values, target: Values) -> list[Operation]:
        """Return the first half of the change from `now` to `target`."""
        return [{"type": "delete", "key": key} for key in now if key not in target]

    def writes(self, now: Values, target: Values) -> list[Operation]:
        """Return the second half of that change."""
        changed = (key for key, value in target.items() if now.get(key) != value)
        return [{"type": "put", "key": key, "value": self.decoded(target[key])} for key in changed]

    def restore_layout(self, saved: Any) -> None:
        """Restore what no operation can. Runs in a thread, and is repeated after a crash."""
        return

    def sync(self) -> None:
        """Make the application's writes durable. Runs in a thread."""
        return


class CustomPart(Kind):
    """The values that a store's `read_part` returns."""

    async def read(self, budget: Budget, keys: Collection[str] | None) -> Values:
        """Call `read_part`, and `get` for the other keys."""
        found = await in_thread(partial(self.store.read_part, **self.selection))
        if not isinstance(found, Mapping) or not all(it and isinstance(it, str) for it in found):
            raise self.rejection("read_part() must return a dict whose keys are non-empty strings")
        found = dict(found)
        for key in set(keys or ()) - found.keys():
            if (value := await in_thread(self.store.get, key)) is not None:
                found[key] = value
        return await in_store_thread(self._encoded, found, budget, keys is None)

    def _encoded(self, found: dict[str, Any], budget: Budget, is_checked: bool) -> Values:
        values = {}
        check = getattr(self.store, "_mistake_in", None) if is_checked else None
        for key, value in found.items():
            try:
                values[key] = values_to_json(value, f"the value of {key}").encode()
            except ValueError as error:
                raise self.rejection(str(error)) from None
            put = {"operation_id": key, "type": "put", "key": key, "value": value}
            if check is not None and (mistake := check(put)):
                raise self.rejection(mistake)
            budget.spend(len(values[key]))
        return values

    def decoded(self, value: bytes) -> Any:
        """Decode a value in the journal's format."""
        return values_from_json(value.decode())
