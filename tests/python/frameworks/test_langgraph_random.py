"""Random graphs give the same state and store as on LangGraph's in-memory pair, also with kills."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("langgraph")
from oracles import random_graphs
from servers.postgres_cluster import PostgresCluster
from suite import budgeted, seed, sized
from unanimity import PostgresStore, SqliteStore, sync


@pytest.mark.filterwarnings("ignore:`durability` has no effect")
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_random_graphs_match_the_reference(
    kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    rows: Any = SqliteStore(tmp_path / "rows.db")
    first, number = seed() * 1000, sized(gate=4, long=300)
    if kind == "postgres":
        postgres: PostgresCluster = request.getfixturevalue("postgres")
        rows = PostgresStore(postgres.dsn(postgres.create_database()))
        first, number = first + 500, number // 4
    with sync.Memory(rows, journal="memory:") as memory:
        for one in budgeted(range(first, first + number)):
            random_graphs.compare(one, memory)


@pytest.mark.long
def test_random_graphs_match_the_reference_after_kills(tmp_path: Path) -> None:
    count = sized(gate=1, long=10, release=60)
    arguments = ["kill", str(seed() * 1000), str(count), str(tmp_path)]
    ended = subprocess.run(
        [sys.executable, random_graphs.__file__, *arguments], capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stderr
    assert int(ended.stdout.split()[0]) > 0, "no program was killed"


@pytest.mark.filterwarnings("ignore:`durability` has no effect")
def test_the_comparison_detects_a_planted_item(tmp_path: Path) -> None:
    with sync.Memory(SqliteStore(tmp_path / "rows.db"), journal="memory:") as memory:
        random_graphs.LangGraphStore(memory).put(("graph1000", "planted"), "a", {"n": 1})
        with pytest.raises(AssertionError, match="planted"):
            random_graphs.compare(1000, memory)
