"""The state transitions of a stored draft, which are the same inside and outside a workflow.

    collecting -> pending -> approved -> applied or outdated
                          -> rejected or expired

An open draft can also be cancelled, and any draft can be erased. Invariants: each transition is one
transaction under the draft's lock, and can be repeated; the changes commit together with the state
`applied`, and a decision together with the message to the waiting run.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any, TypeVar

from ..._base.module_names import keep_module_name
from ..._base.times import sortable_time
from ..._coordination.internals import Internals, TransactionInternals
from ..._coordination.transactions.retry_loop import REJECTIONS, Conflicts, retry
from ..._engine import DRAFT_KEY, values_from_json, values_to_json
from ..._exceptions import ConfigError, InvalidRequest, TransactionAborted
from ..._tables import Operation
from ..._types import Outcome
from ..._workflows.replay.error_policy import is_temporary
from ..draft_tables import (
    DRAFT_NAMES,
    DRAFT_ORIGIN,
    DRAFT_PREFIX,
    DraftTables,
    draft_tables_of,
    erasure_marks,
    topic_of,
)
from ..facts.marks import ERASURE_KEY, add_private
from .content import Content, Keys, digest_of
from .recording import Addition, DraftTransaction

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._coordination.transactions.block import Transaction


_Result = TypeVar("_Result")
Row = dict[str, Any]

OPEN_STATES = ("collecting", "pending", "approved")
STATES = (*OPEN_STATES, "applied", "rejected", "expired", "cancelled", "outdated", "erased")
_BYTES_MAX = 32 << 20
_REJECTIONS_MAX = 3


def state_of(row: Row) -> str:
    """Return a draft's state. It expires even if no process is running to record that."""
    is_late = row["expires_at"] is not None and row["expires_at"] <= sortable_time()
    return "expired" if row["state"] == "pending" and is_late else str(row["state"])


def not_possible(id: str, state: str, action: str) -> InvalidRequest:
    """Return the error for a draft that is in the wrong state."""
    is_void = state in ("rejected", "expired", "outdated") and action in ("applied", "changed")
    return InvalidRequest(
        f"the draft {id} cannot be {action}, because its state is '{state}'",
        code="draft.state",
        hint="collect the changes again in a new draft" if is_void else None,
    )


class _Outdated(Exception):
    """Abandons the transaction of an apply. The argument is the changed keys."""


class StoredDraft:
    """One draft in one store."""

    def __init__(self, service: ServiceCore, tables: DraftTables, id: str) -> None:
        """Refer to a draft, which need not exist yet."""
        self.service, self.tables, self.id = service, tables, id
        self._additions: dict[int, Addition] = {}
        self._bytes = 0

    @classmethod
    async def find(cls, service: ServiceCore, id: str) -> StoredDraft | None:
        """Look for a draft in all stores that can keep one."""
        await service.start()
        for tables in tables_of(service):
            if await tables.exists() and await tables.select("id = ?", id):
                return cls(service, tables, id)
        return None

    @classmethod
    async def create(
        cls, service: ServiceCore, id: str, title: str, origins: Sequence[str] = ()
    ) -> StoredDraft:
        """Store an empty draft, unless it exists. `origins` stand for its run and the ancestors."""
        await service.start()
        if not (candidates := tables_of(service)):
            raise ConfigError(
                "drafts are kept in a SqliteStore or a PostgresStore, but the service has neither; "
                'add a store such as "drafts": SqliteStore("drafts.db")'
            )
        draft = cls(service, tables := candidates[0], id)
        if not await tables.exists():
            async with service.transaction() as tx:
                await tx.lock(tables.store, "unanimity_drafts")
                draft._add(tx, [] if await tables.exists() else tables.create())
        metadata = {DRAFT_ORIGIN: origins[0]} if origins else None
        async with service.transaction(metadata=metadata) as tx:
            await draft._lock(tx)
            if not await tables.select("id = ?", id):
                draft._add(tx, [tables.insert(id, title, sortable_time(), origins)])
        return draft

    async def read(self) -> Row:
        """Read the draft's row."""
        if not (rows := await self.tables.select("id = ?", self.id)):
            raise InvalidRequest(f"the draft {self.id} was deleted", code="request.not_found")
        return rows[0]

    async def content(self) -> Content:
        """Read the draft's additions."""
        return Content(self.service, (await self.tables.parts(self.id)).values())

    def _add(self, tx: Transaction, operations: Iterable[Operation]) -> None:
        for operation in operations:
            tx.add(self.tables.store, **operation)

    def _set(self, tx: Transaction, row: Row, **values: str | None) -> Row:
        self._add(tx, [self.tables.update(row, **values)])
        return row | values

    async def _lock(self, tx: Transaction) -> None:
        seconds, store = Internals(self.service).default_timeout, self.tables.store
        await tx.lock(store, ERASURE_KEY, shared=True, timeout_seconds=seconds)
        await tx.lock(store, DRAFT_PREFIX + self.id, timeout_seconds=seconds)

    async def _transition(
        self, work: Callable[[Transaction, Row], Awaitable[_Result]], *, may_apply: bool = False
    ) -> _Result:
        """Call `work` with the locked row, and again after a conflict."""
        metadata = {DRAFT_KEY: True} if may_apply else None

        async def attempt() -> _Result:
            async with self.service.transaction(metadata=metadata) as tx:
                await self._lock(tx)
                return await work(tx, await self.read())

        seconds = Internals(self.service).default_timeout
        return await retry(attempt, Conflicts(seconds, _REJECTIONS_MAX, REJECTIONS).recover)

    async def add(
        self, position: int, function: Callable[[DraftTransaction], Awaitable[Any]]
    ) -> Any:
        """Record a function's changes, and return its result, unless this position is recorded."""
        state = state_of(await self.read())
        after = max(self._additions, default=0)
        for known, part in (await self.tables.parts(self.id, after)).items():
            self._additions[known] = values_from_json(part)
            self._bytes += len(part.encode())
        if position in self._additions:
            return self._additions[position]["result"]
        if state != "collecting":
            raise not_possible(self.id, state, "changed")
        earlier = list(self._additions.values())
        recording = DraftTransaction(self.service, f"draft-{self.id}-{position}", earlier)
        addition, names = await recording.addition(await function(recording))
        part = self._serialized(addition)

        async def store(tx: Transaction, row: Row) -> tuple[str, Any]:
            # An interrupted attempt may have committed while the function was called again.
            if stored := await self.tables.parts(self.id, max(self._additions, default=0)):
                if position not in stored:
                    return "incomplete", None
                return "collecting", values_from_json(stored[position])["result"]
            if row["state"] != "collecting":
                return state_of(row), None
            marks = json.loads(row["erasure_marks"] or "[]")
            if marks and not erasure_marks(self.id, names).isdisjoint(marks):
                self._add(tx, self.tables.void(row))
                return "erased", None
            TransactionInternals(tx).extend_metadata(DRAFT_NAMES, sorted({it for _, it in names}))
            insert = self.tables.add_part(self.id, position, names, part)
            if addition["layers"]:
                add_private(tx, [(self.tables.store, insert)])
            else:
                self._add(tx, [insert])
            return "collecting", addition["result"]

        state, result = await self._transition(store)
        if state == "incomplete":
            # A cancelled addition has committed after all, and this one must take it into account.
            return await self.add(position, function)
        if state != "collecting":
            raise not_possible(self.id, state, "changed")
        return result

    def _serialized(self, addition: Addition) -> str:
        try:
            part = values_to_json(addition, "the draft")
        except ValueError as error:
            raise InvalidRequest(str(error)) from None
        if self._bytes + len(part.encode()) > _BYTES_MAX:
            raise InvalidRequest(
                f"the draft would exceed the limit of {_BYTES_MAX >> 20} MiB; split it into "
                "several drafts"
            )
        return part

    async def propose(self, reviewers: str, seconds: float | None, run_id: str | None) -> Row:
        """Ask for a decision. Unless a run waits for it, an approval applies the draft."""

        async def work(tx: Transaction, row: Row) -> Row:
            if row["state"] != "collecting":
                return row
            end = seconds and sortable_time(datetime.now(timezone.utc) + timedelta(seconds=seconds))
            digest = digest_of((await self.tables.parts(self.id)).values())
            values = {"reviewers": reviewers, "expires_at": end or None, "waiting_run": run_id}
            return self._set(tx, row, state="pending", digest=digest, **values)

        return await self._transition(work)

    async def withdraw(self, state: str, from_states: Iterable[str]) -> Row:
        """End the draft without a reviewer's decision, if it is in one of `from_states`."""

        async def work(tx: Transaction, row: Row) -> Row:
            if row["state"] not in from_states:
                return row
            return self._set(tx, row, state=state, decided_at=row["decided_at"] or sortable_time())

        return await self._transition(work)

    async def decide(
        self, state: str, by: str, reason: str | None, digest: str | None
    ) -> Row | None:
        """Approve or reject the draft. Returns None if it was already decided."""

        async def work(tx: Transaction, row: Row, outdated: Keys) -> Row | None:
            if row["state"] == "collecting":
                raise not_possible(self.id, row["state"], state)
            if state_of(row) != "pending":
                return None
            if state == "approved" and digest != row["digest"]:
                raise InvalidRequest(
                    f"the draft {self.id} differs from the one that was reviewed; read and review "
                    "it again",
                    code="draft.digest",
                )
            decision = {"decided_by": by, "decided_at": sortable_time(), "reason": reason}
            if (run_id := row["waiting_run"]) is not None:
                if not await self._is_running(run_id):
                    self._set(tx, row, state="cancelled", decided_at=sortable_time())
                    return None
                tx.send(run_id, topic_of(self.id))
            elif state == "approved":
                return self._set(tx, row, **decision, **await self._apply_in(tx, row, outdated))
            return self._set(tx, row, state=state, **decision)

        return await self._applying(work)

    async def _is_running(self, run_id: str) -> bool:
        status = await self.service.get_coordination_status(run_id)
        return status is not None and status.outcome not in (Outcome.COMMITTED, Outcome.ABORTED)

    async def apply(self) -> Row:
        """Apply the draft if it is approved, or if no approval was requested."""

        async def work(tx: Transaction, row: Row, outdated: Keys) -> Row:
            if row["state"] not in ("collecting", "approved"):
                return row
            return self._set(tx, row, **await self._apply_in(tx, row, outdated))

        return await self._applying(work)

    async def _applying(
        self, work: Callable[[Transaction, Row, Keys], Awaitable[_Result]]
    ) -> _Result:
        """Run a transition that may apply the draft, and repeat it with any outdated keys."""
        try:
            return await self._transition(lambda tx, row: work(tx, row, []), may_apply=True)
        except _Outdated as error:
            [keys] = error.args
        except TransactionAborted as error:
            is_rejected = error.code in REJECTIONS and not is_temporary(error)
            if not is_rejected or not (keys := (await self.content()).rejected_by(error)):
                raise
        return await self._transition(lambda tx, row: work(tx, row, keys))

    async def _apply_in(self, tx: Transaction, row: Row, outdated: Keys) -> dict[str, str]:
        """Add the draft's changes to a transaction, and return the new values of its row."""
        if outdated:
            return {"state": "outdated", "outdated_keys": json.dumps(outdated)}
        parts = (await self.tables.parts(self.id)).values()
        if row["digest"] not in (None, digest_of(parts)):
            raise InvalidRequest(
                f"the stored content of the draft {self.id} has changed since it was proposed; "
                "reject it, and collect its changes again",
                code="draft.digest",
            )
        if keys := await Content(self.service, parts).apply(tx):
            raise _Outdated(keys)
        return {"state": "applied", "transaction_id": tx.coordination_id}

    async def delete(self) -> None:
        """Delete the draft, unless a run may still need it."""

        async def work(tx: Transaction, row: Row) -> None:
            run_id = row["waiting_run"]
            if row["state"] in OPEN_STATES and run_id and await self._is_running(run_id):
                raise not_possible(self.id, row["state"], f"deleted while '{run_id}' is running")
            self._add(tx, self.tables.delete(self.id))

        await self._transition(work)


def tables_of(service: ServiceCore) -> list[DraftTables]:
    """Return the stores that can keep drafts. New drafts are kept in the first."""
    preferred = {layer.store for layer in Internals(service).draft_layers.values()}
    return sorted(draft_tables_of(service.stores), key=lambda it: it.store not in preferred)


keep_module_name(__name__)
