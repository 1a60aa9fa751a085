"""`check_store`: tests every duty of a store, and reports the results.

The duties are defined in other modules. Invariants: a duty that does not apply to a store, or that
the store declares it cannot meet, is reported but is not a failure; one broken duty never hides
another.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from .._exceptions import ConfigError
from . import _kills, _steps, _two_phase
from ._child import load
from ._duties import Broken, Duty, DutyFixture, Unsupported
from ._words import StoreWords

_DUTIES = (*_two_phase.DUTIES, *_steps.DUTIES, *_kills.DUTIES)
_KEY_VALUE = StoreWords()

KEPT, BROKEN, NOT_THERE, VOLATILE, NOT_RUN = "kept", "broken", "not there", "volatile", "not run"


def duty_names() -> list[str]:
    """Return the names of the rules, called duties, that `check_store` tests a store against.

    The names are in the order in which they are tested. To test only some duties, pass their names
    to `check_store` as `only`.

    Examples:
        >>> from unanimity.testing import duty_names
        >>> duty_names()[:3]
        ['commit', 'hidden', 'whole']
    """
    return [duty.name for duty in _DUTIES]


@dataclass(frozen=True)
class DutyResult:
    """The result of testing a store against one of the rules, called duties, of `check_store`.

    Attributes:
        duty: The name of the rule, such as "commit".
        promise: What the rule requires, such as "committed changes can be read".

    Examples:
        >>> from unanimity.testing import acheck_store
        >>> report = await acheck_store(MemoryStore, "stock", only=["commit"])
        >>> report.duties[0].duty, report.duties[0].state
        ('commit', 'kept')
    """

    duty: str
    promise: str
    state: str
    """The result of the test: "kept", "broken", "not there", "volatile" or "not run".

    "kept" means that the store follows the rule, and "broken" that it violates the rule.

    "not there" means that the store lacks the method or feature that the duty is about. "volatile"
    means that the duty is about durability, and the store has `is_volatile` set. "not run" means
    that the test was skipped, for the reason in `note`.
    """
    note: str = ""
    """An explanation of `state`, such as why the test was skipped."""
    history: tuple[str, ...] = ()
    """If the store violates the rule, the calls and responses that demonstrate the violation."""

    def __bool__(self) -> bool:
        return self.state != BROKEN


@dataclass(frozen=True)
class StoreReport:
    """The report of `check_store`, with a `DutyResult` for each rule that it has tested.

    If you print the report, it is formatted as a table.

    Examples:
        >>> from unanimity.testing import acheck_store
        >>> report = await acheck_store(MemoryStore, "stock", only=["commit"], seed=1)
        >>> print(report)
        store 'stock', seed 1
          commit  kept       committed changes can be read
    """

    store_name: str
    seed: int
    duties: tuple[DutyResult, ...]

    @property
    def broken(self) -> list[DutyResult]:
        """The results for the rules that the store violates."""
        return [result for result in self.duties if result.state == BROKEN]

    @property
    def is_kept(self) -> bool:
        """True if the store violates none of the rules that were tested."""
        return not self.broken

    def __bool__(self) -> bool:
        return self.is_kept

    def table(self) -> str:
        """Return the report as text, with one line for each rule that `check_store` has tested."""
        width = max((len(result.duty) for result in self.duties), default=0)
        lines = [f"store '{self.store_name}', seed {self.seed}"]
        for result in self.duties:
            note = f" ({result.note})" if result.note and result.state != BROKEN else ""
            lines.append(f"  {result.duty:<{width}}  {result.state:<9}  {result.promise}{note}")
        return "\n".join(lines)

    def __str__(self) -> str:
        return self.table()


class DutyBroken(AssertionError):
    """Raised by `check_store` if the store violates one of the rules, called duties, that it tests.

    The attribute `result` is the `DutyResult` of the first violated rule, and `report` has the
    results for all rules.

    Examples:
        >>> from unanimity.testing import DutyBroken, acheck_store
        >>> class Forgetful:
        ...     async def prepare_transaction(self, request):
        ...         return PrepareResult("forgetful", "COMMIT")
        ...     async def commit_transaction(self, transaction_id):
        ...         return CommitResult("forgetful", "SUCCESS")
        ...     async def abort_transaction(self, transaction_id):
        ...         return AbortResult("forgetful", "SUCCESS")
        ...     async def get(self, key):
        ...         return None
        >>> try:
        ...     await acheck_store(Forgetful, only=["commit"])
        ... except DutyBroken as error:
        ...     print(error.result.duty, "-", error.result.promise)
        commit - committed changes can be read
    """

    def __init__(self, report: StoreReport) -> None:
        """Build the message, including the calls that demonstrate each violation."""
        self.report = report
        self.result = report.broken[0]
        lines = []
        for result in report.broken:
            lines += [
                f"store '{report.store_name}' violates the duty {result.duty}: {result.promise}",
                f"  {result.note}",
                "  calls and responses:",
                *(f"    {number}. {call}" for number, call in enumerate(result.history, 1)),
            ]
        super().__init__("\n".join([*lines, "", report.table()]))


def check_store(
    make_store: Callable[..., Any] | str,
    *arguments: Any,
    words: StoreWords = _KEY_VALUE,
    only: Iterable[str] | None = None,
    seed: int | None = None,
    call_seconds: float = 20.0,
) -> StoreReport:
    """Test a custom store against the rules that a store must follow, called its duties.

    Raises DutyBroken if the store violates a duty. This function runs its own event loop. If a loop
    is already running, await `acheck_store` instead.

    Args:
        make_store: An async or sync function that opens the store. Each call must open the same
            data. You can also pass its name, as "module:function". The crash tests run in child
            processes, which import the function by name, so define it at module level. If you pass
            a nested function, the crash tests are skipped.
        *arguments: The arguments for `make_store`, which must be JSON values or paths.
        words: A `StoreWords` that tells the tests how to write and read a value in your store.
        only: The names of the duties to check, from `duty_names()`. Defaults to all of them.
        seed: The seed for the tests' random choices. To repeat the choices of an earlier test, pass
            the seed that its report shows.
        call_seconds: The timeout of each call to the store.

    Examples:
        >>> from unanimity.testing import check_store
        >>> def test_my_store():                          # run it with pytest
        ...     check_store(MemoryStore, "stock")
    """
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        raise RuntimeError(
            "check_store() cannot be called from a running event loop; use `await "
            "acheck_store(...)`"
        )
    return asyncio.run(
        acheck_store(
            make_store, *arguments, words=words, only=only, seed=seed, call_seconds=call_seconds
        )
    )


async def acheck_store(
    make_store: Callable[..., Any] | str,
    *arguments: Any,
    words: StoreWords = _KEY_VALUE,
    only: Iterable[str] | None = None,
    seed: int | None = None,
    call_seconds: float = 20.0,
) -> StoreReport:
    """The async version of `check_store`, for use in a running event loop.

    Examples:
        >>> from unanimity.testing import acheck_store
        >>> report = await acheck_store(MemoryStore, "stock", only=["commit"])
        >>> report.is_kept
        True
    """
    chosen = _chosen(only)
    seed = secrets.randbits(32) if seed is None else seed
    make = load(make_store) if isinstance(make_store, str) else make_store
    name = make_store if isinstance(make_store, str) else importable_name(make_store)
    bench = DutyFixture(
        make, name, _checked_arguments(arguments), words, call_seconds, Random(seed)
    )
    await bench.open()
    try:
        results = await _run_all(bench, chosen)
    finally:
        await bench.close()
    report = StoreReport(bench.store.name, seed, tuple(results))
    if report.broken:
        raise DutyBroken(report)
    return report


def _chosen(only: Iterable[str] | None) -> list[Duty]:
    names = set(duty_names() if only is None else only)
    if unknown := names.difference(duty_names()):
        raise ConfigError(
            f"unknown duties {sorted(unknown)}; valid duties are {', '.join(duty_names())}"
        )
    return [duty for duty in _DUTIES if duty.name in names]


async def _run_all(bench: DutyFixture, duties: list[Duty]) -> list[DutyResult]:
    results: list[DutyResult] = []
    # If the most basic duty fails, skip the others, which would fail for the same reason.
    failed: set[str] = set()
    for duty in duties:
        blocker = "step" if duty.needs[0] == "execute_operation" else "commit"
        if blocker in failed:
            note = f"the duty {blocker} must pass first"
            results.append(DutyResult(duty.name, duty.promise, NOT_RUN, note))
            continue
        result = await _run_duty(bench, duty)
        if result.state == BROKEN:
            failed.add(duty.name)
        results.append(result)
    return results


async def _run_duty(bench: DutyFixture, duty: Duty) -> DutyResult:
    for method in duty.needs:
        if not bench.store.has(method):
            return DutyResult(duty.name, duty.promise, NOT_THERE, f"the store has no {method}()")
    if duty.is_durable and getattr(bench.store.wrapped, "is_volatile", False) is True:
        note = "the store declares that it is volatile"
        return DutyResult(duty.name, duty.promise, VOLATILE, note)
    if duty.needs_child and bench.factory_name is None:
        note = "a child process cannot import make_store; pass a module-level function, or its name"
        return DutyResult(duty.name, duty.promise, NOT_RUN, note)
    bench.begin()
    try:
        await duty.run(bench)
    except Unsupported as shown:
        return DutyResult(duty.name, duty.promise, NOT_THERE, str(shown))
    except Broken as broken:
        history = [
            str(call)
            for call in bench.store.history
            if not broken.about or not call.about or call.about in broken.about
        ]
        return DutyResult(duty.name, duty.promise, BROKEN, str(broken), tuple(history))
    finally:
        await bench.clean_up()
    return DutyResult(duty.name, duty.promise, KEPT, bench.note)


def importable_name(function: Callable[..., Any]) -> str | None:
    """Return the name by which another process can import a function, or None if it cannot."""
    module, path = getattr(function, "__module__", None), getattr(function, "__qualname__", "")
    if module is None or not path or "<" in path:
        return None
    if module != "__main__":
        return f"{module}:{path}"
    file = getattr(sys.modules["__main__"], "__file__", None)
    return None if file is None else f"{Path(file).resolve()}:{path}"


def _checked_arguments(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Convert arguments for a child process. Paths become strings."""
    plain = tuple(
        os.fspath(argument) if isinstance(argument, os.PathLike) else argument
        for argument in arguments
    )
    try:
        json.dumps(plain)
    except TypeError as error:
        raise ConfigError(
            f"the arguments of make_store must be JSON values or paths: {error}"
        ) from None
    return plain
