"""What a scenario works with: a new service, a plain database, and a clock for each interface.

A scenario is written once, as a coroutine. For the blocking interface, it runs without an event
loop, and none of its `await`s suspends it. Invariant: a timed call that fails ends the scenario.
"""

from __future__ import annotations

import inspect
import json
import sqlite3
import subprocess
import sys
import time
from asyncio import _get_running_loop, gather, to_thread
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from functools import partial, wraps
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg

import unanimity
import unanimity.sync
from servers.postgres_cluster import PostgresCluster

Work = Callable[[], Any]
_READS = 3
_CALLERS = 50
_TABLE = "CREATE TABLE IF NOT EXISTS items (id TEXT PRIMARY KEY, subject TEXT, body TEXT)"


@dataclass(frozen=True)
class Timing:
    """One feature through one interface. `work` is its size, or 1 if the size should not matter."""

    feature: str
    interface: str
    work: int
    seconds: float
    plain: float | None


async def done(result: Any) -> Any:
    """Return the result of an async or a blocking call."""
    return await result if inspect.isawaitable(result) else result


def without_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that makes only blocking calls."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise RuntimeError("a blocking scenario has awaited an async call")


@asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    """Enter an async or a blocking context manager."""
    if _get_running_loop():
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


async def taken(items: Any, most: int = sys.maxsize) -> list[Any]:
    """Return the first items of an async or a blocking iterator."""
    if not _get_running_loop():
        return [item for _, item in zip(range(most), items, strict=False)]
    found = []
    async for item in items:
        found.append(item)
        if len(found) == most:
            break
    return found


class Plain:
    """The table `items`, through the driver alone. Every commit is synced to disk."""

    def __init__(self, address: str) -> None:
        self._is_file = "://" not in address
        self.db: Any
        if self._is_file:
            self.db = sqlite3.connect(address)
            self.db.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL")
        else:
            self.db = psycopg.connect(address)
        self.run(_TABLE)

    def close(self) -> None:
        """Disconnect."""
        self.db.close()

    def run(self, statement: str, *rows: Any) -> None:
        """Run a statement, once for each row if there are any, and commit."""
        if rows:
            marked = statement if self._is_file else statement.replace("?", "%s")
            self.db.cursor().executemany(marked, rows)
        else:
            self.db.execute(statement)
        self.db.commit()

    def put(self, *ids: object, body: object = None) -> None:
        """Write one row of JSON for each id, and commit."""
        # SQLite neither writes nor syncs a row that has not changed.
        fields = {"at": time.time_ns(), "body": body}
        rows = ((str(id), f"user-{id}", json.dumps({"id": id, **fields})) for id in ids)
        update = "ON CONFLICT (id) DO UPDATE SET body = excluded.body"
        self.run(f"INSERT INTO items VALUES (?, ?, ?) {update}", *rows)

    def put_each(self, count: int, size: int = 1) -> None:
        """Write `count` rows, `size` of them in each commit."""
        for first in range(0, count, size):
            self.put(*range(first, first + size))

    def read(self, clause: str = "", columns: str = "body") -> list[Any]:
        """Query the table, and parse the JSON."""
        rows = self.db.execute(f"SELECT {columns} FROM items {clause}").fetchall()
        return [json.loads(row[0]) for row in rows] if columns == "body" else list(rows)


@dataclass
class Bench:
    """One run of a scenario, of the size `n`. Without a `server`, everything is in files."""

    n: int
    is_blocking: bool
    folder: Path
    server: PostgresCluster | None
    timings: list[Timing] = field(default_factory=list)
    stack: AsyncExitStack = field(default_factory=AsyncExitStack)

    def __post_init__(self) -> None:
        self.api: Any = unanimity.sync if self.is_blocking else unanimity
        self.journal = self.address("journal")
        self._plain_address = self.address("plain")
        self.plain = self.stack.enter_context(closing(Plain(self._plain_address)))
        self._console: Callable[[str], None] | None = None
        self.store_options: list[str] = []
        self.addresses: dict[str, str] = {}

    def address(self, name: str) -> str:
        """Return the address of a new file, or of a new database."""
        if self.server is None:
            return str(self.folder / f"{name}.db")
        return self.server.dsn(self.server.create_database())

    def store(self, name: str, *, table: bool = True, **options: Any) -> Any:
        """Return a SQL store in a new file or database, by default with the table `items`."""
        address = self.address(name)
        if table:
            Plain(address).close()
        kind = "sqlite" if self.server is None else "postgres"
        self.store_options += ["--store", f"{name}={kind}:{address}"]
        self.addresses[name] = address
        return getattr(self.api, f"{kind.title()}Store")(address, **options)

    def sql(self, statement: str) -> str:
        """Convert the placeholders of a statement for a store."""
        for number in range(1, statement.count("?") + 1) if self.server else ():
            statement = statement.replace("?", f"${number}", 1)
        return statement

    async def start(self, stores: Mapping[str, Any], **options: Any) -> Any:
        """Start the service, which is closed after the scenario."""
        service = self.api.CoordinationService(stores, journal=self.journal, **options)
        self.service = await self.stack.enter_async_context(entered(service))
        return self.service

    async def fill(self, request: Callable[[int], Any], *, check: bool = True) -> None:
        """Submit `n` requests concurrently. With `check`, all must commit."""
        submit = self.service.coordinate_transaction
        with ThreadPoolExecutor(_CALLERS) as threads:
            for first in range(0, self.n, _CALLERS):
                batch = map(request, range(first, min(first + _CALLERS, self.n)))
                if self.is_blocking:
                    results = list(threads.map(submit, batch))
                else:
                    results = await gather(*map(submit, batch))
                for result in results if check else ():
                    result.raise_for_state()

    def callback(self, function: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
        """Make a coroutine function into the kind of function that the interface calls."""

        @wraps(function)
        def blocking(*arguments: Any, **named: Any) -> Any:
            return without_loop(function(*arguments, **named))

        return blocking if self.is_blocking else function

    async def time(
        self,
        feature: str,
        call: Work,
        plain: Work | None = None,
        *,
        work: int | None = None,
        repeats: int = 1,
        interface: str | None = None,
    ) -> None:
        """Time a call and its plain equivalent. The fastest of the repeats counts."""
        seconds = await _fastest(call, repeats)
        plain_seconds = None if plain is None else await _fastest(plain, repeats)
        interface = interface or ("blocking" if self.is_blocking else "async")
        self.timings.append(Timing(feature, interface, work or self.n, seconds, plain_seconds))

    async def each(
        self, feature: str, call: Callable[[int], Any], plain: Callable[[int], Any] | None = None
    ) -> None:
        """Time `n` calls, one after the other."""

        async def loop(function: Callable[[int], Any]) -> None:
            for number in range(self.n):
                await done(function(number))

        await self.time(feature, partial(loop, call), plain and partial(loop, plain))

    async def read(
        self,
        feature: str,
        query: tuple[str, ...] | None,
        *,
        service: Callable[[Any], Any] | None = None,
        inspector: Callable[[Any], Any] | None = None,
        both: Callable[[Any], Any] | None = None,
        command: str | None = None,
        page: str | None = None,
        work: int | None = None,
    ) -> None:
        """Time a read through each interface that has it. `query` has arguments of `Plain.read`."""
        plain = None if query is None else partial(self.plain.read, *query)
        timed = partial(self.time, feature, plain=plain, work=work, repeats=_READS)
        if call := service or both:
            await timed(partial(call, self.service))
        if self.is_blocking:
            return
        if call := inspector or both:
            outside = unanimity.Inspector(self.journal)
            await timed(partial(call, outside), interface="Inspector")
        if command:
            await self.command(feature, command.split(), query, work=work)
        if page:
            get: Callable[[str], None] = self._console or await to_thread(self._open_console)
            self._console = get
            await timed(partial(to_thread, get, page), interface="console")

    async def command(
        self,
        feature: str,
        words: list[str],
        query: tuple[str, ...] | None = None,
        *,
        work: int | None = None,
    ) -> None:
        """Time a command, next to a Python script that prints the result of a query."""
        if self.is_blocking:
            return
        command = ["-m", "unanimity", *words, "--journal", self.journal]
        driver = "sqlite3" if self.server is None else "psycopg"
        clause, columns = (*(query or ("",)), "body")[:2]
        script = (
            f"import {driver}\nfor row in {driver}.connect({self._plain_address!r})"
            f".execute({f'SELECT {columns} FROM items {clause}'!r}): print(row)"
        )
        await self.time(
            feature,
            lambda: to_thread(_python, command),
            None if query is None else lambda: to_thread(_python, ["-c", script]),
            work=work,
            interface="command",
        )

    def _open_console(self) -> Callable[[str], None]:
        command = [sys.executable, "-m", "unanimity", "console", "--journal", self.journal]
        process = self.stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        self.stack.callback(process.terminate)
        assert process.stdout is not None
        url = urlsplit(next(it for it in process.stdout if b"http://" in it).decode().strip())
        headers = {"Authorization": f"Bearer {url.query.removeprefix('token=')}"}

        def get(path: str) -> None:
            with closing(HTTPConnection(url.netloc)) as connection:
                connection.request("GET", path, headers=headers)
                response = connection.getresponse()
                if not response.read() or response.status != 200:
                    raise RuntimeError(f"{path} has the status {response.status}")

        return get


async def _fastest(call: Work, repeats: int) -> float:
    times = []
    for _ in range(repeats):
        started = time.perf_counter()
        await done(call())
        times.append(time.perf_counter() - started)
    return min(times)


def _python(arguments: list[str]) -> None:
    ended = subprocess.run([sys.executable, *arguments], capture_output=True, text=True)
    # A command that finds stuck work exits with 1 too, but prints no error.
    if ended.returncode and (ended.returncode != 1 or ended.stderr):
        raise RuntimeError(f"{' '.join(arguments)}: {ended.stderr}")
