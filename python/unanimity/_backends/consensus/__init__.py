"""The interface of a consensus service, which makes a coordination's decision final.

Invariants: `propose_coordination_decision` returns True if and only if the proposed decision is
final for the coordination; after False, the caller reads the final decision.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from ..._base.module_names import keep_module_name


class IConsensusService(ABC):
    """The interface of a consensus service, which makes the decisions of coordinations final.

    Examples:
        >>> class Decisions(IConsensusService):            # a real one asks other machines
        ...     kept = {}
        ...     async def propose_coordination_decision(self, coordination_id, decision, evidence):
        ...         return self.kept.setdefault(coordination_id, decision) == decision
        ...     async def get_consensus_status(self, coordination_id):
        ...         decision = self.kept.get(coordination_id)
        ...         return None if decision is None else {"decision": decision}
        >>> service = CoordinationService({"stock": MemoryStore()}, Decisions(), journal="memory:")
        >>> async with service.transaction(coordination_id="lamp-1") as tx:
        ...     tx.on("stock").put("lamp", 2)
        'lamp-1:0'
        >>> Decisions.kept
        {'lamp-1': 'COMMIT'}
    """

    @abstractmethod
    async def propose_coordination_decision(
        self, coordination_id: str, decision: str, evidence: dict[str, Any]
    ) -> bool:
        """Propose "COMMIT" or "ABORT", and return True if it is the final decision.

        Args:
            coordination_id: The coordination to decide. Its first decision is final.
            decision: "COMMIT" or "ABORT".
            evidence: Data to store with the decision.
        """

    @abstractmethod
    async def get_consensus_status(self, coordination_id: str) -> dict[str, Any] | None:
        """Return the final decision as a dict with the key "decision", or None if there is none.

        If you can, also return the decision's evidence, under the key "evidence". The service uses
        it to recognize the decision of an earlier request that had the same id.

        Args:
            coordination_id: The id that was passed to `propose_coordination_decision`.
        """


keep_module_name(__name__)
