"""Keeps `ActiveLock.is_held` current, and logs the loss of a lock that the application holds."""

from __future__ import annotations

from weakref import WeakValueDictionary

from ..._base.forks import live_members
from ..._base.log import logger
from . import ActiveLock
from .owners import Owners

_LOG = logger("unanimity.locks")
_EARLY_LOSSES_MAX = 1_000


class Holders:
    """The `ActiveLock` objects of one manager."""

    def __init__(self) -> None:
        """Start without locks."""
        self._held: WeakValueDictionary[str, ActiveLock] = WeakValueDictionary()
        self.owners = Owners()
        # A loss can be reported before the task that has requested the lock has its grant.
        self._early_losses: dict[str, str] = {}

    def add(self, held: ActiveLock) -> None:
        """Track a lock that was just granted."""
        self._held[held.lock_id] = held
        if self._early_losses and (reason := self._early_losses.pop(held.lock_id, None)):
            self.lost(held.lock_id, reason)

    def renamed(self, old_id: str, held: ActiveLock) -> None:
        """Track a lock whose downgrade has given it a new id."""
        if (old := self._held.pop(old_id, None)) is not None and old is not held:
            old._is_held = False
        self.owners.renamed(old_id, held.requester_id, held.lock_id, held.lock_type)
        self.add(held)

    def lost(self, lock_id: str, reason: str, is_lease_end: bool = False) -> None:
        """Handle the manager's notification."""
        if (held := self._held.pop(lock_id, None)) is None:
            if is_lease_end:
                # A lock from `acquire_lock` has no object that could be tracked.
                _LOG.warning("lock %s was lost: %s", lock_id, reason)
            self._early_losses[lock_id] = reason
            if len(self._early_losses) > _EARLY_LOSSES_MAX:
                del self._early_losses[next(iter(self._early_losses))]
            return
        held._is_held = False
        _LOG.warning(
            "lock %s of %s was lost: %s; its holder continues, but no longer excludes others",
            *(lock_id, held.requester_id, reason),
        )

    def released(self, lock_id: str, requester_id: str) -> None:
        """Note that a requester gives up a lock."""
        self.owners.released(lock_id, requester_id)
        if (held := self._held.get(lock_id)) is not None and held.requester_id == requester_id:
            held._is_held = False
            del self._held[lock_id]

    def released_all(self, requester_id: str | None) -> None:
        """Note that a requester, or else the whole manager, gives up its locks."""
        self.owners.released_all(requester_id)
        for held in live_members(self._held):
            self.released(held.lock_id, requester_id or held.requester_id)
