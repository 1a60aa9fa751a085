"""Says which argument a command needs to share the locks of a running application.

The journal records a lock manager's address without its credentials, and as its own host spells
it, so a command never connects to that address.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from .._backends.locks.services import ServiceRecord, parse
from .._base.contexts import asynccontextmanager
from .._coordination.internals import Internals
from .._engine import Coordinator
from .._exceptions import InvalidRequest
from .output import warn

if TYPE_CHECKING:
    from .._service import CoordinationService

_CODE = "request.other_lock_manager"


@asynccontextmanager
async def advising_on_locks(service: CoordinationService) -> AsyncIterator[None]:
    """Reword a rejection for the command line. Warn if the command may only have listed one."""
    internals, advice = Internals(service), None
    if (await internals.ready()).has_protected_store():
        rows: list[tuple[str, str]] = await internals.call_engine(Coordinator.services)
        advice = next(filter(None, map(_advice_for, parse(rows))), None)
    try:
        yield
    except InvalidRequest as error:
        if advice is None or error.code != _CODE:
            raise
        raise InvalidRequest(advice, code=_CODE) from error
    if advice is not None:
        warn(advice)


def _advice_for(other: ServiceRecord) -> str | None:
    if other.is_default or other.kind not in ("zookeeper", "postgres", "raft"):
        return None
    problem = f"this command cannot lock the stores of process {other.process}, which uses"
    if other.kind == "raft":
        return (
            f"{problem} {other.label}; no --config can share them, so call the service's method "
            "in that application, or stop it first"
        )
    settings = {"backend": other.kind, f"{other.kind}.connection_string": other.address}
    if other.root is not None:
        settings["zookeeper.lock_root_path"] = other.root
    listed = ", ".join(f"lock_manager.{key}: {value}" for key, value in settings.items())
    return (
        f"{problem} another lock manager; add --config FILE, with the settings {listed}, and "
        "fill in any credentials"
    )
