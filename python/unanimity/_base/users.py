"""Names the person who is responsible for a manual action."""

from __future__ import annotations

import getpass
import os


def user_name() -> str:
    """Return the user's name; under sudo, the name of the invoking user."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (OSError, KeyError, ImportError):
        # In a container, the user may have no name.
        return f"user {os.getuid()}" if hasattr(os, "getuid") else "an unknown user"
