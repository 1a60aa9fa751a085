"""The result of `CoordinationService.explain`: how a request would be coordinated, and why.

Invariant: the engine applies the same rules as for a real request, but calls no store.
"""

from __future__ import annotations

from dataclasses import dataclass, fields

from .._base.module_names import keep_module_name
from .._views.model import Facts, Table, View
from .._views.viewed import Printed

_PARTS = ("store", "role", "operations")


@dataclass(frozen=True)
class StorePart:
    """What one store would do in a request, as reported by `CoordinationService.explain`.

    `role` is "prepared", "only reads", "nothing to do" or "last resource". The last resource is a
    store that commits without preparing, after the other stores have prepared. The transaction
    commits if that store's commit succeeds. In a coordination that has no prepare phase, such as a
    saga, the role is "steps". A store's operations that have `after_commit` are listed separately,
    with the role "after commit".

    Attributes:
        store: The name of the store.
        role: How the store would take part in the request, such as "prepared" or "only reads".
        operations: The number of the request's operations that are for this store.

    Examples:
        >>> request = CoordinationRequest(
        ...     coordination_id="lamp-1",
        ...     coordination_type=CoordinationType.TWO_PHASE_COMMIT,
        ...     participating_stores=["stock", "search"],
        ...     operations=[{"store": "stock", "type": "put", "key": "lamp", "value": 2},
        ...                 {"store": "search", "type": "put", "key": "lamp", "value": "a lamp"}],
        ... )
        >>> plan = await memory_service(["stock", "search"]).explain(request)
        >>> [(part.store, part.role, part.operations) for part in plan.stores]
        [('stock', 'prepared', 1), ('search', 'prepared', 1)]
    """

    store: str
    role: str
    operations: int


@dataclass(frozen=True)
class CoordinationPlan(Printed):
    """Describes how a request would be run. `CoordinationService.explain` returns it.

    For a two-phase commit, `plan` is one of:

    - "read_only": no store is changed.
    - "two_phase": the stores prepare their changes, and then commit them.
    - "last_resource": the other stores prepare, and then one store, the last resource, commits
      without preparing. The transaction commits if that store does.
    - "one_phase": the last resource is the only store.

    For a coordination that consists of steps, such as a saga, `plan` is the coordination type.

    Attributes:
        coordination_id: The id of the request that the plan describes.
        plan: The name of the procedure that the service would follow, such as "two_phase".
        why: A human-readable explanation of why the service would choose this procedure.
        stores: The role that each of the request's stores would have.
        locks: The locks that the request would take before it starts, such as "exclusive
            payments/order-7". The request acquires either all of these locks or none of them.

    Examples:
        >>> request = CoordinationRequest(
        ...     coordination_id="lamp-1",
        ...     coordination_type=CoordinationType.TWO_PHASE_COMMIT,
        ...     participating_stores=["stock", "search"],
        ...     operations=[{"store": "stock", "type": "put", "key": "lamp", "value": 2},
        ...                 {"store": "search", "type": "put", "key": "lamp", "value": "a lamp"}],
        ... )
        >>> plan = await memory_service(["stock", "search"]).explain(request)
        >>> plan.plan, plan.last_resource
        ('two_phase', None)
    """

    coordination_id: str
    plan: str
    why: str
    stores: tuple[StorePart, ...]
    locks: tuple[str, ...]

    @classmethod
    def from_engine(
        cls,
        coordination_id: str,
        told: tuple[str, str, list[tuple[str, str, int]], list[str]],
    ) -> CoordinationPlan:
        """Create a plan from the tuple that the engine returns."""
        plan, why, stores, locks = told
        return cls(
            coordination_id, plan, why, tuple(StorePart(*part) for part in stores), tuple(locks)
        )

    @property
    def last_resource(self) -> str | None:
        """The store that would commit without preparing, or None if there is none."""
        named = (part.store for part in self.stores if part.role == "last resource")
        return next(named, None)

    def _view(self) -> View:
        facts: list[tuple[str, object]] = [
            ("coordination", self.coordination_id),
            ("plan", self.plan.replace("_", " ")),
            ("why", self.why),
        ]
        if self.locks:
            facts.append(("locks", ", ".join(self.locks)))
        rows = [(part.store, part.role, part.operations) for part in self.stores]
        data = {field.name: getattr(self, field.name) for field in fields(self)}
        return View("", data, (Facts(facts), Table("", _PARTS, rows)))


keep_module_name(__name__)
