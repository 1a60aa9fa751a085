"""Records the arguments and results of saga steps, and the results of `retry`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from .recording import SAGAS, Codec
from .type_hints.conversions import Conversions
from .type_hints.hints import ANY, Hint, hints_of

# A compensation may annotate the result of its step as a dict.
_RESULTS = Codec(Conversions(collections=True, objects=True), is_public=True)

# The annotations of a step are read once: a redefined step is another function, and another key.
_step_hints = lru_cache(maxsize=4096)(hints_of)


def _name_of(function: Callable[..., Any]) -> str:
    return getattr(function, "__name__", type(function).__name__)


def record_argument(step: Callable[..., Any], name: str, value: Any) -> Any:
    """Record an argument of a step, which becomes a field of its operation."""
    hint = _step_hints(step).get(name, ANY)
    return SAGAS.record(value, hint, f"the arguments of {_name_of(step)}()", name)


def read_arguments(step: Callable[..., Any], records: Mapping[str, Any]) -> dict[str, Any]:
    """Rebuild the arguments of a step or a compensation."""
    hints = _step_hints(step)
    return {
        name: (_RESULTS if name == "result" else SAGAS).read(record, hints.get(name, ANY), name)
        for name, record in records.items()
    }


def record_result(function: Callable[..., Any], result: Any) -> Any:
    """Record the return value of a function that may be called only once."""
    return None if result is None else _record_result(function, result, hints_of(function))


def record_step_result(step: Callable[..., Any], result: Any) -> Any:
    """Record the return value of a step or a compensation."""
    return None if result is None else _record_result(step, result, _step_hints(step))


def _record_result(function: Callable[..., Any], result: Any, hints: Mapping[str, Hint]) -> Any:
    hint = hints.get("return", ANY)
    return SAGAS.record(result, hint, f"the result of {_name_of(function)}()", "result")


def read_result(function: Callable[..., Any], record: Any) -> Any:
    """Rebuild a function's return value."""
    return SAGAS.read(record, hints_of(function).get("return", ANY), "result")
