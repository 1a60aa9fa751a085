"""An erasure lists the LangGraph items without a subject whose namespace names the person."""

from __future__ import annotations

from pathlib import Path

import pytest

from unanimity import PostgresStore, SqliteStore
from unanimity.contrib.langgraph import LangGraphStore
from unanimity.memory import Memory


@pytest.mark.integration
@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.long)])
@pytest.mark.parametrize(("user", "label"), [("48213", "48213"), ("7", "user_7"), ("ann", "ann")])
async def test_an_item_is_listed_until_it_is_deleted(
    request: pytest.FixtureRequest, tmp_path: Path, database: str, user: str, label: str
) -> None:
    rows = SqliteStore(tmp_path / "facts.db")
    if database == "postgres":
        rows = PostgresStore(request.getfixturevalue("postgres").database_with("SELECT 1"))
    async with Memory(rows, journal="memory:") as memory:
        await LangGraphStore(memory).aput(("users", label), "health", {"text": "has diabetes"})
        await LangGraphStore(memory).aput(("users", f"{label}9"), "age", {"years": 7})
    # The journal no longer leads to the items.
    async with Memory(rows, journal="memory:") as memory:
        [location] = (await memory.erase(user)).locations
        assert location.endswith("..health")
        await LangGraphStore(memory).adelete(("users", label), "health")
    async with Memory(rows, journal="memory:") as memory:
        receipt = await memory.erase(user)
        assert receipt.is_complete, receipt.left
