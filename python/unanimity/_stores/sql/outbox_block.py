"""A block that collects operations to be run after the user's own transaction commits.

Invariant: an operation that its store would always reject is rejected before it is written.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, TypeVar, overload

from ..._base.ids import mint
from ..._base.module_names import keep_module_name
from ..._exceptions import InvalidRequest
from ..._types import CoordinationRequest, CoordinationType
from ..names import StoreName, offered_by
from ..operations import OffersOperations, add_to, operations_of
from .outbox_check import check_for_outbox, stores_here
from .statements import dialect_of, with_sql_text

_Offered = TypeVar("_Offered")
_Write = Callable[[CoordinationRequest], Coroutine[Any, Any, None]]
_TIMEOUT_SECONDS = 300


class OutboxBlock:
    """Collects operations in an `async with` block, and writes them to the outbox on exit.

    Created by an SQL store's `after_commit`. If the block raises, nothing is written.
    """

    def __init__(self, write: _Write, coordination_id: str | None) -> None:
        """Set the function that writes the request, and the id of the request."""
        self._write = write
        self._request = CoordinationRequest(
            mint() if coordination_id is None else coordination_id,
            CoordinationType.EVENTUAL_CONSISTENCY,
            [],
            [],
            _TIMEOUT_SECONDS,
            "eventual",
        )
        # The stores that were passed as objects, keyed by their names in the request.
        self._known: dict[str, Any] = {}

    @property
    def coordination_id(self) -> str:
        """The id under which the operations run. Pass it to `CoordinationService.wait_for`."""
        return self._request.coordination_id

    @overload
    def on(self, store: str) -> Any: ...
    @overload
    def on(self, store: OffersOperations[_Offered]) -> _Offered: ...
    def on(self, store: Any) -> Any:
        """Return a store's operations as methods. Calling one adds it to the request.

        `store` is a store object of the service that will run the operations, or the name of a
        store in any service of this process.
        """
        if isinstance(store, str):
            return offered_by(stores_here(), store, self._add)
        named = StoreName.of(store)
        name = str(named)
        self._known[name] = named.store
        offered = operations_of(store, partial(self._add, name))
        if offered is None:
            raise InvalidRequest(f"{store!r} does not provide its operations as methods; use add()")
        return offered

    def add(self, store: str, type: str, **fields: Any) -> str:
        """Add an operation for a store, identified by its name in the service."""
        return self._add(store, type, with_sql_text(fields, dialect_of(stores_here().get(store))))

    def _add(self, store: str, type: str, fields: dict[str, Any]) -> str:
        return add_to(self._request, store, type, fields)

    async def __aenter__(self) -> OutboxBlock:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None and self._request.operations:
            check_for_outbox(self._request, self._known)
            await self._write(self._request)


keep_module_name(__name__)
