"""Appends the user's name to the reasons given on the command line."""

from __future__ import annotations

import getpass
import os

from .._history.operators import signed


def signed_reason(reason: str | None) -> str:
    """Return the reason with the user's name and the time appended."""
    return signed(reason or "no reason given", user_name())


def user_name() -> str:
    """Return the user's name; under sudo, the name of the invoking user."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (OSError, KeyError, ImportError):
        # In a container, the user may have no name.
        return f"user {os.getuid()}" if hasattr(os, "getuid") else "an unknown user"
