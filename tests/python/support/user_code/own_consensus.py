"""A consensus service as a user would write it."""

from __future__ import annotations

import asyncio
from typing import Any

from ledger import Ledger


class Agreement:
    """Keeps the first decision for each id, and fails as configured."""

    def __init__(self) -> None:
        self.standing: dict[str, str] = {}
        self.proposed: list[tuple[str, str, int]] = []
        self.ledgers: dict[str, Ledger] = {}
        self.answer: Any = True
        """An override for a proposal's result: False, None, or an exception to raise."""
        self.keeps = True
        """Whether a proposal is stored even though its result is overridden."""
        self.reads: BaseException | None = None
        """The exception that a read raises."""
        self.hang: asyncio.Event | None = None
        self.asked = asyncio.Event()

    async def propose_coordination_decision(
        self, coordination_id: str, decision: str, evidence: dict[str, Any]
    ) -> bool:
        commits = sum(ledger.asked("commit") for ledger in self.ledgers.values())
        self.proposed.append((coordination_id, decision, commits))
        self.asked.set()
        if self.hang is not None:
            await self.hang.wait()
        if self.keeps:
            self.standing.setdefault(coordination_id, decision)
        if isinstance(self.answer, BaseException):
            raise self.answer
        if self.answer is not True:
            return self.answer  # type: ignore[no-any-return]
        return self.standing.get(coordination_id) == decision

    async def get_consensus_status(self, coordination_id: str) -> dict[str, Any] | None:
        if self.reads is not None:
            raise self.reads
        decision = self.standing.get(coordination_id)
        return None if decision is None else {"decision": decision, "evidence": {}}
