"""The stores of a memory in tests: SQLite alone, all parts, and PostgreSQL."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from servers.postgres_cluster import PostgresCluster
from unanimity.stores import FileStore, MemoryStore, PostgresStore, SqliteStore


@dataclass
class Match:
    """A match, as the package's vector stores return it."""

    key: str
    score: float
    payload: dict[str, Any] = field(default_factory=dict)


class Database(MemoryStore):
    """A store that implements its own search."""

    async def nearest(self, vector: Any, limit: int = 10, where: Any = None) -> list[Match]:
        found = []
        for key in [key async for page in self.list_keys() for key in page]:
            if (point := await self.get(key)) is None:
                continue
            if all(point["payload"].get(name) == value for name, value in (where or {}).items()):
                score = sum(a * b for a, b in zip(point["vector"], vector, strict=True))
                found.append(Match(key, score, point["payload"]))
        return sorted(found, key=lambda match: -match.score)[:limit]


def sqlite_parts(folder: Path, postgres: PostgresCluster) -> dict[str, Any]:
    return {"rows": SqliteStore(folder / "rows.db"), "vectors": SqliteStore(folder / "vectors.db")}


def all_parts(folder: Path, postgres: PostgresCluster) -> dict[str, Any]:
    rows, files = SqliteStore(folder / "rows.db"), FileStore(folder / "files")
    return {"rows": rows, "vectors": Database(), "files": files, "cache": MemoryStore("cache")}


def postgres_parts(folder: Path, postgres: PostgresCluster) -> dict[str, Any]:
    rows, vectors = (
        PostgresStore(postgres.dsn(postgres.create_database()), name) for name in ("r", "v")
    )
    return {"rows": rows, "vectors": vectors, "cache": FileStore(folder / "cache")}


def word_counts(texts: list[str]) -> list[list[float]]:
    return [[float(text.count("tea")), float(text.count("sea")), 0.5] for text in texts]


def files_with(folder: Path, content: bytes) -> list[str]:
    return [it.name for it in folder.rglob("*") if it.is_file() and content in it.read_bytes()]
