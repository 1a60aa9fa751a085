"""The stores of a torture run, what each transaction changes in them, and what they show.

Used by the program under load and by the checker, which queries the servers directly. Invariant: a
transaction writes its name to each of its stores, so that atomicity can be checked, and increments
a counter in each store that supports one.
"""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import asyncpg
import pymysql

from servers.redis_server import ask
from unanimity.stores import FileStore, MySqlStore, PostgresStore, RedisStore, SqliteStore
from user_code.staged_folder import Folder

COUNTERS = 12
PLACES = ("postgres", "mysql", "redis", "lite", "files", "staged")
_COUNTING = ("postgres", "mysql", "lite")
TABLES = (
    "CREATE TABLE facts (name varchar(100) PRIMARY KEY, note varchar(100))",
    "CREATE TABLE counters (id int PRIMARY KEY, n int)",
    f"INSERT INTO counters VALUES {', '.join(f'({number}, 0)' for number in range(COUNTERS))}",
)


@dataclass(frozen=True)
class Addresses:
    """The addresses of all stores; servers are reached through their proxies."""

    folder: str
    postgres: str
    mysql: str
    redis: str

    def text(self) -> str:
        """For a command line."""
        return json.dumps(asdict(self))

    @classmethod
    def of(cls, text: str) -> Addresses:
        """Parse the output of `text()`."""
        return cls(**json.loads(text))

    @property
    def path(self) -> Path:
        return Path(self.folder)


def make_stores(at: Addresses) -> dict[str, Any]:
    """Open the stores. The PostgreSQL database has two, one of which is a last resource."""
    return {
        "postgres": PostgresStore(at.postgres, "postgres", 1, 8),
        "deciding": PostgresStore(at.postgres, "deciding", 1, 8, last_resource=True),
        "mysql": MySqlStore(at.mysql, "mysql", 1, 8),
        "redis": RedisStore(at.redis, "redis", prefix="fact:"),
        "lite": SqliteStore(at.path / "lite" / "lite.db", "lite"),
        "files": FileStore(at.path / "files", "files"),
        "staged": Folder(str(at.path / "staged")),
    }


def place_of(store: str) -> str:
    """Return the location that holds the changes of a store or driver."""
    return store if store in PLACES else "postgres"


@dataclass
class Seen:
    """The contents of all locations, read from outside when the system is idle."""

    names: dict[str, set[str]]
    counters: dict[str, dict[int, int]]
    left: list[str]


async def look(at: Addresses) -> Seen:
    """Query the servers and read the files, bypassing the proxies. No service may be running."""
    names: dict[str, set[str]] = {}
    counters: dict[str, dict[int, int]] = {}
    left: list[str] = []
    connection = await asyncpg.connect(at.postgres)
    names["postgres"] = {row[0] for row in await connection.fetch("SELECT name FROM facts")}
    counters["postgres"] = dict(map(tuple, await connection.fetch("SELECT id, n FROM counters")))
    left += [f"postgres has prepared {row[0]}" for row in await connection.fetch(_PREPARED)]
    left += [f"postgres has open {tuple(row)}" for row in await connection.fetch(_OPEN)]
    await connection.close()
    names["mysql"], counters["mysql"], more = _look_at_mysql(at.mysql)
    left += more
    names["redis"] = {key.removeprefix("fact:") for key in ask(at.redis, "KEYS", "fact:*")}
    left += [f"redis holds {key}" for key in ask(at.redis, "HKEYS", "unanimity:held")]
    lite = sqlite3.connect(at.path / "lite" / "lite.db")
    names["lite"] = {row[0] for row in lite.execute("SELECT name FROM facts")}
    counters["lite"] = dict(lite.execute("SELECT id, n FROM counters").fetchall())
    left += [
        f"lite has staged {row[0]}"
        for row in lite.execute("SELECT transaction_id FROM unanimity_staged")
    ]
    lite.close()
    names["files"] = {path.name for path in (at.path / "files").iterdir() if path.is_file()}
    left += [f"files has staged {path}" for path in at.path.glob("files/.unanimity/*/*/staged/*")]
    values = (at.path / "staged" / "values").iterdir()
    names["staged"] = {path.name for path in values if path.name[0] != "."}
    return Seen(names, counters, left)


_PREPARED = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
_OPEN = (
    "SELECT pid, state, left(query, 60) FROM pg_stat_activity WHERE datname = current_database() "
    "AND state LIKE 'idle in transaction%'"
)


def _look_at_mysql(url: str) -> tuple[set[str], dict[int, int], list[str]]:
    user, _, rest = url.removeprefix("mysql://").partition("@")
    address, _, database = rest.partition("/")
    host, _, port = address.partition(":")
    connection = pymysql.connect(
        host=host, port=int(port), user=user, database=database, ssl_disabled=True
    )
    with connection, connection.cursor() as cursor:
        cursor.execute("SELECT name FROM facts")
        names = {row[0] for row in cursor.fetchall()}
        cursor.execute("SELECT id, n FROM counters")
        counters = dict(cursor.fetchall())
        cursor.execute("XA RECOVER FORMAT='SQL'")
        left = [f"mysql has prepared {row[3]}" for row in cursor.fetchall()]
    return names, counters, left


# ---- the callers' logs --------------------------------------------------------------------------


@dataclass
class Story:
    """One transaction as its caller saw it."""

    name: str
    at: float
    plan: dict[str, Any]
    word: str = "unknown"
    """The result that its caller received; empty if the process died."""
    message: str = ""
    ended: float = 0.0
    state: str | None = None
    """The final outcome in the journal, if the caller does not know it."""

    @property
    def places(self) -> set[str]:
        """The locations to which it must write its name if it commits."""
        return {place_of(store) for store in self.plan["stores"]}

    def __str__(self) -> str:
        lines = [f"{self.at:.3f} {self.name}: {json.dumps(self.plan)}"]
        lines.append(f"{self.ended:.3f} told {self.word}: {self.message}")
        return "\n    ".join([*lines, f"the journal says in the end: {self.state}"])


def read_stories(path: Path) -> tuple[dict[str, Story], list[str]]:
    """Return the logged transactions, and the problems that callers detected themselves."""
    stories: dict[str, Story] = {}
    troubles = []
    for line in path.read_text().splitlines():
        entry = json.loads(line)
        kind, at = entry.pop("kind"), entry.pop("at")
        if kind == "begin":
            name = entry.pop("name")
            stories[name] = Story(name, at, entry)
        elif kind == "told":
            story = stories[entry["name"]]
            story.word, story.message, story.ended = entry["word"], entry["message"], at
        elif kind == "state":
            stories[entry["name"]].state = entry["state"]
        else:
            troubles.append(f"{at:.3f} {entry['message']}")
    return stories, troubles


def judge(stories: dict[str, Story], seen: Seen) -> list[str]:
    """Check that every transaction is atomic and matches its result, and that counters agree."""
    wrong = [str(one) for one in seen.left]
    expected = {place: Counter[int]() for place in _COUNTING}
    for story in stories.values():
        there = {place for place in PLACES if story.name in seen.names[place]}
        for place in there & set(_COUNTING):
            expected[place][story.plan["counter"]] += 1
        if fault := _fault_of(story, there):
            wrong.append(f"{fault}\n    {story}")
    for place, counts in expected.items():
        for number, count in seen.counters[place].items():
            if counts[number] != count:
                wrong.append(
                    f"{place}: counter {number} is {count}, after {counts[number]} commits"
                )
    strangers = set().union(*seen.names.values()) - set(stories)
    return [*wrong, *(f"nobody began {name}" for name in strangers)]


def _fault_of(story: Story, there: set[str]) -> str:
    if there not in (set(), story.places):
        return f"{story.name} is torn: it is in {sorted(there)} of {sorted(story.places)}"
    is_there = bool(there)
    if story.word in ("committed", "aborted") and is_there != (story.word == "committed"):
        return f"{story.name} was told {story.word}, and is {'there' if is_there else 'gone'}"
    if story.state is not None and is_there != (story.state == "committed"):
        return f"the journal says {story.state} of {story.name}, which is " + (
            "there" if is_there else "nowhere"
        )
    return ""
