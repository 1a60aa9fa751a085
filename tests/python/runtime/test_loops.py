"""Services and event loops: each kind of loop, several loops, and clean-up when a loop closes."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import uvloop

from boundary.programs import DEVELOPMENT, run
from boundary.stores import Gated, Plain
from ledger import Ledger, request
from suite import sized
from unanimity import CoordinationService, ServiceElsewhere, TransactionState
from unanimity._runtime.system import watch
from unanimity.stores import FileStore, MemoryStore, SqliteStore
from waiting import eventually

Make = Callable[..., CoordinationService]

# The same work on every loop: native and Python stores, plain and suspending, some aborted.
SCENARIO = """
class Suspends(Ledger):
    async def prepare_transaction(self, request):
        for _ in range(20):
            await asyncio.sleep(0)
        await asyncio.sleep(0.001)
        return await super().prepare_transaction(request)

async def main():
    plain = Plain("plain")
    plain.opened.set()
    stores = {"left": Ledger("left"), "slow": Suspends("slow"), "plain": plain, **native()}
    names = ["left", "slow", "plain", "memory", "files"]
    # On a busy machine, the latency alert would be printed.
    config = {"monitoring": {"alerts": {"high_latency_threshold_ms": 3_600_000}}}
    async with CoordinationService(stores, config=config) as service:
        async with service.transaction() as tx:
            tx.add("rows", "execute", statement="CREATE TABLE t (n INTEGER)")
        asked = [service.coordinate_transaction(put(f"t{n}", *names)) for n in range(COUNT)]
        results = await asyncio.gather(*asked)
        assert all(result.success for result in results)
        assert {len(stores[name].values) for name in ("left", "slow", "plain")} == {COUNT}
        refused = await service.coordinate_transaction(put("no", "left", "rows"))
        assert not refused.success
        one = asyncio.ensure_future(service.coordinate_transaction(put("again", "slow", "left")))
        await asyncio.sleep(0)
        one.cancel()
        assert (await service.wait_for("again", timeout=30)).success
        print(len(await service.history(limit=1000)))
"""


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_an_ordinary_program_causes_no_warnings(loop: str, tmp_path: Path) -> None:
    count = sized(gate=20, long=100)
    source = f"{SCENARIO}\nimport {loop}\nCOUNT = {count}\n{loop}.run(main())\ngc.collect()\n"
    code, output, complaints = run(source, tmp_path, DEVELOPMENT)
    assert (code, complaints) == (0, "")
    assert output == f"{count + 3}\n"


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_two_loops_in_two_threads_each_have_a_service(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    troubles: list[BaseException] = []
    together = threading.Barrier(2)

    async def scenario(name: str) -> None:
        stores = {"left": Gated("left", "nowhere"), "memory": MemoryStore(), "slow": Slow("slow")}
        async with CoordinationService(stores, journal=tmp_path / f"{name}.db") as service:
            together.wait(30)
            for turn in range(sized(gate=4, long=20)):
                asked = [
                    service.coordinate_transaction(
                        request(f"{turn}-{n}", "left", "slow", timeout_seconds=60)
                    )
                    for n in range(20)
                ]
                assert all(result.success for result in await asyncio.gather(*asked))

    def work(name: str) -> None:
        loop = new_loop()
        try:
            loop.run_until_complete(scenario(name))
        except BaseException as error:
            troubles.append(error)
        finally:
            loop.close()

    threads = [threading.Thread(target=work, args=(name,)) for name in ("one", "two")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(120)
    if troubles:
        raise troubles[0]


class Slow(Ledger):
    """Suspends in each prepare."""

    async def prepare_transaction(self, request: Any) -> Any:
        await asyncio.sleep(0)
        return await super().prepare_transaction(request)


def test_use_from_another_threads_loop_names_both_loops(make_service: Make) -> None:
    caught: list[ServiceElsewhere] = []

    async def elsewhere(service: CoordinationService) -> None:
        with pytest.raises(ServiceElsewhere, match="event loop") as error:
            await service.coordinate_transaction(request("t2"))
        caught.append(error.value)

    async def scenario() -> None:
        async with make_service({"left": Ledger("left"), "right": Ledger("right")}) as service:
            await asyncio.to_thread(lambda: asyncio.run(elsewhere(service)))
            (await service.coordinate_transaction(request("t1"))).raise_for_state()

    asyncio.run(scenario())
    assert caught[0].code == "service.other_loop"


def test_a_loop_that_is_closed_ends_its_service_and_the_next_goes_on_with_the_rest(
    make_service: Make,
) -> None:
    gated = Gated("left", "commit")

    async def begin() -> CoordinationService:
        service = make_service({"left": gated, "right": Ledger("right")})
        task = asyncio.ensure_future(service.coordinate_transaction(request("t1")))
        await gated.at.wait()
        task.cancel()
        return service

    async def go_on() -> None:
        async with make_service({"left": Ledger("left"), "right": Ledger("right")}) as service:
            result = await service.wait_for("t1", timeout=30)
            assert result.final_state is TransactionState.COMMITTED

    kept = asyncio.run(begin())
    asyncio.run(go_on())

    async def use() -> None:
        await kept.history()

    with pytest.raises(ServiceElsewhere):
        asyncio.run(use())


def test_stores_of_a_module_serve_one_loop_after_the_other(
    make_service: Make, tmp_path: Path
) -> None:
    plain = Plain("plain")
    plain.opened.set()
    stores: dict[str, Any] = {
        "blobs": FileStore(tmp_path / "blobs"),
        "rows": SqliteStore(tmp_path / "rows.db"),
        "cache": MemoryStore("cache"),
        "left": Ledger("left"),
        "plain": plain,
    }

    async def scenario(turn: int, closes: bool) -> None:
        service = make_service(stores)
        async with service.transaction() as tx:
            tx.add("rows", "execute", statement="CREATE TABLE IF NOT EXISTS t (n INTEGER)")
        async with service.transaction() as tx:
            tx.add("blobs", "put", key="turn", value=str(turn))
            tx.add("cache", "put", key="turn", value=turn)
            tx.add("rows", "execute", statement="INSERT INTO t VALUES (?)", parameters=[turn])
            tx.add("left", "put", key="turn", value=turn)
            tx.add("plain", "put", key="turn", value=turn)
        assert await stores["blobs"].get_text("turn") == str(turn)
        assert await stores["cache"].get("turn") == turn
        rows = await stores["rows"].fetch("SELECT count(*) AS n FROM t")
        assert rows == [{"n": turn + 1}]
        if closes:
            await service.close()

    for turn in range(6):
        asyncio.run(scenario(turn, closes=turn % 2 == 0))


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("runner", [asyncio.run, uvloop.run])
def test_closing_a_loop_releases_its_resources(
    runner: Callable[[Any], Any], tmp_path: Path, make_service: Make
) -> None:
    plain = Plain("plain")
    plain.opened.set()
    # Earlier tests may have left threads of loops that they still reference.
    others = set(threading.enumerate())

    async def scenario(turn: int) -> None:
        service = make_service({"left": Ledger("left"), "plain": plain})
        (
            await service.coordinate_transaction(request(f"t{turn}", "left", "plain"))
        ).raise_for_state()

    def descriptors() -> int:
        return len(list(Path("/proc/self/fd").iterdir()))

    def store_threads() -> int:
        threads = set(threading.enumerate()) - others
        return sum(thread.name.startswith("unanimity-store") for thread in threads)

    for turn in range(3):
        runner(scenario(turn))
    before = descriptors()
    for turn in range(3, sized(gate=11, long=23)):
        runner(scenario(turn))
    # The last loop's threads end, and close their files, in the background.
    eventually(lambda: descriptors() <= before + 2, "the descriptors are closed")
    eventually(lambda: store_threads() <= 2, "the threads end")


def test_threads_of_a_closed_loop_end_though_somebody_holds_it(make_service: Make) -> None:
    plain = Plain("plain")
    plain.opened.set()

    async def scenario(turn: int) -> asyncio.AbstractEventLoop:
        service = make_service({"plain": plain})
        (await service.coordinate_transaction(request(f"t{turn}", "plain"))).raise_for_state()
        return asyncio.get_running_loop()

    others = set(threading.enumerate())
    held = [asyncio.run(scenario(turn)) for turn in range(6)]
    left = set(threading.enumerate()) - others
    deadline = time.monotonic() + 30
    while len([thread for thread in left if thread.is_alive()]) > 1:
        assert time.monotonic() < deadline, left
        time.sleep(0.01)
    assert len(held) == 6


def test_a_loop_without_add_reader_is_woken_by_a_read() -> None:
    class ReadsOnly(asyncio.SelectorEventLoop):
        """Like the default loop on Windows."""

        def add_reader(self, *_: Any) -> None:
            raise NotImplementedError

    async def listen() -> None:
        heard = asyncio.Event()
        watch(asyncio.get_running_loop(), watched.fileno(), heard.set)
        for _ in range(2):
            rope.send(b"rings")
            await asyncio.wait_for(heard.wait(), 30)
            heard.clear()

    watched, rope = socket.socketpair()
    loop = ReadsOnly()
    with watched, rope:
        loop.run_until_complete(listen())
        loop.close()
