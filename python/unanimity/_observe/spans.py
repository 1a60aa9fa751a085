"""The spans of one coordination: their names, their attributes and how they end.

`tracing` starts and stores them. `docs/extensions/integrations/tracing.md` lists the names and
attributes. Invariant: each span is ended exactly once.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any

from opentelemetry import trace as otel
from opentelemetry.context import Context
from opentelemetry.trace import Span, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from opentelemetry.util.types import Attributes

from .._base.workflow_names import WORKFLOW_KEY
from .._types import CoordinationRequest, CoordinationResult

# An observation from the engine: act, coordination_id, start and end in nanoseconds, ending, code,
# message, details.
Observation = tuple[str, str, int, int, str, str, str, dict[str, Any]]

PROPAGATOR = TraceContextTextMapPropagator()


@dataclass
class Phase:
    """The span that groups all calls of one kind, such as prepare or commit."""

    span: Span
    context: Context
    began_ns: int
    ended_ns: int
    is_open: bool = True

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self.span.end(end_time=max(self.began_ns, self.ended_ns))


@dataclass(eq=False)
class Trace:
    """The open spans of one coordination."""

    span: Span
    context: Context
    is_workflow: bool = False
    """Whether this is a workflow run. Leaving one open is not an error."""
    has_begun: bool = False
    is_awaited: bool = False
    """Whether a caller is waiting. If so, the span ends when the caller gets the result."""
    is_over: bool = False
    """Whether the span is already ended."""
    end: Observation | None = None
    """The coordination's final observation, if it arrived before the caller had the result."""
    phases: dict[str, Phase] = field(default_factory=dict)
    calls: dict[tuple[str, str, str | None], deque[Span]] = field(default_factory=dict)


def parent_context_of(request: CoordinationRequest) -> Context | None:
    """Return the trace context in the metadata, or None to use the caller's current span."""
    metadata = request.metadata
    if otel.get_current_span().get_span_context().is_valid or not isinstance(metadata, dict):
        return None
    named = {key: metadata.get(key) for key in ("traceparent", "tracestate")}
    headers = {key: value for key, value in named.items() if isinstance(value, str)}
    return PROPAGATOR.extract(headers) if headers else None


def workflow_name_of(work: object, function: object) -> str | None:
    """Return the span name for a workflow run, or None for other work."""
    return f"workflow {function}" if work == "run" else None


def workflow_name_in(request: CoordinationRequest) -> str | None:
    """Like `workflow_name_of`, but for a request."""
    metadata = request.metadata
    if not isinstance(metadata, dict) or WORKFLOW_KEY not in metadata:
        return None
    first = request.operations[0] if request.operations else {}
    return workflow_name_of(first.get("work"), first.get("type"))


def carrier_of(context: Context | None) -> dict[str, str]:
    carrier: dict[str, str] = {}
    PROPAGATOR.inject(carrier, context)
    return carrier


def name_of(act: str, details: dict[str, Any]) -> tuple[str, Attributes]:
    """Return the name and attributes of a span that is not a store call."""
    if act == "locks":
        return "acquire locks", {"unanimity.lock.count": details["count"]}
    if act == "record":
        return f"record {details['kind']}", {"unanimity.record.kind": details["kind"]}
    if act == "propose":
        return "propose decision", {"unanimity.decision": details["decision"]}
    return act.replace("_", " "), {}


def set_ending(span: Span, observation: Observation) -> None:
    """Set a span's result. By convention, a successful span has no status."""
    *_, ending, code, message, _ = observation
    span.set_attribute("unanimity.ending", ending)
    if ending != "done":
        fail(span, code, message)


def fail(span: Span, code: str, message: str | None) -> None:
    span.set_attribute("error.type", code or "_OTHER")
    span.set_status(Status(StatusCode.ERROR, message))


def end_as_observed(trace: Trace, observation: Observation) -> None:
    _, _, _, ended_ns, ending, code, message, details = observation
    if trace.is_over:
        return
    trace.is_over = True
    trace.span.set_attribute("unanimity.outcome", details["outcome"])
    trace.span.set_attribute("unanimity.state", details["state"])
    if trace.is_workflow and details["outcome"] == "unknown":
        trace.span.set_attribute("unanimity.left_open", True)
    elif ending != "done":
        fail(trace.span, code or details["outcome"], message)
    trace.span.end(end_time=ended_ns)


def end_by_result(span: Span, result: CoordinationResult) -> None:
    outcome = result.outcome.value
    span.set_attribute("unanimity.outcome", outcome)
    span.set_attribute("unanimity.state", result.final_state.value)
    if not result.success:
        fail(span, result.code or outcome, result.error_message)
    span.end()


def close(trace: Trace, now_ns: int) -> None:
    for waiting in trace.calls.values():
        for span in waiting:
            if not trace.is_workflow:
                fail(
                    span,
                    "store.unknown",
                    "the store had not responded when tracing of the coordination ended",
                )
            span.end(end_time=now_ns)
    for phase in trace.phases.values():
        phase.close()
