"""Inspecting a service: locks, waits, latencies, the overview, and the live view."""

from __future__ import annotations

import asyncio
import itertools
import re
import sys
import types
from collections.abc import Callable
from datetime import datetime, timezone
from typing import Any

import pytest

from ledger import Ledger
from unanimity import (
    CoordinationRecord,
    CoordinationService,
    IDistributedLockManager,
    InvalidRequest,
    LocalLockManager,
    LockAcquisitionResult,
    LockInfo,
    LockTable,
    LockType,
    Overview,
    WaitGraph,
)
from unanimity._backends.locks.held import acquire_locks
from unanimity.stores import MemoryStore
from waiting import until

Make = Callable[..., CoordinationService]


async def put(service: CoordinationService, id: str, value: int = 1) -> None:
    async with service.transaction(coordination_id=id) as tx:
        tx.add("left", "put", key="k", value=value)


class Gate(Ledger):
    """A store whose commit blocks until `let_through` is set."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.begun, self.let_through = asyncio.Event(), asyncio.Event()

    async def commit_transaction(self, transaction_id: str) -> Any:
        self.begun.set()
        await self.let_through.wait()
        return await super().commit_transaction(transaction_id)


# ---- locks ------------------------------------------------------------------------------------


def test_a_service_without_a_lock_manager_shows_the_locks_it_takes(make_service: Make) -> None:
    async def scenario() -> None:
        gate = Gate("left")
        async with make_service({"left": gate}) as service:
            assert service.lock_manager is None
            assert await service.locks() == []
            running = asyncio.ensure_future(put(service, "one"))
            await gate.begun.wait()
            waiting = asyncio.ensure_future(put(service, "two"))

            async def queued() -> bool:
                return any(info.state == "waiting" for info in await service.locks())

            await until(queued)
            locks = await service.locks()
            assert isinstance(locks, LockTable)
            held = {(i.resource_id, i.lock_type, i.requester_id) for i in locks if i.position == 0}
            assert ("left/k", LockType.EXCLUSIVE, "one") in held
            assert await service.locks("left/k") == [i for i in locks if i.resource_id == "left/k"]
            graph = await service.locks_graph()
            assert isinstance(graph, WaitGraph)
            assert (graph, graph.wants) == ({"two": ["one"]}, {"two": ["exclusive on left/k"]})
            assert graph.circles() == []
            assert "exclusive on left/k" in graph.to_svg()
            gate.let_through.set()
            await asyncio.gather(running, waiting)
            assert await service.locks() == []
            assert str(await service.locks_graph()) == "no requests are waiting"

    asyncio.run(scenario())


def test_a_cycle_is_marked_in_every_format(make_service: Make) -> None:
    async def scenario() -> None:
        locks = LocalLockManager()
        locks.detects_deadlocks = False
        async with (
            make_service({"left": MemoryStore("left")}, lock_manager=locks) as service,
            locks,
        ):
            for name, resource in (("ann", "a"), ("bob", "b")):
                await locks.acquire_lock(resource, "exclusive", name)
            waits = [
                asyncio.ensure_future(locks.acquire_lock(resource, "exclusive", name))
                for name, resource in (("ann", "b"), ("bob", "a"))
            ]

            async def both() -> bool:
                return len(await service.locks_graph()) == 2

            await until(both)
            graph = await service.locks_graph()
            assert graph.circles() == [["ann", "bob"]]
            assert "deadlock: ann -> bob -> ann" in str(graph)
            assert "ann -&gt; bob -&gt; ann" in graph.to_html()
            assert graph.to_svg().count('class="node bad"') == 2
            assert graph.to_dict()["deadlocks"] == [["ann", "bob"]]
            for wait in waits:
                wait.cancel()
            await asyncio.gather(*waits, return_exceptions=True)

    asyncio.run(scenario())


class Bare(IDistributedLockManager):
    """A user-defined lock manager with only the required methods."""

    async def acquire_lock(
        self, resource_id: str, lock_type: LockType, requester_id: str, timeout_seconds: int = 300
    ) -> LockAcquisitionResult:
        return LockAcquisitionResult.success("1", datetime.now(timezone.utc))

    async def release_lock(self, lock_id: str, requester_id: str) -> bool:
        return True

    async def check_lock_status(self, resource_id: str) -> list[LockInfo]:
        now = datetime.now(timezone.utc)
        return [LockInfo(resource_id, LockType.SHARED, "me", "held", "1", 0, now, None, None)]


def test_a_custom_lock_manager_is_queried_for_what_it_implements(make_service: Make) -> None:
    async def scenario() -> None:
        async with make_service({"left": MemoryStore("left")}, lock_manager=Bare()) as service:
            assert [info.requester_id for info in await service.locks("r")] == ["me"]
            with pytest.raises(
                InvalidRequest, match=r"Bare does not implement list_locks\(\).*resource_id"
            ):
                await service.locks()
            with pytest.raises(InvalidRequest, match=r"Bare does not implement wait_for_graph\(\)"):
                await service.locks_graph()

    asyncio.run(scenario())


class Failing(Bare):
    """A lock manager whose first release fails."""

    def __init__(self) -> None:
        self.released: list[str] = []

    async def acquire_lock(
        self, resource_id: str, lock_type: LockType, requester_id: str, timeout_seconds: int = 300
    ) -> LockAcquisitionResult:
        return LockAcquisitionResult.success(resource_id, datetime.now(timezone.utc))

    async def release_lock(self, lock_id: str, requester_id: str) -> bool:
        self.released.append(lock_id)
        if len(self.released) == 1:
            raise OSError("the server is away")
        return True


def test_a_failed_release_keeps_no_other_lock(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        manager = Failing()
        held = await acquire_locks([manager], [("a", LockType.SHARED), ("b", LockType.SHARED)], 1)
        held.release_soon()
        while len(manager.released) < 2:
            await asyncio.sleep(0)
        assert manager.released == ["a", "b"]

    asyncio.run(asyncio.wait_for(scenario(), 30))
    assert re.search(r"failed to release the locks of \w+: the server is away", caplog.text)


# ---- latency and overview ---------------------------------------------------------------------


def test_latency_covers_finished_coordinations_by_type_and_state(make_service: Make) -> None:
    async def scenario() -> None:
        async with make_service({"left": MemoryStore("left")}) as service:
            assert len(await service.latency()) == 0
            for number in range(5):
                await put(service, f"t{number}")
            tx = service.transaction()
            with pytest.raises(Exception, match="check failed"):
                async with tx:
                    tx.add("left", "check", key="k", value=99)
            latency = await service.latency()
            assert [(r.state.value, r.count) for r in latency] == [("committed", 5), ("aborted", 1)]
            assert latency.coordinations == 6
            for one in latency:
                assert one.p50 <= one.p90 <= one.p99 <= one.max
            assert (await service.latency(limit=2)).coordinations == 2
            assert (await service.latency(store="right")).coordinations == 0
            for limit in (0, 10_001):
                with pytest.raises(InvalidRequest, match=f"limit must be .*, got {limit}"):
                    await service.latency(limit=limit)

    asyncio.run(scenario())


def test_an_overview_counts_coordinations_by_state(make_service: Make) -> None:
    async def scenario() -> None:
        gate = Gate("left")
        async with make_service({"left": gate}) as service:
            running = asyncio.ensure_future(put(service, "one"))
            await gate.begun.wait()
            overview = await service.overview()
            assert overview.active == ["one"]
            gate.let_through.set()
            await running
            overview = await service.overview()
            assert (overview.states, overview.active) == ({"committed": 1}, [])
            assert [record.coordination_id for record in overview.latest] == ["one"]
            assert overview.to_dict()["states"] == {"committed": 1}
            assert repr(overview) == "Overview(0 coordinations in progress; 1 committed)"

    asyncio.run(scenario())


# ---- watch ------------------------------------------------------------------------------------


class Handle:
    """A notebook output that records everything displayed in it."""

    def __init__(self) -> None:
        self.shown: list[Any] = []

    def display(self, look: Any, display_id: bool) -> Handle:
        assert display_id is True
        self.shown.append(look)
        return self

    def update(self, look: Any) -> None:
        self.shown.append(look)


@pytest.fixture
def notebook(monkeypatch: pytest.MonkeyPatch) -> Handle:
    """Simulate a notebook, with an IPython shell that has a kernel."""
    handle = Handle()
    shell, display = types.ModuleType("IPython"), types.ModuleType("IPython.display")
    shell.get_ipython = lambda: types.SimpleNamespace(kernel=True)  # type: ignore[attr-defined]
    display.display = handle.display  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "IPython", shell)
    monkeypatch.setitem(sys.modules, "IPython.display", display)
    return handle


def test_in_a_notebook_one_output_is_updated_until_the_end(
    make_service: Make, notebook: Handle
) -> None:
    async def scenario() -> None:
        gate = Gate("left")
        async with make_service({"left": gate}) as service:
            running = asyncio.ensure_future(put(service, "one"))
            await gate.begun.wait()
            watching = asyncio.ensure_future(service.watch("one", interval_seconds=0.01))

            async def seen() -> bool:
                return bool(notebook.shown)

            await until(seen)
            gate.let_through.set()
            await running
            last = await watching
            assert isinstance(last, CoordinationRecord)
            assert (last.state.value, notebook.shown[-1]) == ("committed", last)
            assert notebook.shown[0].completed_at is None
            html = [look.to_html() for look in notebook.shown]
            assert all(one != other for one, other in itertools.pairwise(html))

    asyncio.run(scenario())


def test_outside_a_notebook_the_first_and_last_views_are_printed(
    make_service: Make, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario() -> None:
        async with make_service({"left": MemoryStore("left")}) as service:
            await put(service, "one")
            assert await service.watch("one") is not None
            printed = capsys.readouterr().out
            assert printed.count("coordination  one") == 1
            assert await service.watch("nobody") is None
            overview = await service.watch(timeout=0.05, interval_seconds=0.01)
            assert isinstance(overview, Overview)
            assert capsys.readouterr().out.count("in progress here") == 1

    asyncio.run(scenario())


def test_a_cancelled_watch_raises_and_leaves_the_service_usable(
    make_service: Make, notebook: Handle
) -> None:
    async def scenario() -> None:
        async with make_service({"left": MemoryStore("left")}) as service:
            watching = asyncio.ensure_future(service.watch(interval_seconds=0.01))

            async def seen() -> bool:
                return bool(notebook.shown)

            await until(seen)
            watching.cancel()
            with pytest.raises(asyncio.CancelledError):
                await watching
            await put(service, "one")
            assert await service.get_coordination_status("one") is not None

    asyncio.run(scenario())


def test_an_invalid_interval_is_rejected(make_service: Make) -> None:
    async def scenario() -> None:
        async with make_service({"left": MemoryStore("left")}) as service:
            for strange in (0, -1, float("nan"), 1e9):
                with pytest.raises(InvalidRequest, match="interval_seconds must be between"):
                    await service.watch("one", interval_seconds=strange)

    asyncio.run(scenario())
