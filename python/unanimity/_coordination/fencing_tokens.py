"""Recognizes the fencing tokens of another lock manager in a store, and resets them.

Nothing does so automatically: a store cannot tell a manager that was replaced from a second one
that is still in use, whose holders the first one would not exclude.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from .._base.ids import mint_requester
from .._base.log import logger
from .._engine import FLOOR_PREFIX
from .._exceptions import LockError, LockTimeout
from .._runtime.cleanup import run_to_completion
from .._stores.names import _unwrapped
from .._types import CoordinationResult, LockType

if TYPE_CHECKING:
    from .service import ServiceCore

_LOG = logger("unanimity")
_REJECTION = re.compile(r"the lock on '(.*?)' was lost: a later holder has the \w+ token (\d+).*")
_PROBE_SECONDS = 5


async def explain_rejected_token(service: ServiceCore, result: CoordinationResult) -> None:
    """Correct the message if the store has a token that this lock manager has never granted."""
    if (found := _REJECTION.search(result.error_message or "")) is None:
        return
    with suppress(LockError):
        manager, requester = service._manager(), mint_requester()
        probe = await manager.acquire_lock(
            FLOOR_PREFIX, LockType.INTENT_SHARED, requester, _PROBE_SECONDS
        )
        if probe.lock_id is None:
            return
        await run_to_completion(manager.release_lock(probe.lock_id, requester))
        if probe.fencing_token is not None and probe.fencing_token < int(found[2]):
            problem = (
                f"the fencing token {found[2]} of '{found[1]}' is from another lock manager, or "
                f"this one has lost its data: its counter is at {probe.fencing_token}. If its "
                "address is right, stop the processes that use the previous one, and run "
                "`unanimity reset-tokens MODULE:SERVICE` or call service.reset_fencing_tokens()"
            )
            result.error_message = found.string[: found.start()] + problem
            extra = {"coordination_id": result.coordination_id, "store": None, "code": result.code}
            _LOG.error("%s", result.error_message, extra=extra)


async def reset_tokens(service: ServiceCore, seconds: float) -> list[str]:
    """Call `Participant::lower_tokens` on each store, and return their names."""
    coordinator, manager = await service._ready(), service._manager()
    stores = {name: _unwrapped(it) for name, it in service.stores.items()}
    names = [name for name, it in stores.items() if hasattr(it, "_lower_tokens")]
    for name in names:
        # Every transaction with tokens holds an intent lock on its store.
        held = await manager.acquire_lock(
            name, LockType.EXCLUSIVE, requester := mint_requester(), round(seconds)
        )
        if held.lock_id is None:
            raise LockTimeout(f"cannot reset the fencing tokens of '{name}': {held.error_message}")
        try:
            # A manager without a space passes no tokens to stores.
            if (space := coordinator.token_space()) is not None:
                floor = f"{FLOOR_PREFIX}{name}/{space}", held.fencing_token, f"{name}/"
                await stores[name]._raise_token_floor(*floor)
                await stores[name]._lower_tokens(*floor)
        finally:
            await run_to_completion(manager.release_lock(held.lock_id, requester))
    return names
