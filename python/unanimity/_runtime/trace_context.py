"""Carries the current trace through an outbox row or an event, as W3C headers.

Invariant: OpenTelemetry is used only if the application has imported it.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from opentelemetry.propagators.textmap import TextMapPropagator

# The engine uses the same key, in `model/trace.rs`. It is never stored or sent in a body.
_EVENT_KEY = "unanimity.trace"


@cache
def _propagator() -> TextMapPropagator:
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator()


def _current_headers() -> dict[str, str]:
    headers: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        _propagator().inject(headers)
    return headers


def traced_metadata(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return a request's metadata with the current trace, unless it names another one."""
    return metadata if "traceparent" in metadata else {**_current_headers(), **metadata}


def traced_event(event: dict[str, Any]) -> dict[str, Any]:
    """Return an event with the current trace. The event has not been validated yet."""
    headers = _current_headers()
    return {_EVENT_KEY: headers, **event} if headers and isinstance(event, dict) else event


def without_trace(event: dict[str, Any]) -> dict[str, Any]:
    """Return an event as it was published. A parked one may be malformed."""
    if not isinstance(event, dict) or _EVENT_KEY not in event:
        return event
    return {key: value for key, value in event.items() if key != _EVENT_KEY}


def headers_of(event: dict[str, Any]) -> dict[str, str]:
    """Return an event's trace as the headers of a message."""
    return _trace_in(event.get(_EVENT_KEY))


def with_headers(event: dict[str, Any], headers: dict[str, Any]) -> dict[str, Any]:
    """Return an event with the trace in the headers of its message."""
    trace = _trace_in(headers)
    return {**event, _EVENT_KEY: trace} if trace else event


def _trace_in(headers: object) -> dict[str, str]:
    given = headers if isinstance(headers, dict) else {}
    return {it: given[it] for it in ("traceparent", "tracestate") if isinstance(given.get(it), str)}


def continue_trace(event: dict[str, Any]) -> None:
    """Make an event's trace current for the rest of this context. Ignores malformed headers."""
    headers = event.get(_EVENT_KEY) if isinstance(event, dict) else None
    if isinstance(headers, dict) and "opentelemetry.trace" in sys.modules:
        from opentelemetry.context import attach

        attach(_propagator().extract({name: str(value) for name, value in headers.items()}))
