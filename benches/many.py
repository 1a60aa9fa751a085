"""Measures a service with 100,000 items of one kind as they are started, listed, fixed and
finished.

    python benches/many.py [THING ...] [--count 100000]

Each kind runs in its own process and folder, and is exercised through the service's methods, the
command line and the console. A row has a step's duration in seconds, its peak memory (the
command's, if it is one), and the longest wait of a bystander that changes a key of a MemoryStore
every two milliseconds on the same service and event loop. Invariants: the program exits if a step
leaves work undone; a step is not measured until the previous one has finished.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from cases.beside import Bystander

from unanimity import (
    CoordinationService,
    CoordinationType,
    JournalEventBus,
    OperationRequest,
    Participant,
    Permanent,
    Saga,
    UnanimityError,
)
from unanimity.memory import Memory
from unanimity.stores import MemoryStore, SqliteStore

_TOKEN = "a token of 32 characters, or more"
_CALLERS = 256
_PAGE_SECONDS = 600.0
_COUNTED_MAX = 1_000


class MeasuredService:
    """A running service whose operations are measured."""

    def __init__(self, service: CoordinationService, folder: Path) -> None:
        """Measure nothing yet."""
        self.service = service
        self._folder = folder

    async def step(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        """Measure one step."""
        # Resets this process's peak memory.
        Path("/proc/self/clear_refs").write_text("5")
        row = await Bystander(self.service).beside(work)
        _say(name, row["seconds"], _memory_mib(), row["greatest_us"] / 1_000)

    async def command(self, *words: str, says: str = "", code: int = 0) -> None:
        """Run a command on the service's journal, and check that its output contains this text."""
        used = 0.0

        async def work() -> None:
            nonlocal used
            used = await asyncio.to_thread(self._run, words, says, code)

        row = await Bystander(self.service).beside(work)
        _say(f"unanimity {words[0]}", row["seconds"], used, row["greatest_us"] / 1_000)

    def _run(self, words: tuple[str, ...], says: str, code: int) -> float:
        command = [sys.executable, "-m", "unanimity", *words]
        command += ["--journal", str(self._folder / "journal.db")]
        with tempfile.TemporaryFile() as output, subprocess.Popen(command, stdout=output) as run:
            _, status, usage = os.wait4(run.pid, 0)
            run.returncode = os.waitstatus_to_exitcode(status)
            output.seek(0)
            text = output.read().decode()
        assert run.returncode == code, f"{words[0]} ended with {run.returncode}: {text[:500]}"
        assert says in text, f"{words[0]} does not say {says!r}: {text[:500]}"
        return usage.ru_maxrss / 1_024

    async def page(self, path: str, says: str = "", **form: str) -> None:
        """Open a page or submit a form, and check that the response contains this text."""
        await self.step(f"page {path}", lambda: asyncio.to_thread(self._open, path, says, form))

    def _open(self, path: str, says: str, form: dict[str, str]) -> None:
        endpoint = self.service._endpoint
        assert endpoint is not None, "the configuration has an address"
        body = urlencode(form).encode() if form else None
        headers = {"Authorization": f"Bearer {_TOKEN}"}
        request = Request(str(endpoint.url).rstrip("/") + path, body, headers)
        with urlopen(request, timeout=_PAGE_SECONDS) as answer:
            text = answer.read().decode()
        assert says in text, f"{path} does not say {says!r}"


def _say(name: str, seconds: float, mib: float, wait_ms: float | None) -> None:
    wait = "" if wait_ms is None else f"{wait_ms:10,.1f} ms"
    print(f"  {name:<44} {seconds:8.2f} s {mib:7,.0f} MiB {wait}", flush=True)


def _memory_mib() -> float:
    """Return the peak memory since the last reset."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) / 1_024


@asynccontextmanager
async def _desk(folder: Path, count: int, **stores: Any) -> AsyncIterator[MeasuredService]:
    config = {
        # Leave capacity for the bystander.
        "performance": {"max_concurrent_coordinations": count + 1_000},
        "control": {"listen": "127.0.0.1:0", "token": _TOKEN},
    }
    given = {"notes": MemoryStore("notes"), **stores}
    service = CoordinationService(given, journal=folder / "journal.db", config=config)
    try:
        yield MeasuredService(service, folder)
    finally:
        # After an error, the open coordinations would never finish.
        await service.close(timeout=10)


async def _each(count: int, work: Callable[[int], Awaitable[object]]) -> None:
    """Do this for every number, with the given number of concurrent callers."""
    numbers = iter(range(count))

    async def caller() -> None:
        for number in numbers:
            await work(number)

    await asyncio.gather(*(caller() for _ in range(_CALLERS)))


async def _until(holds: Callable[[], bool]) -> None:
    while not holds():
        await asyncio.sleep(0.02)


async def open_sagas(folder: Path, count: int) -> None:
    """Sagas whose second step waits."""
    paid, waiting, undone = asyncio.Event(), set[str](), set[str]()
    shop = Participant("shop")

    @shop.operation("reserve")
    async def reserve(request: OperationRequest) -> None:
        pass

    @reserve.compensation
    async def release(request: OperationRequest) -> None:
        undone.add(request.transaction_id)

    @shop.operation("pay")
    async def pay(request: OperationRequest) -> None:
        waiting.add(request.transaction_id)
        await paid.wait()

    callers = []

    async def start() -> None:
        for number in range(count):
            saga = Saga(f"order-{number}")
            saga.step("shop", "reserve", id="reserve")
            saga.step("shop", "pay", id="pay", compensation=None)
            callers.append(asyncio.create_task(saga.run(measured.service, timeout_seconds=36_000)))
            await asyncio.sleep(0)
        await _until(lambda: len(waiting) == count)

    async def list_them() -> None:
        active = await measured.service.list_active_coordinations()
        assert len([name for name in active if name.startswith("order-")]) == count

    async def history() -> None:
        kind = CoordinationType.SAGA_ORCHESTRATION
        assert len(await measured.service.history(coordination_type=kind, limit=count)) == count

    async def stuck() -> None:
        assert len(await measured.service.stuck(after_seconds=0)) >= count

    async def abort_half() -> None:
        async def abort(number: int) -> None:
            assert await measured.service.abort_coordination(f"order-{number}", "not needed")

        await _each(count // 2, abort)
        await _until(lambda: len(undone) == count // 2)

    async def end() -> None:
        paid.set()
        await _until(lambda: all(caller.done() for caller in callers))
        while len(await measured.service.list_active_coordinations()) > 1:
            await asyncio.sleep(0.02)

    async with _desk(folder, count, shop=shop) as measured:
        await measured.step("start", start)
        await measured.step("list_active_coordinations()", list_them)
        await measured.step("history()", history)
        await measured.step("stuck()", stuck)
        await measured.command("status", says=f"{count}")
        saga = "saga_orchestration"
        last = f"order-{count - 1} "
        await measured.command("list", "--type", saga, "--limit", str(count), says="order-0 ")
        await measured.command("stuck", "--after", "0", says=f"{count} coordinations", code=1)
        await measured.command("top", "--once", says="order-0")
        await measured.command("show", "order-7", says="pay")
        await measured.page("/")
        await measured.page("/coordinations?type=saga_orchestration", says=last.strip())
        await measured.page("/stuck")
        started = time.perf_counter()
        await measured.service.close(timeout=0)
        _say("close()", time.perf_counter() - started, _memory_mib(), None)
    await asyncio.gather(*callers, return_exceptions=True)
    callers.clear()
    waiting.clear()
    started = time.perf_counter()
    async with _desk(folder, count, shop=shop) as measured:
        await measured.service.start()
        _say("start() after it", time.perf_counter() - started, _memory_mib(), None)
        await measured.step("all wait again", lambda: _until(lambda: len(waiting) == count))
        await measured.command("abort", f"order-{count - 1}", "--reason", "not needed")
        undone.clear()
        await measured.step("abort half of them", abort_half)
        await measured.step("end the others", end)
        await measured.command("status", says=f" {count // 2 + 1}")


async def parked_steps(folder: Path, count: int) -> None:
    """Steps whose retries are exhausted."""
    done, refused, is_mended = set[str](), set[str](), False
    mails = Participant("mails")

    @mails.operation("send")
    async def send(request: OperationRequest) -> None:
        if not is_mended:
            refused.add(request.transaction_id)
            raise Permanent("no such address")
        done.add(request.transaction_id)

    async def start(name: str) -> None:
        kind = CoordinationType.EVENTUAL_CONSISTENCY

        async def post(number: int) -> None:
            id = f"{name}-{number}"
            with suppress(UnanimityError):
                async with measured.service.transaction(id, coordination_type=kind) as tx:
                    tx.add("mails", "send", key=str(number))

        await _each(count, post)
        await _until(lambda: len(refused) == count)
        while len(await measured.service.dead_letters()) < count:
            await asyncio.sleep(0.1)

    async def list_them() -> None:
        assert len(await measured.service.dead_letters()) == count

    async def stuck() -> None:
        assert len(await measured.service.stuck()) == count

    async def redrive_half() -> None:
        letters = (await measured.service.dead_letters())[: count // 2]

        async def redrive(number: int) -> None:
            letter = letters[number]
            assert await measured.service.redrive(letter.operation_id, letter.coordination_id)

        await _each(len(letters), redrive)
        await _until(lambda: len(done) == count // 2)

    async def all_done() -> None:
        await _until(lambda: len(done) == count)
        assert not await measured.service.dead_letters()

    async with _desk(folder, count, mails=mails) as measured:
        await measured.step("start", lambda: start("mail"))
        await measured.step("dead_letters()", list_them)
        await measured.step("stuck()", stuck)
        await measured.command("dead-letters", says="mail-0 ", code=1)
        await measured.command("stuck", says=f"{count} steps are parked", code=1)
        await measured.command("status", code=1)
        # A page counts up to 1,000, and names the command that counts all.
        counted = f"{count} stuck" if count <= _COUNTED_MAX else f"{_COUNTED_MAX}+ stuck"
        for path in ("/", "/stuck"):
            await measured.page(path, says=counted if path != "/" else "steps are parked")
        await measured.command(
            "redrive-all", "--dry-run", says=f"{count} steps are tried again now"
        )
        is_mended = True
        await measured.step("redrive() half of them", redrive_half)
        left = count - count // 2
        await measured.command("redrive-all", "--reason", "mended", says=f"{left} steps are")
        await measured.step("end", all_done)
        done.clear()
        refused.clear()
        is_mended = False
        # The same again for the button.
        await measured.step("start others", lambda: start("letter"))
        is_mended = True
        form = {"store": "mails", "reason": "mended", "by": "ann"}
        await measured.page("/act/redrive-all", says="", **form)
        await measured.step("end", all_done)


async def lock_waiters(folder: Path, count: int) -> None:
    """Waiters for one lock."""
    had: list[int] = []
    waiters: list[asyncio.Task[None]] = []

    async def wait(number: int) -> None:
        async with measured.service.lock("report", timeout_seconds=None):
            had.append(number)

    async def start() -> None:
        for number in range(count):
            waiters.append(asyncio.create_task(wait(number)))
            await asyncio.sleep(0)
        while len(await measured.service.locks("report")) < count + 1:
            await asyncio.sleep(0.1)

    async def list_them() -> None:
        assert len(await measured.service.locks()) >= count + 1

    async def graph() -> None:
        assert len(await measured.service.locks_graph()) == count

    async def give_up() -> None:
        for number, waiter in enumerate(waiters[: count // 2]):
            waiter.cancel()
            if number % 100 == 0:
                await asyncio.sleep(0)
        await asyncio.gather(*waiters[: count // 2], return_exceptions=True)

    async with _desk(folder, count) as measured:
        held = measured.service.lock("report", timeout_seconds=None)
        await held.__aenter__()
        await measured.step("start", start)
        await measured.step("locks()", list_them)
        await measured.step("locks_graph()", graph)
        await measured.command("deadlocks")
        await measured.page("/")
        await measured.page("/waits", says=f"{count} wait")
        await measured.step("half of them give up", give_up)

        async def end() -> None:
            await held.__aexit__(None, None, None)
            await asyncio.gather(*waiters[count // 2 :])

        await measured.step("the others have it, one after the other", end)
        assert had == list(range(count // 2, count)), "each has it in its turn"


async def facts(folder: Path, count: int) -> None:
    """Facts of a memory."""

    def embed(texts: list[str]) -> list[list[float]]:
        return [[float(len(text)), float(sum(map(ord, text)) % 97), 1.0] for text in texts]

    rows, vectors = SqliteStore(folder / "rows.db"), SqliteStore(folder / "vectors.db")
    async with _desk(folder, count, rows=rows, vectors=vectors) as measured:
        memory = Memory(rows, vectors, service=measured.service, embed=embed)

        async def remember(number: int) -> None:
            subject = "ann" if number % 2 else "bob"
            await memory.remember(f"fact-{number}", f"Drinks tea {number}", subject=subject)

        async def list_them() -> None:
            assert len(await memory.recall(limit=count)) == count

        async def search() -> None:
            assert len(await memory.recall("Drinks tea 7", limit=10)) == 10

        async def compare() -> None:
            found = await memory.compare(repair=True)
            assert found.total == found.repaired == lost, found

        async def lose() -> None:
            async with measured.service.transaction() as tx:
                tx.on(vectors).execute("DELETE FROM memory_vectors WHERE id LIKE '%7'")

        async def revise(number: int) -> None:
            await memory.revise(f"fact-{number}", metadata={"seen": 1})

        async def erase() -> None:
            receipt = await memory.erase("ann")
            assert receipt.is_complete, receipt.left
            assert receipt.stores[0].deleted == count // 2

        async def forget() -> None:
            for fact in await memory.recall(limit=count):
                names.append(fact.id)
            await _each(len(names), lambda number: memory.forget(names[number]))
            assert not await memory.recall(limit=1)

        names: list[str] = []
        lost = 0
        await measured.step("remember()", lambda: _each(count, remember))
        await measured.step("recall() all", list_them)
        await measured.step("recall() the nearest", search)
        await measured.step("compare()", compare)
        await measured.step("lose a tenth of the embeddings", lose)
        lost = count // 10
        await measured.step("compare(repair=True)", compare)
        await measured.step("revise() a tenth", lambda: _each(count // 10, revise))
        await measured.page("/")
        await measured.step("erase() half of them", erase)
        await measured.step("forget() the others", forget)


async def events_behind(folder: Path, count: int) -> None:
    """Events that a group has not handled yet."""
    handled, refused, is_mended = set[int](), set[int](), False

    async def handle(event: dict[str, Any]) -> None:
        if not is_mended:
            refused.add(event["number"])
            raise ValueError("no such address")
        handled.add(event["number"])

    async with _desk(folder, count) as measured, JournalEventBus(folder / "journal.db") as bus:

        async def publish(number: int) -> None:
            event = {"type": "PAID", "number": number, "stream": f"order-{number}"}
            await bus.publish_event(event)

        async def park() -> None:
            async with await bus.subscribe("PAID", handle, group="mails", attempts=1):
                await _until(lambda: len(refused) == count)
                while len(await bus.parked(count + 1)) < count:
                    await asyncio.sleep(0.1)

        async def redrive() -> None:
            parked = await bus.parked(count + 1)
            assert len(parked) == count

            async def one(number: int) -> None:
                assert await bus.redrive(parked[number].event["event_id"], "mails")

            async with await bus.subscribe("PAID", handle, group="mails"):
                await _each(count, one)
                await _until(lambda: len(handled) == count)

        async def catch_up() -> None:
            async with await bus.subscribe("PAID", handle, group="mails"):
                await _until(lambda: len(handled) == count)

        # So that the group exists before the events.
        async with await bus.subscribe("PAID", handle, group="mails"):
            pass
        await measured.step("publish_event()", lambda: _each(count, publish))
        await measured.step("a handler fails, and all are parked", park)
        is_mended = True
        await measured.step("redrive() all", redrive)
        handled.clear()
        await measured.step("publish_event() others", lambda: _each(count, publish))
        await measured.step("the group catches up", catch_up)


_THINGS: dict[str, Callable[[Path, int], Awaitable[None]]] = {
    "sagas": open_sagas,
    "parked": parked_steps,
    "waiters": lock_waiters,
    "facts": facts,
    "events": events_behind,
}


def main() -> None:
    """Run each kind named on the command line in a separate process."""
    parser = argparse.ArgumentParser(description="A service with 100,000 of something.")
    parser.add_argument("things", nargs="*", metavar="THING", help=", ".join(_THINGS))
    parser.add_argument("--count", type=int, default=100_000)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if unknown := set(given.things) - set(_THINGS):
        parser.error(f"{', '.join(sorted(unknown))}: there are {', '.join(_THINGS)}")
    if given.folder is not None:
        logging.basicConfig(level="CRITICAL")
        asyncio.run(_done(_THINGS[given.things[0]](given.folder, given.count)))
        return
    failed = []
    for name in given.things or _THINGS:
        print(f"{given.count:,} {name}:", flush=True)
        folder = Path(tempfile.mkdtemp(prefix="many-", dir="target"))
        command = [sys.executable, __file__, name, "--count", str(given.count)]
        try:
            if subprocess.run([*command, "--folder", str(folder)]).returncode:
                failed.append(name)
        finally:
            shutil.rmtree(folder, ignore_errors=True)
    raise SystemExit(f"failed: {', '.join(failed)}" if failed else 0)


async def _done(work: Awaitable[None]) -> None:
    await work


if __name__ == "__main__":
    main()
