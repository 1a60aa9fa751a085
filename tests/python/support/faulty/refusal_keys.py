"""The refusal matrix for stores that are not SQL servers: SQLite, Redis, files and memory.

The cells are defined in `refusal_cells`. These stores have fewer kinds of rejection than a server
with sessions. Invariant: a SQLite file is read and locked from another process, as another program
would.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, ClassVar

from faulty.refusal_cells import Cell, Place, Shown, coordinated, ordered
from servers.redis_server import RedisServer
from unanimity import CoordinationService, PrepareRequest
from unanimity.stores import FileStore, MemoryStore, RedisStore, SqliteStore
from user_code.staged_folder import Folder

# ---- SQLite -----------------------------------------------------------------------------------

_SQLITE = """
import json, sqlite3, sys
opened = {}
for line in sys.stdin:
    path, text, parameters = json.loads(line)
    if path not in opened:
        opened[path] = sqlite3.connect(path, isolation_level=None, timeout=30)
    rows = opened[path].execute(text, parameters).fetchall() if text else []
    if text in ("", "ROLLBACK"):
        opened.pop(path).close()
    print(json.dumps(rows), flush=True)
"""
_TABLES = (
    "CREATE TABLE facts (name TEXT, part INT, PRIMARY KEY (name, part))",
    "CREATE TABLE shelves (number INTEGER PRIMARY KEY)",
    "CREATE TABLE victim (uses INTEGER, note TEXT CHECK (note <> 'refused'), size INTEGER, "
    "shelf INTEGER REFERENCES shelves DEFERRABLE INITIALLY DEFERRED) STRICT",
    "INSERT INTO victim VALUES (0, '', 0, NULL)",
)


class AnotherProgram:
    """A process that keeps a file open with Python's `sqlite3` until it is asked to close it."""

    def __enter__(self) -> AnotherProgram:
        command = [sys.executable, "-c", _SQLITE]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()

    def run(self, path: Path, text: str, *parameters: Any) -> list[Any]:
        """Run one statement; an empty one closes the file."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(json.dumps([str(path), text, parameters]) + "\n")
        self._process.stdin.flush()
        rows: list[Any] = json.loads(self._process.stdout.readline())
        return rows


class SqlitePlace(Place):
    """A file for each cell."""

    subjects: ClassVar = {
        "SQLite": (
            *("constraint", "constraint at the commit", "missing column", "type error"),
            *("lock timeout", "full disk"),
        )
    }

    def __init__(self, way: str, folder: Path) -> None:
        """The files are in the folder."""
        super().__init__(way)
        self._folder = folder

    def _file(self, cell: Cell) -> Path:
        return self._folder / f"{cell.key}.db"

    @contextlib.asynccontextmanager
    async def laid_out(self) -> AsyncIterator[None]:
        with AnotherProgram() as self._outside:
            self._each(*_TABLES, "")
            yield

    def _each(self, *statements: str) -> None:
        for cell in self.cells:
            for statement in statements:
                self._outside.run(self._file(cell), statement)

    def stores(self) -> dict[str, Any]:
        names = {f"lite_{cell.key}": cell for cell in self.cells}
        # Another program created the tables. By default, SQLite would not enforce their foreign
        # keys.
        return {
            name: SqliteStore(self._file(cell), name, foreign_keys=True)
            for name, cell in names.items()
        }

    async def work(
        self, service: CoordinationService, cell: Cell, name: str, is_refused: bool
    ) -> None:
        facts = [("INSERT INTO facts VALUES (?, ?)", [name, part]) for part in (1, 2)]
        note, size, shelf = name, 1, None
        if is_refused:
            note = {"constraint": "refused", "full disk": "x" * 20_000}.get(self.way, name)
            size = "many" if self.way == "type error" else 1  # type: ignore[assignment]
            shelf = 7 if self.way == "constraint at the commit" else None
        victim = "UPDATE victim SET uses = uses + 1, note = ?, size = ?, shelf = ?"
        operations = (
            {"type": "execute", "statement": statement, "parameters": values}
            for statement, values in ordered(facts, (victim, [note, size, shelf]), cell.position)
        )
        await coordinated(service, name, f"lite_{cell.key}", operations)

    @contextlib.asynccontextmanager
    async def refusing(self) -> AsyncIterator[None]:
        there, back = {
            "missing column": (
                "ALTER TABLE victim DROP COLUMN size",
                "ALTER TABLE victim ADD size INTEGER",
            ),
            "lock timeout": ("BEGIN IMMEDIATE", "ROLLBACK"),
        }.get(self.way, ("", ""))
        if there:
            self._each(there)
        yield
        if there:
            self._each(back, *([""] if self.way == "missing column" else []))

    async def shown(self) -> dict[Cell, Shown]:
        found = {}
        for cell in self.cells:
            path = self._file(cell)
            select = "SELECT name, count(*) FROM facts GROUP BY name"
            facts = dict(self._outside.run(path, select))
            ((uses, note),) = self._outside.run(path, "SELECT uses, note FROM victim")
            found[cell] = Shown(facts, note or None, uses)
            self._outside.run(path, "")
        return found

    async def left(self) -> list[str]:
        found = []
        for cell in self.cells:
            path = self._file(cell)
            for (name,) in self._outside.run(path, "SELECT transaction_id FROM unanimity_staged"):
                found.append(f"prepared: {name} in {path.name}")
            # If another connection holds the write lock, this waits and then fails.
            self._outside.run(path, "BEGIN IMMEDIATE")
            self._outside.run(path, "ROLLBACK")
        return found


# ---- keys and values --------------------------------------------------------------------------


class KeyPlace(Place):
    """Key-value stores: two plain puts, and one that may be rejected."""

    def __init__(self, way: str, folder: Path) -> None:
        """The folder is for those that need one."""
        super().__init__(way)
        self._folder = folder
        self._made: dict[str, Any] = {}

    def make(self, cell: Cell, name: str) -> Any:
        """A store."""
        raise NotImplementedError

    def stores(self) -> dict[str, Any]:
        self._made = {
            name: self.make(cell, name)
            for cell, name in ((cell, self._name(cell)) for cell in self.cells)
        }
        return self._made

    def _name(self, cell: Cell) -> str:
        return f"keys_{cell.key}"

    async def work(
        self, service: CoordinationService, cell: Cell, name: str, is_refused: bool
    ) -> None:
        facts = [{"type": "put", "key": f"{part}.{name}", "value": name} for part in (1, 2)]
        victim = {"type": "put", "key": "victim", "value": name}
        if is_refused and self.way == "constraint":
            victim = {"type": "check", "key": "victim", "value": "of somebody else"}
        if is_refused and self.way == "full disk":
            victim["value"] = "x" * 20_000
        if is_refused and self.way == "type error":
            victim["key"] = "other"
        operations = ordered(facts, victim, cell.position)
        await coordinated(service, name, self._name(cell), operations)

    @contextlib.asynccontextmanager
    async def refusing(self) -> AsyncIterator[None]:
        if self.way != "lock timeout":
            yield
            return
        # Another client has prepared a change to the same key.
        change = [{"type": "put", "key": "victim", "value": "of somebody else"}]
        others = {cell: self.other(cell) for cell in self.cells}
        for cell, store in others.items():
            vote = await store.prepare_transaction(PrepareRequest(cell.key, change, 10))
            assert vote.vote == "COMMIT", vote
        yield
        for cell, store in others.items():
            await store.abort_transaction(cell.key)
            if store is not self._made[self._name(cell)]:
                await store.close()

    def other(self, cell: Cell) -> Any:
        """Return another client's store over the same data, or the same store if there can be only
        one.
        """
        return self._made[self._name(cell)]

    async def shown(self) -> dict[Cell, Shown]:
        found = {}
        for cell in self.cells:
            values = await self.values(cell)
            last = values.pop("victim", None)
            facts: dict[str, int] = {}
            for key in values:
                if key[:2] in ("1.", "2."):
                    facts[key[2:]] = facts.get(key[2:], 0) + 1
            found[cell] = Shown(facts, last)
        return found

    async def values(self, cell: Cell) -> dict[str, str]:
        """All keys and values, seen from outside."""
        raise NotImplementedError

    async def left(self) -> list[str]:
        found = []
        for name, store in self._made.items():
            found += [
                f"prepared: {one} in {name}" for one in await store.list_prepared_transactions()
            ]
        return found


class FilePlace(KeyPlace):
    """A folder for each cell."""

    subjects: ClassVar = {"files": ("constraint", "type error", "lock timeout", "full disk")}

    def make(self, cell: Cell, name: str) -> Any:
        # A file cannot replace a folder that contains files.
        (self._folder / cell.key / "other").mkdir(parents=True)
        (self._folder / cell.key / "other" / "inside").touch()
        return FileStore(self._folder / cell.key, name)

    def other(self, cell: Cell) -> Any:
        return FileStore(self._folder / cell.key, "other")

    async def values(self, cell: Cell) -> dict[str, str]:
        files = (path for path in (self._folder / cell.key).iterdir() if path.is_file())
        return {path.name: path.read_text() for path in files}


class StagedPlace(KeyPlace):
    """A `StagedStore` over a folder for each cell."""

    subjects: ClassVar = {"a StagedStore": ("constraint", "lock timeout", "full disk")}

    def make(self, cell: Cell, name: str) -> Any:
        (self._folder / cell.key).mkdir()
        return Folder(str(self._folder / cell.key))

    async def values(self, cell: Cell) -> dict[str, str]:
        files = (self._folder / cell.key / "values").iterdir()
        return {path.name: json.loads(path.read_text()) for path in files if path.name[0] != "."}


class MemoryPlace(KeyPlace):
    """An in-memory store for each cell, which can be inspected only through the store."""

    subjects: ClassVar = {"memory": ("constraint", "lock timeout")}

    def make(self, cell: Cell, name: str) -> Any:
        self._written: dict[Cell, list[str]] = getattr(self, "_written", {})
        return MemoryStore(name)

    async def work(
        self, service: CoordinationService, cell: Cell, name: str, is_refused: bool
    ) -> None:
        self._written.setdefault(cell, []).append(name)
        await super().work(service, cell, name, is_refused)

    async def values(self, cell: Cell) -> dict[str, str]:
        store = self._made[self._name(cell)]
        keys = ["victim", *(f"{p}.{name}" for name in self._written[cell] for p in (1, 2))]
        found = {key: await store.get(key) for key in keys}
        return {key: value for key, value in found.items() if value is not None}


class RedisPlace(KeyPlace):
    """A prefix for each cell, on one server."""

    subjects: ClassVar = {
        "Redis": (
            *("constraint", "type error", "lock timeout", "killed idle connection"),
            *("restarted server", "full disk", "too many connections"),
        )
    }

    def __init__(self, way: str, server: RedisServer) -> None:
        """All have one database of the server."""
        super().__init__(way, Path())
        self._server = server
        self._url = server.fresh_url()

    def make(self, cell: Cell, name: str) -> Any:
        return RedisStore(self._url, name, prefix=f"{cell.key}:")

    def other(self, cell: Cell) -> Any:
        return RedisStore(self._url, "other", prefix=f"{cell.key}:")

    async def work(
        self, service: CoordinationService, cell: Cell, name: str, is_refused: bool
    ) -> None:
        if is_refused and self.way == "type error":
            # A list has no string value that could be checked.
            self._server.ask("RPUSH", f"{cell.key}:other", "1", url=self._url)
            facts = [{"type": "put", "key": f"{part}.{name}", "value": name} for part in (1, 2)]
            victim = {"type": "check", "key": "other", "value": "1"}
            operations = ordered(facts, victim, cell.position)
            await coordinated(service, name, self._name(cell), operations)
            return
        await super().work(service, cell, name, is_refused)

    @contextlib.asynccontextmanager
    async def refusing(self) -> AsyncIterator[None]:
        ask = self._server.ask
        if self.way == "full disk":
            ask("CONFIG", "SET", "maxmemory", "1")
            yield
            ask("CONFIG", "SET", "maxmemory", "0")
        elif self.way == "killed idle connection":
            ask("CLIENT", "KILL", "TYPE", "normal")
            yield
        elif self.way == "restarted server":
            self._server.kill()
            await asyncio.to_thread(self._server.start)
            yield
        elif self.way == "too many connections":
            with socket.create_connection(("127.0.0.1", self._server.port)) as line:
                answers = line.makefile("r")
                for words in ("CONFIG SET maxclients 1", "CLIENT KILL TYPE normal"):
                    line.sendall(f"{words}\r\n".encode())
                    answers.readline()
                yield
                line.sendall(b"CONFIG SET maxclients 1000\r\n")
                answers.readline()
        else:
            async with super().refusing():
                yield

    async def values(self, cell: Cell) -> dict[str, str]:
        start = f"{cell.key}:"
        keys = self._server.ask("KEYS", f"{start}*", url=self._url)
        found = {}
        for key in keys:
            if key != f"{start}other":
                found[key.removeprefix(start)] = self._server.ask("GET", key, url=self._url)[0]
        return found
