"""Cleanup survives repeated cancellation: `run_to_completion`, and all code that needs it."""

from __future__ import annotations

import ast
import asyncio
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import anyio
import pytest

import unanimity
from faulty.cancelling import WAYS, cancelled
from ledger import Ledger, request
from unanimity import CoordinationService, InProcessEventBus, LockType
from unanimity._runtime.cleanup import run_to_completion

PACKAGE = Path(unanimity.__file__).parent
# Cleanup methods, whose awaits must run to completion.
_ENDS = ("__aexit__", "_end", "aclose", "close", "leave", "unsubscribe")
# A module without any of these has no cleanup code, and need not be parsed.
_SIGNS = ["finally:", "except:", "BaseException", "CancelledError"]
_SIGNS += [f"async def {name}" for name in _ENDS]
# Awaits that call `run_to_completion` internally, or that run inside it.
_ELSEWHERE = {
    "_base/contexts.py": {"anext(self._generator)", "self._generator.athrow(error)"},
    "_coordination/transactions/enlist.py": {"connection.discard()", "self._roll_back()"},
    "_backends/events/__init__.py": {"end()"},
    "_backends/locks/native.py": {"self._release_held(held)"},
    # `gather` passes a cancellation on to its task, and still waits for it.
    "_base/timeouts.py": {"asyncio.gather(task, return_exceptions=True)"},
    "_runtime/cleanup.py": {"_wait_uncancellable(task)"},
    "_coordination/transactions/block.py": {
        "self._coordinate(self._enlisted)",
        "enlisted.release(checks=True)",
        "self._locks.release()",
        "self._roll_back()",
    },
}
# Awaits that may be interrupted: the coordination continues without its caller, and writes in a
# user's transaction are rolled back with it.
_MAY_END = {
    # Any error leaves the outcome unknown, and the engine then looks up the row itself.
    "_coordination/transactions/enlist.py": {"self._has_committed(row)"},
    "_stores/sql/outbox_block.py": {"self._write(self._request)"},
    "_coordination/transactions/block.py": {
        "self._check_before_end()",
        "self._check_starts()",
        "self._coordinate_alone()",
        "self._locks.check()",
    },
    "_governance/drafts/recording.py": {"self._check_before_end()"},
    "_workflows/declarations/transactions.py": {"self._begin()"},
    # The withdrawal continues in the engine, and the requester's next request waits for it.
    "_backends/locks/native.py": {"asyncio.wait([done], timeout=_WITHDRAWAL_SECONDS)"},
    # A step of a workflow. If the run ends without it, the draft can no longer be approved.
    "_governance/drafts/in_workflow.py": {
        "self._row('cancel', lambda it: it.withdraw('cancelled', OPEN_STATES))"
    },
    "barrier.py": {"self._driver.drive_async(self._leave())"},
}
# Modules where several tasks await one operation, which must outlive a cancelled waiter.
_SHARED_WAITS = {
    "_coordination/block_requests.py",
    "_coordination/service.py",
    "_backends/events/relay.py",
    "_stores/http_app.py",
    "_workflows/client/run_handle.py",
}


def _catches_cancellation(handler: ast.ExceptHandler) -> bool:
    named = "" if handler.type is None else ast.unparse(handler.type)
    return handler.type is None or "BaseException" in named or "CancelledError" in named


def _cleaning_up(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the cleanup code, which may run after a cancellation."""
    for node in ast.walk(tree):
        if isinstance(node, ast.AsyncFunctionDef) and node.name in _ENDS:
            yield from node.body
        elif isinstance(node, ast.Try):
            yield from node.finalbody
            yield from (one for one in node.handlers if _catches_cancellation(one))


def _sources() -> Iterator[tuple[str, str]]:
    for path in sorted(PACKAGE.rglob("*.py")):
        name = path.relative_to(PACKAGE).as_posix()
        # These run in their own event loops, which are never cancelled.
        if not name.startswith(("cli/", "testing/", "_backends/events/rabbitmq/")):
            yield name, path.read_text(encoding="utf-8")


def _waits() -> Iterator[tuple[str, str]]:
    for name, source in _sources():
        if "await " not in source or not any(word in source for word in _SIGNS):
            continue
        found = set()
        for part in _cleaning_up(ast.parse(source)):
            found |= {
                ast.unparse(one.value) for one in ast.walk(part) if isinstance(one, ast.Await)
            }
        yield from ((name, wait) for wait in sorted(found))


def _is_checked(wait: str) -> bool:
    """Whether this awaits `run_to_completion`, or a cleanup method that is checked separately."""
    call = ast.parse(wait, mode="eval").body
    assert isinstance(call, ast.Call), wait
    name = ast.unparse(call.func).rpartition(".")[2]
    return name in ("run_to_completion", "join_threads") or name in _ENDS


def test_every_await_in_cleanup_code_runs_to_completion() -> None:
    open_ones = {(name, wait) for name, wait in _waits() if not _is_checked(wait)}
    known = [*_ELSEWHERE.items(), *_MAY_END.items()]
    assert open_ones == {(name, wait) for name, waits in known for wait in waits}


def test_no_other_module_calls_shield() -> None:
    assert {name for name, source in _sources() if "asyncio.shield(" in source} == _SHARED_WAITS


@pytest.mark.parametrize("way", WAYS)
def test_cancellation_is_delivered_after_the_work_completes(way: str) -> None:
    async def scenario() -> None:
        for turns in range(8):
            ended = []

            async def work(ended: list[bool] = ended) -> int:
                for _ in range(20):
                    await asyncio.sleep(0)
                ended.append(True)
                return 7

            error = await cancelled(run_to_completion(work()), way, 1, turns)
            assert isinstance(error, asyncio.CancelledError)
            assert ended
            assert await run_to_completion(work()) == 7

    asyncio.run(scenario())


class _CountingLoop(asyncio.SelectorEventLoop):
    turns = 0

    def _run_once(self) -> None:
        self.turns += 1
        super()._run_once()  # type: ignore[misc]


def test_the_loop_does_not_spin_in_a_cancelled_anyio_scope() -> None:
    loop = _CountingLoop()

    async def scenario() -> None:
        with anyio.CancelScope() as scope:
            scope.cancel()
            await run_to_completion(asyncio.sleep(0.2))
        assert scope.cancelled_caught

    loop.run_until_complete(scenario())
    assert loop.turns < 50
    loop.close()


def test_an_error_of_the_work_is_raised_or_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        await asyncio.sleep(0)
        raise LookupError("gone")

    async def scenario() -> None:
        with pytest.raises(LookupError, match="gone"):
            await run_to_completion(fail())
        assert not caplog.records
        assert isinstance(
            await cancelled(run_to_completion(fail()), "once", 1), asyncio.CancelledError
        )

    asyncio.run(scenario())
    (record,) = caplog.records
    assert record.levelno == logging.WARNING and "gone" in record.getMessage()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("way", WAYS)
def test_a_close_that_is_cancelled_has_closed(
    make_service: Callable[..., CoordinationService], tmp_path: Path, way: str
) -> None:
    class Mine(Ledger):
        closed = 0

        async def close(self) -> None:
            await asyncio.sleep(0.001)
            self.closed += 1

    async def scenario() -> None:
        for turns in (0, 1, 5, 50, 500):
            store = Mine("left")
            service = make_service({"left": store}, event_bus=InProcessEventBus())
            operation = {"store": "left", "type": "put", "key": "a", "value": turns}
            asked = request(f"t{turns}", "left", operations=[operation])
            assert (await service.coordinate_transaction(asked)).success
            error = await cancelled(service.close(), way, 1, turns)
            assert error is None or isinstance(error, asyncio.CancelledError)
            assert store.closed == 1
            # After a clean close, all of the journal's records are in its tables.
            assert list((tmp_path / "journal.db-log").glob("*.log")) == []

    asyncio.run(scenario())


@pytest.mark.parametrize("way", WAYS)
def test_a_cancelled_lock_block_releases_its_lock(way: str) -> None:
    async def scenario() -> None:
        async with unanimity.LocalLockManager() as locks:

            async def hold() -> Any:
                async with locks.lock("a", LockType.EXCLUSIVE, "worker"):
                    await asyncio.sleep(60)

            assert isinstance(await cancelled(hold(), way, 1, 3), asyncio.CancelledError)
            assert await locks.list_locks() == []

    asyncio.run(scenario())
