"""The public API of lock managers: every method on every kind of manager."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta, timezone
from enum import Enum
from typing import Any

import pytest

from servers.lock_backends import KINDS, Manager, fresh, make_manager, try_lock, until
from suite import sized
from unanimity import (
    ActiveLock,
    Deadlock,
    DeadlockDetected,
    InvalidRequest,
    LockError,
    LockInfo,
    LockLost,
    LockTimeout,
    LockType,
)
from waiting import until as wait_until

S, X = LockType.SHARED, LockType.EXCLUSIVE
IS, IX = LockType.INTENT_SHARED, LockType.INTENT_EXCLUSIVE
# Gray's compatibility matrix.
COMPATIBLE = {(IS, IS), (IS, IX), (IS, S), (IX, IS), (IX, IX), (S, IS), (S, S)}

ANSWER_SECONDS = 1.0
"""A timeout that has to expire, but only after the server has said that the lock is taken."""

Scenario = Callable[[Manager], Awaitable[None]]
Run = Callable[..., None]


@pytest.fixture(params=KINDS)
def run(request: pytest.FixtureRequest) -> Run:
    """Run a scenario with a manager of each kind, and check that it leaves no locks."""

    def run_scenario(scenario: Scenario, **options: Any) -> None:
        async def whole() -> None:
            async with make_manager(request.param, request, **options) as manager:
                await scenario(manager)
                # This would list any lock that the scenario left behind.
                await until(manager.list_locks, [])

        asyncio.run(whole())

    return run_scenario


def test_a_free_lock_is_granted_and_its_release_is_acknowledged_once(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        before = datetime.now(timezone.utc) - timedelta(seconds=5)
        granted = await manager.acquire_lock(name, X, "ann")
        assert granted.acquired and granted.error_message is None and granted.lock_id
        assert granted.lock_id.startswith(f"{name}:exclusive:")
        assert granted.acquired_at is not None
        assert before < granted.acquired_at < datetime.now(timezone.utc) + timedelta(seconds=5)
        assert granted.fencing_token is not None
        (info,) = await manager.check_lock_status(name)
        assert info == LockInfo(
            name,
            X,
            "ann",
            "held",
            granted.lock_id,
            0,
            info.since,
            info.expires_at,
            granted.fencing_token,
        )
        # One time is from the holder's clock, and the other from the server's.
        assert abs(info.since - granted.acquired_at) < timedelta(seconds=30)
        assert await manager.release_lock(granted.lock_id, "bob") is False
        assert await manager.release_lock("no such lock", "ann") is False
        assert await manager.release_lock(granted.lock_id, "ann") is True
        assert await manager.release_lock(granted.lock_id, "ann") is False
        assert await manager.check_lock_status(name) == []

    run(scenario)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("second", LockType)
@pytest.mark.parametrize("first", LockType)
def test_every_pair_of_modes_agrees_with_grays_matrix(
    run: Run, first: LockType, second: LockType
) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        held = await manager.acquire_lock(name, first, "ann")
        other = await try_lock(manager, name, second, "bob")
        assert other.acquired is ((first, second) in COMPATIBLE)
        if not other.acquired:
            assert "ann" in (other.error_message or "")
        # Locks of the same requester never conflict.
        own = await try_lock(manager, name, second, "ann")
        blocked = other.acquired and (second, second) not in COMPATIBLE
        assert own.acquired is not blocked or own.acquired
        assert await manager.release_all("ann") == (2 if own.acquired else 1)
        assert await manager.release_all("bob") == (1 if other.acquired else 0)
        assert held.acquired

    run(scenario)


def test_tokens_grow_with_every_grant(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        tokens = []
        for _ in range(5):
            async with manager.lock(name, X, "ann") as held:
                assert held.fencing_token is not None
                tokens.append(held.fencing_token)
        assert tokens == sorted(set(tokens))

    run(scenario)


def test_waiters_are_listed_and_served_in_order(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        order: list[str] = []
        first = await manager.acquire_lock(name, X, "holder")

        async def wait(requester: str) -> None:
            async with manager.lock(name, X, requester):
                order.append(requester)

        tasks = []
        for number in range(16):
            tasks.append(asyncio.create_task(wait(f"w{number}")))
            look = await until(
                lambda: manager.check_lock_status(name), ["held", *["waiting"] * (number + 1)]
            )
            assert look[-1].requester_id == f"w{number}"
        assert [info.position for info in look[1:]] == list(range(16))
        assert all(info.lock_id is None and info.fencing_token is None for info in look[1:])
        assert (await manager.wait_for_graph())["w0"] == ["holder"]
        assert first.lock_id is not None and await manager.release_lock(first.lock_id, "holder")
        await asyncio.gather(*tasks)
        assert order == [f"w{number}" for number in range(16)]

    run(scenario)


def test_shared_neighbours_are_granted_together(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        inside = asyncio.Barrier(3) if hasattr(asyncio, "Barrier") else None

        async def read(requester: str) -> None:
            async with manager.lock(name, S, requester):
                if inside is not None:
                    await inside.wait()

        async with manager.lock(name, X, "writer"):
            readers = [asyncio.create_task(read(f"r{number}")) for number in range(3)]
            await until(lambda: manager.check_lock_status(name), ["held", *["waiting"] * 3])
        await asyncio.wait_for(asyncio.gather(*readers), 30)

    run(scenario)


def test_a_wait_times_out_and_names_the_holder(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        async with manager.lock(name, X, "the-holder"):
            refused = await try_lock(manager, name, S, "bob", 0.05)
            assert not refused.acquired and refused.lock_id is None
            assert refused.deadlock_cycle is None
            for word in (name, "shared", "the-holder"):
                assert word in (refused.error_message or "")
            with pytest.raises(LockTimeout, match=name) as caught:
                async with manager.lock(name, S, "bob", ANSWER_SECONDS):
                    raise AssertionError("it is not free")
            assert caught.value.code == "lock.timeout" and caught.value.retryable
            await until(lambda: manager.check_lock_status(name), ["held"])

    run(scenario)


def test_max_wait_time_caps_every_wait(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        assert (await try_lock(manager, name, X, "ann")).acquired
        timeouts = (300, None, float("inf"))
        asked = [try_lock(manager, name, X, f"for {seconds}", seconds) for seconds in timeouts]
        results = await asyncio.wait_for(asyncio.gather(*asked), 60)
        assert not any(result.acquired for result in results)
        assert await manager.release_all("ann") == 1

    run(scenario, max_wait_time_seconds=0.2)


def test_a_lock_can_be_upgraded_by_its_only_holder(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        async with manager.lock(name, S, "ann"), manager.lock(name, X, "ann", 30):
            assert not (await try_lock(manager, name, S, "bob")).acquired

    run(scenario)


def test_an_upgrade_passes_one_whose_shared_lock_has_ended(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()

        async def write(who):
            async with manager.lock(name, X, who, 60):
                pass

        async def requesters():
            return [it.requester_id for it in await manager.check_lock_status(name)]

        async with manager.lock(name, S, "ann"):
            async with manager.lock(name, S, "bob"):
                others = [asyncio.create_task(write("eve"))]
                await until(lambda: manager.check_lock_status(name), ["held", "held", "waiting"])
                others.append(asyncio.create_task(write("bob")))
                while (await requesters())[2:] != ["bob", "eve"]:
                    await asyncio.sleep(0.01)
            async with manager.lock(name, X, "ann", 20):
                pass
        eve, bob = await asyncio.gather(*others, return_exceptions=True)
        # Bob either queues again, or keeps his place and is the victim.
        assert eve is None and (bob is None or isinstance(bob, DeadlockDetected))

    run(scenario)


def test_a_deadlock_fails_the_youngest_and_the_other_goes_on(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        one, two = fresh(), fresh()
        async with manager.lock(one, X, "old"):
            await asyncio.sleep(0.01)
            inner = await manager.acquire_lock(two, X, "young")
            waits = asyncio.create_task(manager.acquire_lock(two, X, "old", 30))
            await until(lambda: manager.check_lock_status(two), ["held", "waiting"])
            refused = await manager.acquire_lock(one, X, "young", 30)
            assert not refused.acquired and "deadlock" in (refused.error_message or "")
            assert refused.deadlock_cycle is not None
            assert sorted(refused.deadlock_cycle) == ["old", "young"]
            with pytest.raises(DeadlockDetected) as caught:
                async with manager.lock(one, X, "young", 30):
                    raise AssertionError("it is a deadlock")
            assert sorted(caught.value.deadlock_cycle or []) == ["old", "young"]
            assert caught.value.code == "lock.deadlock" and caught.value.retryable
            await wait_until(manager.deadlocks)
            last = (await manager.deadlocks())[0]
            assert isinstance(last, Deadlock) and last.victim_transaction == "young"
            assert last.resource_id == one and sorted(last.deadlock_cycle) == ["old", "young"]
            assert last.detected_at.tzinfo is not None
            assert inner.lock_id is not None and await manager.release_lock(inner.lock_id, "young")
            assert (await waits).acquired
        assert await manager.release_all("old") == 1

    run(scenario)


def test_several_locks_are_all_or_none_whatever_their_order(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        names = sorted(fresh() for _ in range(3))
        requests: list[tuple[str, LockType | str]] = [
            (names[2], X),
            (names[0], S),
            (names[1], "intent_exclusive"),
        ]
        held = await manager.acquire_many(requests, "ann")
        assert [(lock.resource_id, lock.lock_type) for lock in held] == [
            (names[2], X),
            (names[0], S),
            (names[1], IX),
        ]
        assert all(lock.requester_id == "ann" and lock.fencing_token is not None for lock in held)
        with pytest.raises(LockTimeout):
            await manager.acquire_many([(names[2], X), (fresh(), X)], "bob", ANSWER_SECONDS)
        assert await manager.release_all("bob") == 0
        assert await manager.acquire_many([], "bob") == []
        assert await manager.release_all("ann") == 3

        async def take(requester: str, backwards: bool) -> None:
            for _ in range(sized(gate=4, long=10)):
                order = [(name, X) for name in (reversed(names) if backwards else names)]
                await manager.acquire_many(order, requester, 30)
                await manager.release_all(requester)

        await asyncio.gather(take("ann", False), take("bob", True))
        assert await manager.deadlocks() == []

    run(scenario)


def test_release_all_releases_locks_and_cancels_waits(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        mine, yours = fresh(), fresh()
        async with manager.lock(yours, X, "bob"):
            await manager.acquire_lock(mine, X, "ann")
            waits = asyncio.create_task(manager.acquire_lock(yours, X, "ann", 30))
            await until(lambda: manager.check_lock_status(yours), ["held", "waiting"])
            assert await manager.release_all("ann") == 1
            with pytest.raises(LockError, match="was cancelled"):
                await waits
            assert await manager.check_lock_status(mine) == []

    run(scenario)


def test_a_lease_ends_is_renewed_and_its_end_is_reported(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        name = fresh()
        told: asyncio.Queue[tuple[str, str, str]] = asyncio.Queue()
        calls: list[str] = []

        async def lost(lock_id: str, requester_id: str, reason: str) -> None:
            told.put_nowait((lock_id, requester_id, reason))

        def breaks(lock_id: str, requester_id: str, reason: str) -> None:
            calls.append(lock_id)
            raise ZeroDivisionError("a listener")

        manager.on_lost(breaks)
        manager.on_lost(lost)
        granted = await manager.acquire_lock(name, X, "ann", lease_seconds=60)
        assert granted.lock_id is not None
        (info,) = await manager.check_lock_status(name)
        assert info.expires_at is not None
        with pytest.raises(InvalidRequest, match="lease_seconds"):
            await manager.renew(granted.lock_id)
        assert await manager.renew(granted.lock_id, 60) is True
        # This lease may end before its confirmation arrives.
        await manager.renew(granted.lock_id, 0.05)
        lock_id, requester, reason = await asyncio.wait_for(told.get(), 30)
        assert (lock_id, requester) == (granted.lock_id, "ann") and reason
        assert calls == [granted.lock_id]
        assert await manager.renew(granted.lock_id, 60) is False
        assert await manager.release_lock(granted.lock_id, "ann") is False
        with pytest.raises(LockLost, match=name) as caught:
            async with manager.lock(name, X, "bob", lease_seconds=0.05):
                await asyncio.wait_for(told.get(), 30)
        assert (caught.value.lock_id or "").startswith(f"{name}:exclusive:")

    run(scenario)


def test_of_concurrent_releases_of_a_lock_only_one_by_its_holder_succeeds(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        for _ in range(sized(gate=5, long=20)):
            lock_id = (await manager.acquire_lock(fresh(), X, "ann")).lock_id
            assert lock_id is not None
            releases = [manager.release_lock(lock_id, who) for who in ("bob", "ann", "ann", "bob")]
            first, *own, last = await asyncio.gather(*releases)
            assert (first, sorted(own), last) == (False, [False, True], False)

    run(scenario)


def test_renewing_a_lock_without_a_lease_says_whether_it_is_held(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        async with manager.lock(fresh(), X, "ann") as held:
            assert await manager.renew(held.lock_id) is True
        assert await manager.renew(held.lock_id) is False
        assert await manager.renew("nothing") is False

    run(scenario)


class Word(Enum):
    """A user-defined lock type."""

    EXCLUSIVE = "exclusive"


def test_lock_types_are_taken_by_their_value(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        for kind in ("exclusive", Word.EXCLUSIVE, X):
            async with manager.lock(fresh(), kind, "ann") as held:  # type: ignore[arg-type]
                assert isinstance(held, ActiveLock) and held.lock_type is X

    run(scenario)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    "name", ["a/b/c", "a b:c", "ünï", "..", "/", "%2F", "x" * 256, "'; --", "a\nb", "\N{ROCKET}"]
)
def test_any_name_of_up_to_256_characters_works(run: Run, name: str) -> None:
    async def scenario(manager: Manager) -> None:
        async with manager.lock(name, X, "ann/1 \N{ROCKET}") as held:
            assert held.resource_id == name and held.requester_id == "ann/1 \N{ROCKET}"
            (info,) = await manager.check_lock_status(name)
            assert (info.resource_id, info.lock_id) == (name, held.lock_id)
            assert not (await try_lock(manager, name, X, "bob")).acquired

    run(scenario)


BAD: list[tuple[tuple[Any, ...], type[Exception], str]] = [
    (("", X, "ann"), InvalidRequest, "invalid resource_id: it must not be empty"),
    (("x" * 257, X, "ann"), InvalidRequest, "resource_id.*at most 256 characters long, got 257"),
    (("a\0b", X, "ann"), InvalidRequest, "resource_id.*NUL"),
    (("a", X, ""), InvalidRequest, "invalid requester_id: it must not be empty"),
    (("a", X, "x" * 129), InvalidRequest, "requester_id.*at most 128 characters long, got 129"),
    ((7, X, "ann"), TypeError, "resource_id must be a str, got int"),
    (("a", X, None), TypeError, "requester_id must be a str, got NoneType"),
    (("a", "write", "ann"), InvalidRequest, "lock_type must be a LockType .* got 'write'"),
    (("a", 3, "ann"), TypeError, "lock_type must be a LockType .* got 3"),
    (("a", X, "ann", -1), InvalidRequest, "timeout_seconds must be .* got -1"),
    (("a", X, "ann", float("nan")), InvalidRequest, "timeout_seconds must be .* got nan"),
    (("a", X, "ann", "soon"), TypeError, "timeout_seconds must be .* got 'soon'"),
    (("a", X, "ann", True), TypeError, "timeout_seconds must be .* got True"),
]


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(("arguments", "kind", "words"), BAD)
def test_invalid_arguments_are_rejected_by_name(
    run: Run, arguments: tuple[Any, ...], kind: type[Exception], words: str
) -> None:
    async def scenario(manager: Manager) -> None:
        with pytest.raises(kind, match=words):
            await manager.acquire_lock(*arguments)
        with pytest.raises(kind, match=words):
            async with manager.lock(*arguments):
                raise AssertionError("it was refused")

    run(scenario)


def test_other_arguments_are_refused_by_name_too(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        for lease in (0, -1.0, float("nan")):
            with pytest.raises(InvalidRequest, match="lease_seconds"):
                await manager.acquire_lock("a", X, "ann", lease_seconds=lease)
        with pytest.raises(TypeError, match="lock_id must be a str, got int"):
            await manager.release_lock(3, "ann")  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="resource_id must be a str, got None"):
            await manager.check_lock_status(None)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="callback must be callable"):
            manager.on_lost("print")  # type: ignore[arg-type]

    run(scenario)


def test_closing_ends_waits_and_a_closed_manager_says_so(request: pytest.FixtureRequest) -> None:
    async def scenario() -> None:
        for kind in KINDS:
            name = fresh()
            manager = make_manager(kind, request)
            await manager.acquire_lock(name, X, "ann")
            waits = asyncio.create_task(manager.acquire_lock(name, X, "bob", 30))
            await until(lambda m=manager, n=name: m.check_lock_status(n), ["held", "waiting"])  # type: ignore[misc]
            await manager.close()
            await manager.close()
            with pytest.raises(LockError, match="closed") as caught:
                await waits
            assert caught.value.code == "lock.closed"
            with pytest.raises(LockError, match="closed"):
                await manager.acquire_lock(name, X, "ann")
            assert "closed" in repr(manager)

    asyncio.run(scenario())


@pytest.mark.parametrize("oldest", ["ann", pytest.param("bob", marks=pytest.mark.long)])
def test_a_repeated_wait_is_not_a_deadlock(run: Run, oldest: str) -> None:
    """Two processes that received the same request wait under one name, around another waiter."""

    async def scenario(manager: Manager) -> None:
        hot, left, right = fresh(), fresh(), fresh()

        async def use(name: str, who: str) -> None:
            async with manager.lock(name, X, who):
                pass

        async def queued(name: str, who: str) -> asyncio.Task[None]:
            before = len(await manager.check_lock_status(name))
            task = asyncio.create_task(use(name, who))

            async def has_arrived() -> bool:
                return task.done() or len(await manager.check_lock_status(name)) > before

            await wait_until(has_arrived)
            return task

        async with manager.lock(fresh(), X, oldest), manager.lock(hot, X, "holder"):
            # A new cluster adopts the latest rules within a few heartbeats.
            assert not (await try_lock(manager, hot, X, "cy", 0.3)).acquired
            waits = [await queued(hot, who) for who in ("eve", "ann", "bob", "ann", "eve")]
            # The detection of a real deadlock shows that the waits above have been searched.
            async with manager.lock(left, X, "cy"), manager.lock(right, X, "di"):
                real = [await queued(right, "cy"), await queued(left, "di")]
                await asyncio.wait(real, return_when=asyncio.FIRST_COMPLETED)
            errors = await asyncio.gather(*real, return_exceptions=True)
            assert sum(isinstance(it, DeadlockDetected) for it in errors) == 1
        await asyncio.gather(*waits)

    run(scenario)


def test_acquire_many_never_returns_a_lock_that_expired_during_the_wait(run: Run) -> None:
    async def scenario(manager: Manager) -> None:
        first, second = sorted([fresh(), fresh()])
        async with manager.lock(second, X, "bob"):
            both = [(first, X), (second, X)]
            waiting = asyncio.create_task(manager.acquire_many(both, "ann", lease_seconds=0.2))

            async def is_waiting() -> bool:
                return len(await manager.check_lock_status(second)) == 2

            await wait_until(is_waiting)
            # A cluster starts the leases with the last grant, so that the lock does not expire.
            taken = await manager.acquire_lock(first, X, "cy", ANSWER_SECONDS)
            # If the request in the queue was only the parallel attempt, ann now waits for cy.
            await manager.release_all("cy")
        (result,) = await asyncio.gather(waiting, return_exceptions=True)
        if isinstance(result, LockLost):
            assert taken.acquired and result.lock_id and "lease_seconds" in str(result)
        else:
            assert isinstance(result, list)
            assert not taken.acquired or result[0].fencing_token > taken.fencing_token
        await manager.release_all("ann")

    run(scenario)
