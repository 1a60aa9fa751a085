"""Parsers for command-line arguments that are not plain strings.

Invariant: an invalid value is rejected with a hint and exit code 2.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from .._base.arguments import TEXT_MAX
from .._base.formatting import is_blank
from .._base.paths import absolute_path, literal_path
from .._exceptions import ConfigError

_UNITS = {"s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
_SECONDS_MAX = 365_000 * 86_400.0


def count(text: str) -> int:
    """Parse a positive integer."""
    try:
        number = int(text)
    except ValueError:
        number = 0
    if not 1 <= number < 2**63:
        raise argparse.ArgumentTypeError(f"must be a positive integer, got {text!r}")
    return number


def port(text: str) -> int:
    """Parse a port number; 0 means any free port."""
    if not (text.isascii() and text.isdigit() and int(text) <= 65_535):
        raise argparse.ArgumentTypeError(f"must be a number from 0 to 65535, got {text!r}")
    return int(text)


def seconds(text: str) -> float:
    """Parse a duration in seconds."""
    try:
        number = float(text)
    except ValueError:
        number = -1.0
    if not 0 <= number <= _SECONDS_MAX:
        raise argparse.ArgumentTypeError(f"must be a non-negative number of seconds, got {text!r}")
    return number


def interval(text: str) -> float:
    """Parse an interval in seconds, from 0.05 to one day."""
    number = seconds(text)
    if not 0.05 <= number <= 86_400:
        raise argparse.ArgumentTypeError(
            f"must be a number of seconds from 0.05 to 86400, got {text!r}"
        )
    return number


def age(text: str) -> float:
    """Parse an age such as 30d, 12h, 45m or 90s; the default unit is days."""
    number, unit = (text[:-1], text[-1]) if text[-1:] in _UNITS else (text, "d")
    try:
        seconds = float(number) * _UNITS[unit]
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= _SECONDS_MAX:
        raise argparse.ArgumentTypeError(
            f"must be an age such as 30d, 12h, 45m or 90s, got {text!r}"
        )
    return seconds


def reason(text: str) -> str:
    """Check that a reason is not blank."""
    if is_blank(text):
        raise argparse.ArgumentTypeError(
            "must not be empty; state the reason, which is recorded for auditing"
        )
    if len(text) > TEXT_MAX:
        raise argparse.ArgumentTypeError(f"must have at most {TEXT_MAX} characters; shorten it")
    return text


class Hidden(str):
    """An address that was read from a file or the environment."""

    __slots__ = ("typed",)
    typed: str
    """The argument as it was typed."""


def _hidden(address: str, typed: str) -> Hidden:
    found = Hidden(address)
    found.typed = typed
    return found


def address(text: str) -> str:
    """Parse an address, or read it indirectly so that `ps` does not reveal its password.

    `@FILE` reads the first non-blank line of a file; `env:NAME` reads an environment variable.
    """
    if text.startswith("env:") and not Path(text).exists():
        name = text.removeprefix("env:")
        found = os.environ.get(name, "").strip()
        if not found:
            raise argparse.ArgumentTypeError(
                f"the environment variable {name} is not set or is empty"
            )
        return _hidden(found, text)
    if text.startswith("@") and not Path(text).exists():
        file = Path(text[1:])
        try:
            lines = file.read_text(encoding="utf-8-sig").split("\n")
        except (OSError, ValueError) as error:
            why = getattr(error, "strerror", None) or "it is not a text file"
            raise argparse.ArgumentTypeError(f"cannot read {file}: {why}") from None
        found = next((line.strip() for line in lines if line.strip()), "")
        if not found:
            raise argparse.ArgumentTypeError(f"{file} is empty; it must contain the address")
        return _hidden(found, text)
    if ":***@" in text or "=***" in text:
        raise argparse.ArgumentTypeError(
            "the password is redacted as ***; replace it with the real one, or use env:NAME or "
            "@FILE"
        )
    if text.startswith("~") or literal_path(text) != text:
        try:
            return absolute_path(text, "the address")
        except ConfigError as error:
            raise argparse.ArgumentTypeError(str(error)) from None
    return text
