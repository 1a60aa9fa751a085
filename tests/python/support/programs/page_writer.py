"""Changes pages, each of which has the same text in two stores, until it is killed.

`test_whole_reads` starts and kills it, and a benchmark reads while it runs. Pages are assigned to
the pairs of stores in rotation, so that each pair has some.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import combinations
from pathlib import Path
from typing import Any
from uuid import uuid4

from unanimity import CoordinationService, UnanimityError
from unanimity.stores import (
    FileStore,
    MySqlStore,
    PostgresStore,
    RedisStore,
    SqliteStore,
    SqlStore,
)

CREATE = "CREATE TABLE pages (name varchar(20) PRIMARY KEY, text varchar(40))"
CONFIG = {
    "timeouts": {
        "prepare_phase_timeout_seconds": 2,
        "lock_acquisition_timeout_seconds": 2,
        "commit_phase_timeout_seconds": 1,
    }
}


@dataclass(frozen=True)
class Place:
    """Where the pages are: in a folder, and in the servers that have an address."""

    folder: str
    postgres: str = ""
    mysql: str = ""
    redis: str = ""
    journal: str = ""
    """An address; by default, a file in the folder."""

    def service(self) -> CoordinationService:
        """Create a service over all the stores."""
        folder = Path(self.folder)
        stores: dict[str, Any] = {
            "rows": SqliteStore(folder / "rows.db"),
            "files": FileStore(folder / "files"),
        }
        for name, kind in (("postgres", PostgresStore), ("mysql", MySqlStore)):
            if address := getattr(self, name):
                stores[name] = kind(address, name)
        if self.redis:
            stores["redis"] = RedisStore(self.redis)
        journal = self.journal or folder / "journal.db"
        return CoordinationService(stores, journal=journal, config=CONFIG)

    def command(self, pages: int, writers: int) -> list[str]:
        """Return the command line of a program that changes this many pages."""
        place = json.dumps(asdict(self))
        return [sys.executable, __file__, place, str(pages), str(writers)]


def stores_of(service: CoordinationService, page: int) -> tuple[str, str]:
    """Return the two stores that have a page."""
    pairs = list(combinations(service.stores, 2))
    return pairs[page % len(pairs)]


async def write(service: CoordinationService, page: int, text: str) -> None:
    """Change both stores atomically."""
    name = f"page-{page}"
    async with service.transaction(timeout_seconds=60) as tx:
        for store in stores_of(service, page):
            if isinstance(service.stores[store], PostgresStore):
                statement = (
                    "INSERT INTO pages VALUES ($1, $2) "
                    "ON CONFLICT (name) DO UPDATE SET text = excluded.text"
                )
            else:
                statement = "REPLACE INTO pages VALUES (?, ?)"
            if isinstance(service.stores[store], SqlStore):
                sql = {"statement": statement, "parameters": [name, text]}
                tx.add(store, "execute", **sql, resource=name)
            else:
                tx.add(store, "put", key=name, value=text)


async def make_tables(service: CoordinationService) -> None:
    """Create the tables, except in MySQL, where a transaction cannot create one."""
    async with service.transaction() as tx:
        for name, store in service.stores.items():
            if isinstance(store, (SqliteStore, PostgresStore)):
                tx.add(name, "execute", statement=CREATE)


async def look(service: CoordinationService, page: int) -> list[str | None]:
    """Read a page in both stores, one after the other."""
    return [await _text(service.stores[store], page) for store in stores_of(service, page)]


async def _text(store: Any, page: int) -> str | None:
    if isinstance(store, SqlStore):
        rows = await store.fetch(f"SELECT text FROM pages WHERE name = 'page-{page}'")
        return str(rows[0]["text"]) if rows else None
    text = await store.get(f"page-{page}")
    return None if text is None else text.decode()


async def main(place: Place, pages: int, writers: int) -> None:
    async def keep_writing() -> None:
        while True:
            # A server may be unavailable.
            with suppress(UnanimityError):
                await write(service, random.randrange(pages), uuid4().hex)

    # A service cannot start while a server is down. This process then exits, and is restarted.
    with suppress(UnanimityError):
        async with place.service() as service:
            await asyncio.gather(*[keep_writing() for _ in range(writers)])


if __name__ == "__main__":
    asyncio.run(main(Place(**json.loads(sys.argv[1])), int(sys.argv[2]), int(sys.argv[3])))
