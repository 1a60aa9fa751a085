"""Records the `ValidationError` classes of pydantic and Django.

That of pydantic cannot be subclassed and has no attributes. That of Django translates its message
when it is used.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from .lazy_objects import is_lazy_text

_ERRORS_MAX = 1000


def django_message(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return the attribute for a lazy message whose parameters choose its plural form."""
    message, params = attributes.get("message"), attributes.get("params")
    if not (is_lazy_text(message) and params):
        return {}
    try:
        text = str(message % params)
    except Exception:
        return {}
    with suppress(Exception):
        if str(message) % params == text:
            return {}
    if isinstance(params, dict):
        return {"message": text.replace("%", "%%")}
    return {"message": text, "params": None}


def parts_of(error: Any, record: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the title and the details. `record` converts a value of any type."""
    # The model may be configured to keep its input out of errors.
    hides_input = "input_value=" not in str(error)
    details = [
        {
            "type": detail["type"],
            "loc": record(detail["loc"]),
            "msg": record(detail["msg"]),
            "input": None if hides_input else record(detail["input"]),
            "ctx": {name: record(value) for name, value in detail.get("ctx", {}).items()},
        }
        for detail in error.errors()[:_ERRORS_MAX]
    ]
    return {"title": error.title, "hides_input": hides_input, "details": details}


def rebuilt(record: dict[str, Any], read: Callable[[Any], Any]) -> BaseException | None:
    """Rebuild the error. Returns None if this process has not loaded pydantic."""
    core = sys.modules.get("pydantic_core")
    if core is None:
        return None
    parts = record["validation"]
    details = [_detail(core, detail, read) for detail in parts["details"]]
    messages = [read(detail["msg"]) for detail in parts["details"]]
    # Some messages differ between JSON and Python input.
    for input_type in ("python", "json"):
        error: BaseException = core.ValidationError.from_exception_data(
            parts["title"], details, input_type=input_type, hide_input=parts["hides_input"]
        )
        if [it["msg"] for it in error.errors()] == messages:  # type: ignore[attr-defined]
            break
    return error


def _detail(core: Any, recorded: dict[str, Any], read: Callable[[Any], Any]) -> dict[str, Any]:
    context = {name: read(value) for name, value in recorded["ctx"].items()}
    message = read(recorded["msg"])
    detail = {
        "type": recorded["type"],
        "loc": read(recorded["loc"]),
        "input": read(recorded["input"]),
    }
    known = {**detail, "ctx": context} if context else detail
    for input_type in ("python", "json"):
        with suppress(KeyError, TypeError, ValueError):
            built = core.ValidationError.from_exception_data("", [known], input_type=input_type)
            if built.errors()[0]["msg"] == message:
                return known
    return {**detail, "type": core.PydanticCustomError(recorded["type"], message, context or None)}
