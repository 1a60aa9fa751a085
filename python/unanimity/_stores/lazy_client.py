"""A server's client object, created lazily when a store first uses it.

Invariants: a client passed in by the user is never closed; a client created here is closed with its
store, and recreated if the store is used again; a failure to create a client is never treated as
the rejection of a change.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from .._exceptions import ConfigError


def checked_text(value: object, what: str) -> str:
    """Validate a non-empty str. `what` names it in the error."""
    if not isinstance(value, str) or not value:
        raise ConfigError(f"{what} must be a non-empty str, got {value!r}")
    return value


class Client:
    """A client that is either supplied by the user or created on demand."""

    def __init__(self, client: Any, make: Callable[[], Any], close: Callable[[Any], None]) -> None:
        """Use `client`. If it is None, create one with `make`, and later close it with `close`."""
        self._users_client, self._make, self._close_client = client, make, close
        self._own_client: Any = None
        self._lock = threading.Lock()

    def get(self) -> Any:
        """Return the client."""
        if self._users_client is not None:
            return self._users_client
        with self._lock:
            if self._own_client is None:
                try:
                    self._own_client = self._make()
                except Exception as error:
                    # Some clients connect eagerly, and raise ValueError if the server is down.
                    words = " ".join(str(error).split()) or type(error).__name__
                    raise ConnectionError(f"cannot create the client: {words}") from error
            return self._own_client

    def close(self) -> None:
        """Close the client if it was created here."""
        with self._lock:
            client, self._own_client = self._own_client, None
        if client is not None:
            self._close_client(client)
