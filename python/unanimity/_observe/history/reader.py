"""The interface for reading a journal, either directly or through a running service."""

from __future__ import annotations

from typing import Any, Protocol


class HistoryReader(Protocol):
    """Reads coordination rows in the engine's format. Its methods block."""

    def history(self, filter: dict[str, Any], /) -> list[dict[str, Any]]:
        """List coordinations, newest first."""

    def describe(self, id: str, /) -> dict[str, Any] | None:
        """Return one coordination, or None if it is unknown."""

    def list_runs(self, filter: dict[str, Any], /) -> list[dict[str, Any]]:
        """List workflow runs, newest first."""

    def read_run(self, id: str, /) -> str | None:
        """Return the records of a workflow run, for `RunHistory`."""

    def records_of(self, ids: list[str], /) -> list[str | None]:
        """Like `read_run`, for several runs."""
