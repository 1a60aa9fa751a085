"""The history from which LangGraph rebuilds a `DeltaChannel`, whose checkpoints store no value.

Before a checkpoint's parent is deleted, the history that the checkpoint needs is copied into one
row of the values table. Invariant: deleting checkpoints never changes the state of the others.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from langgraph.checkpoint.serde.base import SerializerProtocol

from ..._exceptions import InvalidRequest
from .tables import CheckpointTables

INHERITED = "__unanimity_history__"
"""The channel name of a row that holds a copied history. Its version is the checkpoint id."""
_FORMAT = 1
# LangGraph's internal trigger channels, which it never replays.
_TRIGGERS = ("branch:to:", "join:", "__start__", "__pregel_")


@dataclass
class _History:
    """Serialized values, each as a kind and bytes."""

    seed: Any = None
    writes: list[Any] = field(default_factory=list)
    """Each write as its task, kind and bytes, newest first."""


class ChannelHistories:
    """Reads and copies channel histories."""

    def __init__(
        self, tables: CheckpointTables, serde: SerializerProtocol, thread: str, namespace: str
    ) -> None:
        """Use the checkpoints of one graph in one conversation."""
        self._tables, self._serde = tables, serde
        self._thread, self._namespace = thread, namespace

    async def read(self, id: str | None, channels: Collection[str]) -> dict[str, Any]:
        """Return each channel's `DeltaChannelHistory` up to a checkpoint."""
        found: dict[str, Any] = {}
        for channel, history in (await self._stable(id, channels)).items():
            writes = [(task, channel, self._loaded(*one)) for task, *one in history.writes]
            found[channel] = {"writes": writes[::-1]}
            if history.seed is not None:
                found[channel]["seed"] = self._loaded(*history.seed)
        return found

    async def copy_for(self, row: Mapping[str, Any]) -> list[list[Any]]:
        """Return the value rows that make a checkpoint independent of its ancestors."""
        versions = self._versions(row)
        replayed = {name for name in versions if not name.startswith(_TRIGGERS)}
        missing = replayed - (await self._values(row, replayed)).keys()
        channels = {
            channel: {"seed": history.seed, "writes": history.writes}
            for channel, history in (await self._stable(row["id"], missing)).items()
            if history.seed is not None or history.writes
        }
        if not channels:
            return []
        content = self._serde.dumps_typed({"format": _FORMAT, "channels": channels})
        return [[self._thread, self._namespace, INHERITED, row["id"], *content]]

    async def _stable(self, id: str | None, channels: Collection[str]) -> dict[str, _History]:
        """Walk the ancestors, and retry if one was deleted during the walk."""
        while True:
            histories, visited = await self._walk(id, channels)
            if await self._tables.have_all(self._thread, self._namespace, visited):
                return histories

    async def _walk(
        self, id: str | None, channels: Collection[str]
    ) -> tuple[dict[str, _History], list[str]]:
        histories = {channel: _History() for channel in channels}
        remaining, visited = set(channels), []
        row = await self._row(id) if channels else None
        while row is not None and remaining:
            parent = None if row["parent"] is None else await self._row(row["parent"])
            if parent is None:
                for channel, copied in (await self._inherited(row)).items():
                    if channel in remaining:
                        histories[channel].seed = copied["seed"]
                        histories[channel].writes += copied["writes"]
                break
            row = parent
            visited.append(row["id"])
            for write in (await self._tables.writes(self._thread, self._namespace, row["id"]))[
                ::-1
            ]:
                if write["channel"] in remaining:
                    value = [write["task"], write["kind"], bytes(write["content"])]
                    histories[write["channel"]].writes.append(value)
            for channel, seed in (await self._values(row, remaining)).items():
                histories[channel].seed = list(seed)
                remaining.remove(channel)
        return histories, visited

    async def _inherited(self, row: Mapping[str, Any]) -> dict[str, Any]:
        if row["parent"] is None:
            return {}
        stored = await self._tables.values(self._thread, self._namespace, [row["id"]])
        if (INHERITED, row["id"]) not in stored:
            return {}
        copied = self._loaded(*stored[INHERITED, row["id"]])
        if copied["format"] != _FORMAT:
            raise InvalidRequest(
                f"The history of checkpoint {row['id']!r} has format {copied['format']}, but "
                f"this version reads format {_FORMAT}; upgrade unanimity"
            )
        return dict(copied["channels"])

    async def _row(self, id: str | None) -> Mapping[str, Any] | None:
        found = await self._tables.checkpoints(
            limit=1, thread=self._thread, namespace=self._namespace, id=id
        )
        return found[0] if found else None

    async def _values(self, row: Mapping[str, Any], channels: Collection[str]) -> dict[str, Any]:
        """Return a checkpoint's serialized values for these channels."""
        keys = [(name, one) for name, one in self._versions(row).items() if name in channels]
        stored = await self._tables.values(self._thread, self._namespace, [one for _, one in keys])
        return {key[0]: stored[key] for key in keys if key in stored}

    def _versions(self, row: Mapping[str, Any]) -> dict[str, str]:
        versions = self._loaded(row["kind"], row["content"])["channel_versions"]
        return {name: str(version) for name, version in versions.items()}

    def _loaded(self, kind: str, content: Any) -> Any:
        return self._serde.loads_typed((kind, bytes(content)))
