"""Fault injection: delay, drop, duplicate, fail or hold calls to a store, or crash at them.

    with faults(service) as inject:
        inject.drop_answer("commit:payments")

Stores are wrapped in Python; the engine is unmodified. A fault point has the form `<call>:<store>`,
where the call is prepare, commit, abort, list, execute, compensate or apply. Steps also match
`<call>:<store>:<operation type>`. Invariants: a fault starts at the nth call at its point, and
applies to the given number of calls; after the block, every call reaches the store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from .._base.contexts import contextmanager
from .._exceptions import ConfigError, StoreError
from .._runtime.bridge import in_thread
from .._runtime.system import die
from .._service import CoordinationService
from .._stores import (
    AbortResult,
    CommitResult,
    OperationResult,
    PrepareResult,
    is_async,
    own_method,
)

METHODS = {
    "prepare_transaction": "prepare",
    "commit_transaction": "commit",
    "abort_transaction": "abort",
    "list_prepared_transactions": "list",
    "execute_operation": "execute",
    "compensate_operation": "compensate",
    "apply_event": "apply",
}
_FAILURE_RESULTS: dict[str, Callable[[str, str], Any]] = {
    "prepare": lambda store, text: PrepareResult(store, "ABORT", text),
    "commit": lambda store, text: CommitResult(store, "FAILED", text),
    "abort": lambda store, text: AbortResult(store, "FAILED", text),
    "execute": lambda store, text: OperationResult(store, "FAILED", None, text, retryable=False),
    "compensate": lambda store, text: OperationResult(store, "FAILED", None, text, retryable=False),
}

_may_kill = False


def allow_killing() -> None:
    """Allow injected crashes in this process, which was started in order to be killed."""
    global _may_kill
    _may_kill = True


class FaultInjected(StoreError):
    """The error of a store call whose request or response a test has dropped.

    `Faults.drop` and `Faults.drop_answer` cause this error, to simulate a network failure.

    Examples:
        >>> from unanimity.testing import FaultInjected, faults
        >>> with faults(MemoryStore("stock")) as inject:
        ...     inject.drop("abort:stock")
        ...     try:
        ...         await inject.store.abort_transaction("lamp-1")
        ...     except FaultInjected as error:
        ...         print(error)
        injected fault: the request abort:stock was lost
    """

    default_code = "store.fault_injected"
    default_retryable = True


class Held:
    """A handle for the store calls that `Faults.hold` pauses.

    Use `await held.reached()` to wait until a call is paused, and `held.release()` to let it
    continue.

    Examples:
        >>> import asyncio
        >>> from unanimity.testing import faults
        >>> service = memory_service(["stock"])
        >>> async def store():
        ...     async with service.transaction(coordination_id="lamp-1") as tx:
        ...         tx.on("stock").put("lamp", 2)
        >>> with faults(service) as inject:
        ...     held = inject.hold("prepare:stock")
        ...     task = asyncio.create_task(store())
        ...     await held.reached()
        ...     print(await service.list_active_coordinations())
        ...     held.release()
        ...     await task
        ['lamp-1']
    """

    def __init__(self) -> None:
        """Start with no calls waiting."""
        self._reached, self._released = asyncio.Event(), asyncio.Event()

    async def reached(self) -> None:
        """Wait until the service has made the call that you named in `Faults.hold`."""
        await self._reached.wait()

    def release(self) -> None:
        """Let the store calls that `Faults.hold` has paused continue, and pause no further ones."""
        self._released.set()

    async def passed(self) -> None:
        """Pause a store call until `release` is called. For internal use by `faults`."""
        self._reached.set()
        await self._released.wait()


@dataclass
class _Rule:
    point: str
    kind: str
    nth: int
    times: int | None
    value: Any = None
    passed: int = 0
    fired: int = 0

    def fires(self, points: tuple[str, ...]) -> bool:
        """Count a call at the point, and return whether the fault applies to it."""
        if self.point not in points:
            return False
        self.passed += 1
        is_due = self.passed >= self.nth
        if not is_due or (self.times is not None and self.passed >= self.nth + self.times):
            return False
        self.fired += 1
        return True


class Faults:
    """Injects faults into store calls, and records the calls. Returned by `faults`.

    In each method, `point` names a call and a store, as in "prepare:stock". The calls are
    "prepare", "commit", "abort", "list", "execute", "compensate" and "apply". Each stands for the
    store's method whose name begins with that word, such as `prepare_transaction`,
    `list_prepared_transactions` or `apply_event`.

    `nth` is the first such call that the fault applies to, counting from 1. `times` is the number
    of calls that it applies to. For example, `nth=2, times=3` affects the second, third and fourth
    call. With `times=None`, the fault applies to the `nth` call and all later ones.

    Examples:
        >>> from unanimity.testing import faults
        >>> service = memory_service(["stock", "search"])
        >>> with faults(service) as inject:
        ...     inject.drop_answer("commit:search")       # the commit is retried
        ...     async with service.transaction(coordination_id="lamp-1") as tx:
        ...         tx.on("stock").put("lamp", 2)
        ...         tx.on("search").put("lamp", "a lamp")
        'lamp-1:0'
        'lamp-1:1'
        >>> tx.result.outcome, inject.unreached
        (<Outcome.COMMITTED: 'committed'>, [])
    """

    def __init__(self, stores: Mapping[str, Any], may_kill: bool) -> None:
        """Wrap the stores, with no faults yet."""
        self._may_kill = may_kill
        self._rules: list[_Rule] = []
        self.passed: list[str] = []
        """The points of all calls so far, in order."""
        self.stores: dict[str, Any] = {
            name: store if _is_last_resource(store) else FaultyStore(name, store, self)
            for name, store in stores.items()
        }
        """The wrapped stores, by name."""

    @property
    def store(self) -> Any:
        """The store to pass to your service, if you have called `faults` with a single store.

        It is a wrapper around your store that injects the faults.
        """
        (store,) = self.stores.values()
        return store

    def delay(self, point: str, seconds: float, *, nth: int = 1, times: int | None = 1) -> None:
        """Make a call from the service to a store wait for `seconds` before it reaches the store.

        `point` names a kind of call and a store, as in "prepare:stock"; see `Faults`. The fault
        begins at the `nth` such call, and affects `times` calls, or all later ones if `times` is
        None.
        """
        self._add(point, "delay", nth, times, seconds)

    def hold(self, point: str, *, nth: int = 1, times: int | None = 1) -> Held:
        """Pause a call to a store until you call `release()` on the returned `Held`.

        `point` names a kind of call and a store, as in "prepare:stock"; see `Faults`. The fault
        begins at the `nth` such call, and affects `times` calls, or all later ones if `times` is
        None.
        """
        held = Held()
        self._add(point, "hold", nth, times, held)
        return held

    def drop(self, point: str, *, nth: int = 1, times: int | None = 1) -> None:
        """Simulate a request that is lost on its way from the service to a store.

        The store is not called. The service gets a `FaultInjected` error, and cannot tell whether
        the store has executed the call.

        `point` names a kind of call and a store, as in "prepare:stock"; see `Faults`. The fault
        begins at the `nth` such call, and affects `times` calls, or all later ones if `times` is
        None.
        """
        self._add(point, "drop", nth, times)

    def drop_answer(self, point: str, *, nth: int = 1, times: int | None = 1) -> None:
        """Simulate a response that is lost on its way from a store to the service.

        The store executes the call. The service gets a `FaultInjected` error instead of the
        response, and cannot tell whether the store has executed the call.

        `point` names a kind of call and a store, as in "prepare:stock"; see `Faults`. The fault
        begins at the `nth` such call, and affects `times` calls, or all later ones if `times` is
        None.
        """
        self._add(point, "drop_answer", nth, times)

    def duplicate(self, point: str, *, nth: int = 1, times: int | None = 1) -> None:
        """Simulate a request that reaches a store twice. The service gets the second response.

        `point` names a kind of call and a store, as in "prepare:stock"; see `Faults`. The fault
        begins at the `nth` such call, and affects `times` calls, or all later ones if `times` is
        None.
        """
        self._add(point, "duplicate", nth, times)

    def fail(
        self,
        point: str,
        error: str | Exception = "a test made it fail",
        *,
        nth: int = 1,
        times: int | None = 1,
    ) -> None:
        """Make a call from the service to a store fail, without calling the store.

        `point` names a kind of call and a store, as in "prepare:stock"; see `Faults`. The fault
        begins at the `nth` such call, and affects `times` calls, or all later ones if `times` is
        None.

        If `error` is an exception, the call raises it. If it is a string, a "prepare" call votes
        "ABORT" with that message, and "list" and "apply" calls raise it as a `StoreError`. The
        other calls return the status "FAILED" with that message.
        """
        if point.partition(":")[0] in ("list", "apply") and isinstance(error, str):
            error = StoreError(error)
        self._add(point, "fail", nth, times, error)

    def crash_before(self, point: str, *, nth: int = 1) -> None:
        """Simulate a crash: kill this process just before the service calls a store.

        `point` names a kind of call and a store, as in "commit:stock"; see `Faults`. The process is
        killed at the `nth` such call. Use this in a scenario of `replay`, or with `faults(...,
        may_kill=True)`. Otherwise it raises `ConfigError`.
        """
        self._add_crash(point, "crash_before", nth)

    def crash_after(self, point: str, *, nth: int = 1) -> None:
        """Simulate a crash: kill this process just after a store has executed a call.

        The service does not receive the store's response.

        `point` names a kind of call and a store, as in "commit:stock"; see `Faults`. The process is
        killed at the `nth` such call. Use this in a scenario of `replay`, or with `faults(...,
        may_kill=True)`. Otherwise it raises `ConfigError`.
        """
        self._add_crash(point, "crash_after", nth)

    def clear(self) -> None:
        """Remove all faults that you have added, and release the calls that `hold` has paused."""
        for rule in self._rules:
            if rule.kind == "hold":
                rule.value.release()
        self._rules.clear()

    @property
    def unreached(self) -> list[str]:
        """The faults that you have added, but that no call to a store has triggered yet."""
        return [f"{rule.kind} {rule.point}" for rule in self._rules if not rule.fired]

    def _add_crash(self, point: str, kind: str, nth: int) -> None:
        if not (self._may_kill or _may_kill):
            raise ConfigError(
                f"{kind}('{point}') would kill the test process; use `replay` to run the scenario "
                "in a separate process, or use faults(..., may_kill=True) if it is safe to kill "
                "this process"
            )
        self._add(point, kind, nth, 1)

    def _add(self, point: str, kind: str, nth: int, times: int | None, value: Any = None) -> None:
        question, _, rest = point.partition(":")
        store = rest.partition(":")[0]
        if question not in METHODS.values() or store not in self.stores:
            raise ConfigError(
                f"'{point}' is not a valid point; expected <call>:<store>, where the call is one "
                f"of {', '.join(METHODS.values())} and the store is one of "
                f"{', '.join(self.stores)}"
            )
        if _is_last_resource(self.stores[store]):
            raise ConfigError(
                f"store '{store}' has last_resource=True, so it never receives the calls that "
                "this fault targets; inject the fault into another store"
            )
        if nth < 1 or (times is not None and times < 1):
            raise ConfigError("nth and times must be at least 1")
        self._rules.append(_Rule(point, kind, nth, times, value))

    async def ask(self, question: str, name: str, call: Callable[[], Any], type: str) -> Any:
        """Call a store, and inject the faults that apply. For internal use by `faults`."""
        points = (f"{question}:{name}", f"{question}:{name}:{type}")
        self.passed.append(points[0])
        due = {rule.kind: rule for rule in self._rules if rule.fires(points)}
        if "crash_before" in due:
            die()
        if "delay" in due:
            await asyncio.sleep(due["delay"].value)
        if "hold" in due:
            await due["hold"].value.passed()
        if "drop" in due:
            raise FaultInjected(f"injected fault: the request {points[0]} was lost", store=name)
        if "fail" in due:
            error = due["fail"].value
            if isinstance(error, Exception):
                raise error
            return _FAILURE_RESULTS[question](name, error)
        answer = await call()
        if "duplicate" in due:
            answer = await call()
        if "crash_after" in due:
            die()
        if "drop_answer" in due:
            raise FaultInjected(f"injected fault: the response to {points[0]} was lost", store=name)
        return answer


def _is_last_resource(store: Any) -> bool:
    """Whether the store is the last resource, which must stay unwrapped for `enlist`."""
    return getattr(store, "last_resource", False) is True


class FaultyStore:
    """A store wrapper that injects faults. It exposes exactly the methods that the store has."""

    def __init__(self, name: str, store: Any, faults: Faults) -> None:
        """Wrap a store. Called by `faults`."""
        self._name, self._store, self._faults = name, store, faults
        # This lets `tx.on(store)` and similar calls recognize the original store.
        self.__wrapped__ = store

    def __getattr__(self, attribute: str) -> Any:
        found = getattr(self._store, attribute)
        question = METHODS.get(attribute)
        if question is None:
            return found
        method = own_method(self._store, attribute)
        if method is None:
            raise AttributeError(f"store '{self._name}' has no {attribute}()")

        async def ask(*arguments: Any) -> Any:
            async def call() -> Any:
                if is_async(method):
                    return await method(*arguments)
                return await in_thread(method, *arguments)

            operation = getattr(arguments[0], "operation", {}) if arguments else {}
            return await self._faults.ask(question, self._name, call, str(operation.get("type")))

        return ask

    def __repr__(self) -> str:
        return f"<{self._store!r} with faults>"


@contextmanager
def faults(target: Any, *, may_kill: bool = False) -> Iterator[Faults]:
    """Inject faults into a service that has not started yet, a mapping of stores, or one store.

    Use this as `with faults(target) as inject`. It wraps each store in an object that injects the
    faults. If `target` is a service, the service uses the wrappers automatically. If it is a
    mapping or a single store, pass `inject.stores` or `inject.store` to your service. When the
    block ends, the wrappers stop injecting faults.

    Stores with `last_resource=True` are not wrapped, so you cannot inject faults into them.
    `crash_before` and `crash_after` kill the current process, so they require `may_kill=True`.
    After such a crash, your test starts a new service to recover the unfinished transactions. Wrap
    that service in `faults` too, even if you inject no faults into it.

    Examples:
        >>> from unanimity.testing import faults
        >>> service = memory_service(["stock", "search"])
        >>> with faults(service) as inject:
        ...     inject.fail("prepare:search", "the index is full")
        ...     try:
        ...         async with service.transaction(coordination_id="lamp-1") as tx:
        ...             tx.on("stock").put("lamp", 2)
        ...             tx.on("search").put("lamp", "a lamp")
        ...     except TransactionAborted as error:
        ...         print(error)
        'lamp-1:0'
        'lamp-1:1'
        store 'search' voted ABORT: the index is full; to try again, use a new id or
        service.retry()
    """
    if isinstance(target, CoordinationService):
        if target._started is not None:
            raise ConfigError(
                "the service has already started; enter `faults` before its first use"
            )
        stores = dict(target.stores)
    elif isinstance(target, Mapping):
        stores = dict(target)
    else:
        stores = {str(getattr(target, "store_name", "store")): target}
    injected = Faults(stores, may_kill)
    if isinstance(target, CoordinationService):
        # The service keeps what it knows about the stores inside the wrappers.
        dict.update(target.stores, injected.stores)
    try:
        yield injected
    finally:
        injected.clear()
