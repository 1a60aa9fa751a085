"""Masks the credentials in a coordination for the console's downloads and its search.

Invariant: neither reveals a value that the pages mask.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..._engine import REMOTE_ARGUMENTS, RunHistory
from ..._values.masking.credentials import secrets_in_value
from ..._views.masked import masked
from ..._workflows.declarations.remote_workflows import named_arguments
from ..._workflows.replay.recorded_values import REMOTE_TIME

if TYPE_CHECKING:
    from ..._observe.history.reader import HistoryReader

# The fields of a coordination's row that have the application's values or messages.
_WITH_VALUES = (
    *("operations", "metadata", "error_message", "reason", "failure"),
    *("steps", "stores", "run"),
)


def arguments_by_name(reader: HistoryReader, run_id: str, given: Any) -> Any:
    """Return a run's arguments with their names, which decide what is masked."""
    if REMOTE_ARGUMENTS[0] not in given:
        return given
    # Only the history has the names of positional arguments.
    needs_names = given[REMOTE_ARGUMENTS[0]] or REMOTE_TIME in given
    history = reader.read_run(run_id) if needs_names else None
    return named_arguments(given, RunHistory(history or "[[], []]"))


def masked_row(reader: HistoryReader, row: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a coordination's row, without its credentials."""
    values = {name: row[name] for name in _WITH_VALUES if name in row}
    if "run" in row and row["operations"] and (given := row["operations"][0].get("arguments")):
        named = arguments_by_name(reader, row["coordination_id"], given)
        values["operations"] = [{**row["operations"][0], "arguments": named}]
    return {**row, **masked(values, secrets_in_value(values))}
