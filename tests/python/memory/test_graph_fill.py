"""A search uses the graph store only while that has all links of the table."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from unanimity import SqliteStore
from unanimity._governance.facts import graph
from unanimity.memory import Memory


class EmptyGraph:
    """Stands in for a graph store, whose clients only the long suite installs."""

    async def fetch(self, statement: str) -> list[list[Any]]:
        return [[0]]


async def test_a_graph_that_falls_behind_the_table_is_no_longer_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(graph, "_RECOUNT_SECONDS", 0)
    copy = graph.FactGraph(EmptyGraph())
    async with Memory(SqliteStore(tmp_path / "rows.db"), graph=True, journal="memory:") as memory:
        assert await copy.is_filled_from(memory._stores.links)
        # This memory has no graph store, like a process that has not been upgraded yet.
        await memory.remember("office", "It is in Oslo", entities=["Acme"])
        assert not await copy.is_filled_from(memory._stores.links)
