"""Lets the processes of one application share the address in `control.listen`.

A lock file, named after the address and the journal, chooses the process that listens. The others
take over when it stops. Invariant: a port that belongs to anything else is still an error.
"""

from __future__ import annotations

import os
import sys
import weakref
from hashlib import sha256

from ... import _engine
from ..._base.forks import reset_in_child
from .local_sockets import folder_for_database


class AddressLock:
    """The right to listen on an address for one journal."""

    def __init__(self, address: str, journal: str) -> None:
        """Name the lock without taking it."""
        self._name = sha256(os.fsencode(f"{address} {journal}")).hexdigest()[:32]
        self._close: weakref.finalize[[int], AddressLock] | None = None
        _instances.add(self)

    def take(self) -> bool:
        """Returns False if another service has the lock. Without lock files, none has."""
        if sys.platform == "win32":
            return True
        import fcntl

        try:
            folder = folder_for_database("listeners")
            _engine.make_private_folder(folder)
            descriptor = os.open(folder / self._name, os.O_CREAT | os.O_NOFOLLOW, 0o600)
        except OSError:
            return True
        self._close = weakref.finalize(self, os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            self.release()
            return not isinstance(error, BlockingIOError)
        return True

    def release(self) -> None:
        """Release the lock, if it is held. In a forked child, the parent keeps it."""
        if self._close is not None:
            self._close()


_instances = reset_in_child(AddressLock.release)
