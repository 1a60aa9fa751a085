"""A draft in a workflow. Each of its transitions is idempotent, and runs as an ordinary step.

Invariant: the run's history has the draft's id and decision, but not its changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Any, TypeVar, cast

from ..._base.module_names import keep_module_name
from ..._coordination.internals import Internals
from ..._engine import INCARNATION_KEY, RUN_KEY
from ..._exceptions import InvalidRequest, InvalidUse, TransactionInDoubt, UnanimityError
from ..._workflows.declarations.decorators import StepFunction, step_options
from ..._workflows.declarations.inline_steps import call_closure
from ..._workflows.declarations.retry_policy import RetryAfter
from ..._workflows.declarations.string_limits import limited_text
from ..._workflows.declarations.transactions import taking_transaction
from ..._workflows.replay.context_variables import CURRENT_TASK
from ..._workflows.replay.error_policy import is_interruption, is_temporary
from ..._workflows.replay.recorded_values import Shape
from ..._workflows.replay.run_state import run_here
from ..._workflows.replay.sync_thread import awaited
from ..draft_tables import origin_of, topic_of
from .draft import check_applied, checked_function, checked_timeout
from .proposal import time_in
from .recording import DraftTransaction
from .stored import OPEN_STATES, Row, StoredDraft

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore


_Result = TypeVar("_Result")
_OPTIONS = step_options(None, (InvalidRequest,), None, author="draft")
_RETRY_SECONDS = 2
_RECORDED_COLUMNS = (
    *("id", "state", "decided_by", "decided_at", "reason", "outdated_keys", "transaction_id"),
)


@dataclass(frozen=True)
class DraftDecision:
    """The outcome of the review of a draft. `Draft.ask` returns it.

    Attributes:
        state: "approved" or "rejected" if a reviewer has decided. "expired" if nobody decided
            within the `timeout_seconds` of `Draft.ask`. "erased" if the draft contained a person's
            data, and its content was cleared when that person's data was deleted with `erase`.
        by: The name that the reviewer gave when approving or rejecting the draft.
        at: When the draft was decided.
        reason: The reason that the reviewer gave, if any.

    Examples:
        >>> from unanimity.durable import DraftDecision
        >>> DraftDecision("rejected", "ann", reason="not a duplicate").approved
        False
    """

    state: str
    by: str | None = None
    at: datetime | None = None
    reason: str | None = None

    @property
    def approved(self) -> bool:
        """Whether a reviewer has approved the draft, so that you can call `Draft.apply`."""
        return self.state == "approved"

    def __bool__(self) -> bool:
        return self.approved


def _service() -> ServiceCore:
    return CURRENT_TASK.get().workflows.service


async def _patiently(work: Awaitable[_Result]) -> _Result:
    """Keep outages and unknown outcomes from using up a step's retries."""
    try:
        return await work
    except UnanimityError as error:
        is_unknown = isinstance(error, TransactionInDoubt) or is_interruption(error)
        if is_unknown or is_temporary(error):
            raise RetryAfter(_RETRY_SECONDS) from error
        raise


async def _create(id: str, title: str) -> None:
    origins = await _patiently(_origins())
    await _patiently(StoredDraft.create(_service(), id, title, origins))


async def _origins() -> list[str]:
    """Identify the run and its ancestors. Any of them may be all that an erasure can still find."""
    task = CURRENT_TASK.get().task
    run_id, incarnation, origins = task.run_id, task.incarnation, list[str]()
    while (origin := origin_of(run_id, incarnation)) not in origins:
        origins.append(origin)
        record = await Internals(_service()).describe(run_id)
        if record is None or RUN_KEY not in record.metadata:
            break
        run_id, incarnation = record.metadata[RUN_KEY], record.metadata.get(INCARNATION_KEY)
    return origins


async def _cancel(id: str) -> None:
    if (stored := await _patiently(StoredDraft.find(_service(), id))) is not None:
        await _patiently(stored.withdraw("cancelled", OPEN_STATES))


# Histories record the module of a step.
_create.__module__ = "unanimity._drafts.in_workflow"
_create_step: StepFunction[[str, str], None] = StepFunction(
    _create, step_options(None, (), None, compensation=_cancel, author="draft"), "draft_create"
)


class Draft:
    """A set of changes that a workflow collects, so that a person can review them first.

    In a synchronous workflow, omit each `await`.

    Examples:
        >>> from unanimity import durable
        >>> async def restock(tx, item: str) -> None:
        ...     tx.on("stock").put(item, 5)
        >>> @durable.workflow
        ... async def buy() -> str:
        ...     draft = durable.Draft("Restock")
        ...     await draft.add(restock, "lamp")
        ...     decision = await draft.ask("buyers", timeout_seconds=0.01)
        ...     if decision.approved:
        ...         await draft.apply()
        ...     return decision.state
        >>> stores = {"stock": MemoryStore(), "drafts": SqliteStore("drafts.db")}
        >>> service = CoordinationService(stores, journal="memory:", workflows=[buy])
        >>> await (await service.start_workflow(buy)).result()
        'expired'
    """

    def __init__(self, title: str) -> None:
        """Start without changes. Nothing is stored until first use."""
        if (run := run_here()) is None:
            raise InvalidUse(
                "durable.Draft can be used only in a workflow; elsewhere, use service.draft(title)"
            )
        self._run, self.title = run, limited_text(title, "title")
        self._choose_id()
        self._is_created = self._is_submitted = False
        self._positions, self._turn = count(1), asyncio.Lock()
        self._stored: StoredDraft | None = None

    def _choose_id(self) -> None:
        # A draft outlives its run, whose id can be used again.
        run, self._seed = self._run, self._run.seed
        unique = f"{run.seed[0]} {run.now:.3f} {run.unique_bits(128)}"
        self.id = sha256(unique.encode()).hexdigest()[:32]

    def add(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        """Add changes to the draft, by calling `function(tx, *args, **kwargs)`.

        In the function, use `tx` like a transaction, as in `tx.on("stock").put("lamp", 5)`. These
        operations are only recorded, and take effect when the draft is applied. Returns the
        function's result.
        """
        inner = checked_function(function)
        name, shape = getattr(inner, "__name__", "add"), Shape(inner, skips_first=True)
        # The function gets copies, because a replay would not repeat its changes to the originals.
        arguments = shape.bind(args, kwargs, name)

        async def call(tx: DraftTransaction) -> Any:
            result = await tx.call(taking_transaction(inner, *shape.arguments(arguments)))
            return shape.record_result(result, name)

        async def add() -> Any:
            position = next(self._positions)
            recorded = await self._step("add", lambda it: it.add(position, call), inner)
            return shape.result(recorded, stable_sets=True)

        return self._in_turn("add", add)

    def ask(
        self, reviewers: str, *, timeout_seconds: float | timedelta | None = None
    ) -> Awaitable[DraftDecision]:
        """Submit the draft for review, and wait for the decision.

        `reviewers` is a name that you choose for the people who decide, such as "editors". They
        find the draft with `service.drafts("editors")`. If nobody has decided after
        `timeout_seconds`, the draft expires. An approval does not apply the changes, so call
        `apply` if the decision's `approved` is true.
        """
        seconds = self._submit(reviewers, timeout_seconds)

        async def ask() -> DraftDecision:
            try:
                row = await self._row(
                    "ask", lambda it: it.propose(reviewers, seconds, self._run.id)
                )
                if row["state"] == "pending":
                    with suppress(TimeoutError, asyncio.TimeoutError):
                        await self._run.receive(topic_of(self.id), Any, seconds)
                    # The stored state decides a race between a reviewer and the timeout.
                    row = await self._row(
                        "decision", lambda it: it.withdraw("expired", ["pending"])
                    )
            except asyncio.CancelledError:
                await self._row("cancel", lambda it: it.withdraw("cancelled", OPEN_STATES))
                raise
            at = time_in(row, "decided_at")
            return DraftDecision(row["state"], row["decided_by"], at, row["reason"])

        return self._in_turn("ask", ask)

    def propose(
        self, reviewers: str, *, timeout_seconds: float | timedelta | None = None
    ) -> Awaitable[None]:
        """Submit the draft for review, and continue without waiting for the decision.

        A reviewer's approval applies the changes, so do not call `apply`. `reviewers` and
        `timeout_seconds` mean the same as for `Draft.ask`.
        """
        seconds = self._submit(reviewers, timeout_seconds)

        async def propose() -> None:
            await self._row("propose", lambda it: it.propose(reviewers, seconds, None))

        return self._in_turn("propose", propose)

    def apply(self) -> Awaitable[None]:
        """Apply the draft's changes to the stores, atomically and exactly once.

        If the data that the changes rely on has changed since `add` was called, this raises
        `DraftOutdated` instead.
        """

        async def apply() -> None:
            check_applied(await self._row("apply", StoredDraft.apply))

        return self._in_turn("apply", apply)

    def _submit(self, reviewers: str, timeout: float | timedelta | None) -> float | None:
        limited_text(reviewers, "reviewers")
        seconds = checked_timeout(timeout)
        if self._is_submitted:
            raise InvalidUse("a draft can be submitted only once; create another one")
        self._is_submitted = True
        return seconds

    def _in_turn(self, name: str, work: Callable[[], Awaitable[_Result]]) -> Awaitable[_Result]:
        async def run() -> _Result:
            async with self._turn:
                if not self._is_created:
                    if self._seed != self._run.seed:
                        # This is a rerun, and the original's draft has that id.
                        self._choose_id()
                    await _create_step(self.id, self.title)
                    self._is_created = True
                return await work()

        return cast("Awaitable[_Result]", awaited(lambda: self._run.tracked(name, run())))

    async def _step(
        self,
        name: str,
        work: Callable[[StoredDraft], Awaitable[Any]],
        code: Callable[..., Any] | None = None,
    ) -> Any:
        async def call() -> Any:
            self._stored = self._stored or await _patiently(StoredDraft.find(_service(), self.id))
            if self._stored is None:
                raise InvalidRequest(f"the draft {self.id} was deleted", code="request.not_found")
            return await _patiently(work(self._stored))

        return await call_closure(f"draft_{name}", call, _OPTIONS, code=code)

    async def _row(self, name: str, work: Callable[[StoredDraft], Awaitable[Row]]) -> Row:
        async def summarize(stored: StoredDraft) -> Row:
            row = await work(stored)
            return {column: row[column] for column in _RECORDED_COLUMNS}

        return cast(Row, await self._step(name, summarize))

    def __repr__(self) -> str:
        return f"Draft({self.id!r}, {self.title!r})"


keep_module_name(__name__)
