"""A draft that is collected outside a workflow."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import timedelta
from itertools import count
from typing import TYPE_CHECKING, Any

from ..._base.arguments import checked_text
from ..._base.ids import mint
from ..._base.module_names import keep_module_name
from ..._exceptions import InvalidRequest, InvalidUse
from ..._values.capture import Arguments
from ..._workflows.declarations.decorators import StepFunction, WorkflowFunction
from ..._workflows.declarations.transactions import TransactionFunction, taking_transaction
from ..._workflows.replay.run_state import run_here
from .changes import outdated
from .proposal import Proposal, outdated_keys
from .recording import DraftTransaction, is_recording
from .stored import Row, StoredDraft, not_possible, state_of

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore


_TIMEOUT_MAX = timedelta(days=36_500).total_seconds()


class ServiceDraft:
    """A set of changes that you collect outside a workflow, to be reviewed or applied later.

    Create it with `service.draft(title)`. In a workflow, use `durable.Draft` instead.

    Examples:
        >>> stores = {"stock": MemoryStore(), "drafts": SqliteStore("drafts.db")}
        >>> draft = CoordinationService(stores, journal="memory:").draft("Restock")
        >>> async def restock(tx, item):
        ...     tx.on("stock").put(item, 5)
        >>> await draft.add(restock, "lamp")
        >>> [(it.key, it.before, it.after) for it in (await draft.propose("buyers")).changes]
        [('lamp', None, 5)]
    """

    def __init__(self, service: ServiceCore, title: str) -> None:
        """Start without changes. Nothing is stored until first use."""
        if run_here() is not None:
            raise InvalidUse("in a workflow, create the draft with durable.Draft(title)")
        self.id, self.title = mint(), checked_text(title, "title")
        self._service = service
        self._stored: StoredDraft | None = None
        self._positions, self._turn = count(1), asyncio.Lock()

    def _next_turn(self) -> asyncio.Lock:
        if self._turn.locked() and is_recording(self._service):
            raise InvalidUse(
                "a draft cannot be used by a function that is being added to it; pass that "
                "function's tx to other functions instead"
            )
        return self._turn

    async def _open(self) -> StoredDraft:
        if self._stored is None:
            self._stored = await StoredDraft.create(self._service, self.id, self.title)
        return self._stored

    async def add(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Add changes to the draft, by calling `function(tx, *args, **kwargs)`.

        In the function, use `tx` like a transaction, as in `tx.on("stock").put("lamp", 5)`. These
        operations are only recorded, and take effect when the draft is applied. Returns the
        function's result.
        """
        inner, arguments, results = checked_function(function), Arguments(args, kwargs), []

        async def call(tx: DraftTransaction) -> None:
            results.append(await tx.call(taking_transaction(inner, *arguments.as_given())))

        async with self._next_turn():
            await (await self._open()).add(next(self._positions), call)
        return results[-1]

    async def propose(
        self, reviewers: str, *, timeout_seconds: float | timedelta | None = None
    ) -> Proposal:
        """Submit the draft for review. Its changes are applied when a reviewer approves it.

        `reviewers` is a name that you choose for the people who decide, such as "editors". They
        find the draft with `service.drafts("editors")`. If nobody has decided after
        `timeout_seconds`, the draft expires.
        """
        reviewers, seconds = checked_text(reviewers, "reviewers"), checked_timeout(timeout_seconds)
        async with self._next_turn():
            stored = await self._open()
            row = await stored.propose(reviewers, seconds, None)
        if row["reviewers"] != reviewers:
            raise not_possible(self.id, state_of(row), f"proposed to '{reviewers}'")
        return await Proposal._read(stored, row)

    async def apply(self) -> None:
        """Apply the draft's changes to the stores without a review, exactly once.

        If the data that the changes rely on has changed since `add` was called, this raises
        `DraftOutdated` instead.
        """
        async with self._next_turn():
            check_applied(await (await self._open()).apply())

    def __repr__(self) -> str:
        return f"ServiceDraft({self.id!r}, {self.title!r})"


def check_applied(row: Row) -> None:
    """Raise unless the draft was applied. It may have been erased since."""
    if row["state"] == "outdated":
        raise outdated(row["id"], outdated_keys(row))
    if row["transaction_id"] is None:
        raise not_possible(row["id"], row["state"], "applied")


def checked_function(function: Any) -> Callable[..., Any]:
    """Return the function that takes the transaction."""
    if isinstance(function, TransactionFunction):
        return function.function
    if isinstance(function, (StepFunction, WorkflowFunction)) or not callable(function):
        raise InvalidUse(
            "add() needs a function whose first parameter is the transaction, as in "
            f"draft.add(merge, ids), got {function!r}"
        )
    checked: Callable[..., Any] = function
    return checked


def checked_timeout(timeout: object) -> float | None:
    """Return a timeout in seconds."""
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if seconds is None or (isinstance(seconds, (int, float)) and 0 < seconds <= _TIMEOUT_MAX):
        return seconds
    raise InvalidRequest(
        f"timeout_seconds must be None, or positive and at most 100 years, got {timeout!r}"
    )


keep_module_name(__name__)
