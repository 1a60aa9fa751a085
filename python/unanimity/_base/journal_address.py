"""The location of a journal: "memory:", a file, or the address of a PostgreSQL database.

All PostgreSQL addresses are parsed by the engine, so that an address means the same thing
everywhere. Invariant: a password never appears in a message or in a file name.
"""

from __future__ import annotations

import os
import re

from .._exceptions import ConfigError
from .paths import absolute_path


def checked_journal(journal: object) -> str:
    """Validate a path, "memory:", or a PostgreSQL URL."""
    path = os.fspath(journal) if isinstance(journal, os.PathLike) else journal
    if not isinstance(path, str) or not path or "\0" in path:
        raise ConfigError(
            'journal must be a path, "memory:", or '
            f"postgresql://user:password@host:5432/database, got {shown_journal(repr(journal))}"
        )
    if is_postgres_journal(url := path.strip()):
        return url
    refuse_address(path)
    # ":memory:" is SQLite's name for an in-memory database.
    if path in ("memory:", ":memory:"):
        return "memory:"
    return absolute_path(path, "journal")


# Malformed PostgreSQL addresses: a scheme that lacks its colon or a slash, a key=value list that
# cannot be parsed or has semicolons, a bare user:password@host, or a URL after quotes or a prefix
# such as `jdbc:`.
_ADDRESS = re.compile(
    r"^[\s\"']*postgres(ql)?(\+\w+)?(://|:?/)"
    r"|^[^/\\]*\w\w://"
    r"|^[\"']?(\s*\w+\s*=\s*\S+)*\s*\b(host|hostaddr|dbname|password|service)\s*=\s*\S"
    r"|^[^/\\\s]+:[^/\\]*@[^/\\]"
    r"|(?i:;\s*(server|host|port|database|user ?(id|name)|password|pwd)\s*=)"
)


def refuse_address(path: str, what: str = "journal") -> None:
    """Reject a path that looks like a malformed server address."""
    if path.startswith(("env:", "@")) and not os.path.exists(path):  # noqa: PTH110
        raise ConfigError(
            f"{what} is {path!r}, but this syntax only works on the command line; in code, pass "
            f"os.environ['NAME'] or the file's content; in a configuration file, use ${{NAME}} "
            "or journal_file"
        )
    if (address := re.match(r"(?!postgres)\w+://", path)) is not None:
        raise ConfigError(
            f"{what} does not support {address[0]} addresses; use a path, or "
            "postgresql://user:password@host:5432/database"
        )
    if _ADDRESS.search(path) and not os.path.exists(path):  # noqa: PTH110
        # Omit the value, which may contain a password. As a path, it would even end up on disk.
        raise ConfigError(
            f"{what} looks like a server address but cannot be parsed; use a path, or "
            "postgresql://user:password@host:5432/database without quotes or a prefix"
        )


def is_postgres_journal(journal: str) -> bool:
    """Whether a journal is in PostgreSQL rather than in a file."""
    from .._engine import is_postgres_address

    return is_postgres_address(journal)


def shown_journal(journal: str) -> str:
    """Return the location of a journal with the password removed, for use in messages."""
    from .._engine import without_secrets

    return without_secrets(journal)
