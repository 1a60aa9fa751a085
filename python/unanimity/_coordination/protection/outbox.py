"""Passes the requests from outboxes through the gate. The engine's `outbox_gate.rs` calls this."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import TYPE_CHECKING, Any
from weakref import ref

from ..._exceptions import UnanimityError
from ..._stores.names import _unwrapped
from ..internals import Internals
from .gate import Passage
from .scopes import kind_of
from .storage import Storage

if TYPE_CHECKING:
    from ..service import ServiceCore

# The outbox submits the request again. A longer wait would hold up the rest of its batch.
_WAIT_SECONDS = 0.05


class OutboxGate:
    """The access of one service's engine, which does not keep the service alive."""

    def __init__(self, service: ServiceCore, storage: Storage) -> None:
        """Say which requests the engine must ask about, and how it notices the first block."""
        self.stores = [name for name, it in service.stores.items() if kind_of(_unwrapped(it))]
        self.folder = storage.copies
        self.lock_path = storage.outbox_lock
        self._service = ref(service)

    async def admit(
        self, id: str, operations: list[Any]
    ) -> str | tuple[Context, Callable[[], Awaitable[None]], bool]:
        """Return why a request must wait, or its context, its withdrawal and `is_undoable`."""

        async def withdraw() -> None:
            context.run(passage.__exit__, None, None, None)

        if (service := self._service()) is None or (gate := Internals(service).gate) is None:
            return "the service has shut down"
        try:
            passage = await gate.passage_of(id, operations, _WAIT_SECONDS, is_in_outbox=True)
        except (UnanimityError, OSError) as error:
            return str(error)
        (context := Context()).run(passage.__enter__)
        return context, withdraw, isinstance(passage, Passage) and passage.is_undoable
