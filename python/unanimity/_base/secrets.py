"""Secrets that can be rotated while the process is running.

The input is either a single secret, or the new secret on the first line followed by lines of the
form `previous: SECRET`. Invariants: a replaced file takes effect on the next call; an invalid file
is logged and otherwise ignored; secrets never appear in messages.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from .._engine import secret_of, secrets_in
from .._exceptions import ConfigError
from .log import logger
from .paths import absolute_path

_logger = logger("unanimity.secrets")

store_addresses: set[str] = set()
"""The addresses of the native stores, whose passwords are masked in tracebacks."""


class Secrets:
    """The secrets from a string or a file, newest first."""

    def __init__(
        self, text: bytes, file: str | None = None, check: Callable[[bytes], None] | None = None
    ) -> None:
        """Parse `text`, which was read from `file`. `check` raises if a secret is invalid."""
        self._file = None if file is None else Path(file)
        self._check = check
        self._last_stamp = _stamp_of(self._file)
        self._all = self._checked(text)

    @classmethod
    def of_file(cls, file: str | os.PathLike[str]) -> Secrets:
        """Read the secrets from a file. Raises ConfigError on failure."""
        file = absolute_path(os.fspath(file), "secret_file")
        # Taken before the read, so that a replacement in between is noticed.
        stamp = _stamp_of(Path(file))
        try:
            secrets = cls(text_of(Path(file)), file)
        except (OSError, ConfigError) as error:
            raise ConfigError(
                f"cannot load the secret from {file}: {error}",
                hint=(
                    "specify a small file that contains the secret and is readable by this process"
                ),
            ) from None
        secrets._last_stamp = stamp
        return secrets

    def all(self) -> tuple[bytes, ...]:
        """Return the current secrets, reloading the file if it has been replaced."""
        if self._file is not None and (stamp := _stamp_of(self._file)) != self._last_stamp:
            self._last_stamp = stamp
            try:
                self._all = self._checked(text_of(self._file))
            except (OSError, ConfigError) as error:
                _logger.error(
                    "cannot reload the secret from %s, keeping the previous one: %s",
                    self._file,
                    error,
                )
        return self._all

    def _checked(self, text: bytes) -> tuple[bytes, ...]:
        found = tuple(secrets_in(text))
        if self._check is not None:
            for secret in found:
                self._check(secret)
        return found


def _stamp_of(file: Path | None) -> tuple[int, int] | None:
    if file is None:
        return None
    try:
        facts = file.stat()
    except OSError:
        return None
    return facts.st_mtime_ns, facts.st_size


def text_of(file: Path) -> bytes:
    """Read a secret file, without the whitespace that editors and people add around it."""
    if not (text := secret_of(file.read_bytes())):
        raise ConfigError("the secret file is empty")
    return text
