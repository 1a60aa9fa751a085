"""Requests to the control endpoint of a running service."""

from __future__ import annotations

import urllib.error
import urllib.request
from pathlib import Path

from unanimity._operate.control import local_sockets

TOKEN = "a token of 32 characters, or more"


def sockets(folder: Path) -> list[Path]:
    return sorted(folder.glob(f"*-control/*{local_sockets.SUFFIX}"))


def get(url: str, data: bytes | None = None, **headers: str) -> tuple[int, str]:
    """Return the status and the body of the response."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        asked = urllib.request.Request(url, data, named)
        with urllib.request.urlopen(asked, timeout=30) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
