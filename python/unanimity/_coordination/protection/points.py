"""Points of Qdrant or Chroma as a part.

A value is a line of JSON, followed by the dense vectors as 64-bit floats, since formatting those as
text would take longer than most blocks.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from ..._stores.staged.duties import in_thread
from .kinds import Budget, Kind, Values

_to_json = json.JSONEncoder(sort_keys=True, allow_nan=False).encode


class PointsPart(Kind):
    """The points whose payload matches a filter."""

    async def open(self, journal: Path) -> None:
        """Find the collection."""
        if not isinstance(where := self.selection["where"], Mapping):
            raise self.rejection(f"where must be a dict of payload fields, got {where!r}")
        self.identity, folder = await in_thread(self.store._collection_and_folder)
        self.path = Path(folder).resolve() if folder else None

    async def identify(self, *, adopts: bool) -> dict[str, str | None]:
        """Return the collection's id, and its server's address for one that has none."""
        found: dict[str, str | None] = await in_thread(self.store._describe_collection, adopts)
        return found

    async def recreate(self, facts: dict[str, Any]) -> None:
        """Create a deleted collection with its former metric, if the store creates collections."""
        await in_thread(self.store._recreate_collection, facts)

    async def read(self, budget: Budget, keys: Collection[str] | None) -> Values:
        """Read the points."""
        try:
            return await in_thread(self._read, budget, keys)
        except (TypeError, ValueError) as error:
            raise self.rejection(str(error)) from error

    def _read(self, budget: Budget, keys: Collection[str] | None) -> Values:
        values = {}
        for key, point in self.store._points_where(self.selection["where"], is_exact=keys is None):
            values[key] = _encoded(point)
            budget.spend(len(values[key]))
        if others := [it for it in keys or () if it not in values]:
            values |= {key: _encoded(it) for key, it in self.store._read_each(others).items()}
        return values

    def decoded(self, value: bytes) -> Any:
        """Unpack the vectors, whose lengths are in the JSON."""
        head, _, packed = value.partition(b"\n")
        numbers = struct.iter_unpack("<d", packed)

        def unpacked(vector: Any) -> Any:
            return [next(numbers)[0] for _ in range(vector)] if isinstance(vector, int) else vector

        point = json.loads(head)
        if isinstance(vector := point["vector"], dict):
            return point | {"vector": {name: unpacked(it) for name, it in vector.items()}}
        return point | {"vector": unpacked(vector)}


def _encoded(point: dict[str, Any]) -> bytes:
    packed = []

    def pack(vector: Any) -> Any:
        if hasattr(vector, "astype"):
            packed.append(vector.astype("<f8", copy=False).tobytes())
        elif isinstance(vector, list) and vector and isinstance(vector[0], float):
            packed.append(struct.Struct(f"<{len(vector)}d").pack(*vector))
        else:
            return vector
        return len(vector)

    given = point["vector"]
    rest = {it: pack(given[it]) for it in sorted(given)} if isinstance(given, dict) else pack(given)
    head = _to_json(point | {"vector": rest})
    if '"$result":' in head:
        raise ValueError("the payload field $result is reserved; rename it")
    return b"".join([head.encode(), b"\n", *packed])
