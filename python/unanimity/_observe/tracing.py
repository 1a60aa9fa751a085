"""Creates OpenTelemetry spans for coordinations from the engine's observations.

This module needs `opentelemetry-api`, so it is imported only if tracing is enabled. Everything here
runs on the event loop's thread, after the fact: the engine reports finished operations in batches
(`_engine.Tracer`), and no coordination waits for a span. Only the spans of coordinations and of
calls to Python stores start in real time, so that the spans that stores create become part of the
trace.

Invariants: an unsampled coordination has no spans; the number of open traces is bounded, and the
oldest is dropped first; every span is ended, at the latest when the service closes.
"""

from __future__ import annotations

import asyncio
import contextvars
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Any

from opentelemetry import trace as otel
from opentelemetry.context import Context, attach, get_current
from opentelemetry.trace import Link, Span, SpanKind, set_span_in_context

from .. import _engine
from .._base.contexts import contextmanager
from .._base.formatting import enum_value, normalized_level
from .._base.log import logger
from .._exceptions import ServiceClosed
from .._runtime.attempt import CALL_SPAN
from .._types import CoordinationRequest, CoordinationResult, Outcome
from .._values.tracebacks import Report
from ..stores import StoreKind
from .spans import (
    PROPAGATOR,
    Observation,
    Phase,
    Trace,
    carrier_of,
    close,
    end_as_observed,
    end_by_result,
    fail,
    name_of,
    parent_context_of,
    set_ending,
    workflow_name_in,
    workflow_name_of,
)

_TRACES_MAX = 10_000
_LOGGER = logger("unanimity.tracing")


@contextmanager
def _logged(message: str, what: object) -> Iterator[None]:
    """Log an exception, most likely from a user's span processor, and continue."""
    try:
        yield
    except Exception:
        _LOGGER.exception(message, what)


def _is_left_open(answer: asyncio.Future[CoordinationResult]) -> bool:
    """Whether the service has closed, or the coordination continues without its caller."""
    error = answer.exception()
    return isinstance(error, ServiceClosed) if error else answer.result().outcome is Outcome.UNKNOWN


def _submitter_of(details: dict[str, Any], submitted: list[Trace]) -> Trace:
    """Return the trace of the call whose request began a coordination."""
    if len(submitted) == 1:
        return submitted[0]
    origin = otel.get_current_span(PROPAGATOR.extract(details, Context()))
    span_id = origin.get_span_context().span_id
    matching = (it for it in submitted if it.span.get_span_context().span_id == span_id)
    # No span matches if the caller has set the header.
    return next(matching, submitted[0])


def _leave_open(coordination_id: str, trace: Trace) -> None:
    """End the remaining spans of a coordination whose end will not be observed."""
    now = time.time_ns()
    with _logged("failed to end the spans for %r", coordination_id):
        if not trace.is_over:
            trace.is_over = True
            trace.span.set_attribute("unanimity.left_open", True)
            trace.span.end(end_time=now)
    with _logged("failed to end the spans for %r", coordination_id):
        close(trace, now)


class Tracing:
    """The spans of one service."""

    def __init__(self, bridge: _engine.Bridge, rate: float, stores: Mapping[str, object]) -> None:
        """Sample the fraction `rate` of new traces. Inside a sampled trace, trace everything."""
        self._tracer = otel.get_tracer("unanimity", _engine.version())
        # A weak proxy avoids a reference cycle.
        self.native = _engine.Tracer(bridge, weakref.proxy(self), rate)
        # The coordinations that have begun, by id.
        self._traces: dict[str, Trace] = {}
        # The calls for which none has begun yet. A repeated request can be submitted before the
        # end of the previous one is observed, so an id can be in both tables.
        self._submitted: dict[str, list[Trace]] = {}
        kinds = {name: vars(type(store)).get("_kind") for name, store in stores.items()}
        self._systems = {
            name: kind.system
            for name, kind in kinds.items()
            if isinstance(kind, StoreKind) and kind.system is not None
        }

    # ---- requests from this process ---------------------------------------------------------

    def coordinate(
        self,
        coordinator: _engine.Coordinator,
        request: CoordinationRequest,
        context: contextvars.Context,
        future: asyncio.Future[CoordinationResult],
        decider: tuple[str, Callable[[str, str, str, str], Awaitable[Any]]] | None = None,
    ) -> None:
        """Coordinate a request in a span, which ends when `future` is done."""
        headers: dict[str, str] = {}
        trace = None
        with _logged("failed to start a span for %r", request.coordination_id):
            headers, trace = self._begin(request, context, future)
        try:
            coordinator.coordinate(request, context, future, headers, decider)
        except BaseException:
            # The error goes to the caller. End the span, since there is no result to wait for.
            if trace is not None:
                self._withdraw(request.coordination_id, trace)
            raise

    @staticmethod
    def carry_into(context: contextvars.Context) -> None:
        """Make the current span current in another context as well."""
        context.run(attach, get_current())

    @staticmethod
    def fail_current(report: Report) -> None:
        """Mark the current span as failed, even though the engine receives a normal response."""
        with _logged("failed to record %s", type(report.error).__name__):
            span = otel.get_current_span()
            fail(span, type(report.error).__qualname__, report.message)
            report.add_to(span)

    def record_in_run(self, run_id: str, report: Report) -> None:
        """Record the exception of a workflow function in the span of its run."""
        if (trace := self._traces.get(run_id)) is not None:
            with _logged("failed to record the exception of %r", run_id):
                report.add_to(trace.span)

    def context_of_run(
        self, run_id: str, started_in: contextvars.Context | None
    ) -> contextvars.Context:
        """Return a context that contains only the span of a workflow run."""
        if run_id in self._submitted:
            self.native.flush()
        context, trace = contextvars.Context(), self._traces.get(run_id)
        if trace is not None:
            context.run(attach, trace.context)
        elif started_in is not None:
            # A trace that is not sampled is still propagated.
            started_in.copy().run(self.carry_into, context)
        return context

    @contextmanager
    def call_of_run(self, task: _engine.Task) -> Iterator[None]:
        """Make the run's span current, or a new span if the task is an attempt of a step."""
        trace, span = self._traces.get(task.run_id), None
        if trace is not None and (task.kind, task.purpose) == ("step", "attempt"):
            with _logged("failed to start a span for %r", task.id):
                span = self._tracer.start_span(
                    f"{'undo' if task.is_compensation else 'step'} {task.name}",
                    trace.context,
                    attributes={
                        "unanimity.coordination.id": task.id,
                        "unanimity.attempt": task.attempt,
                    },
                )
        if trace is not None:
            attach(trace.context if span is None else set_span_in_context(span, trace.context))
        try:
            yield
        finally:
            if span is not None:
                with _logged("failed to end the span for %r", task.id):
                    span.end()

    def _begin(
        self,
        request: CoordinationRequest,
        context: contextvars.Context,
        future: asyncio.Future[CoordinationResult],
    ) -> tuple[dict[str, str], Trace | None]:
        """Return a request's trace headers, and its trace if that is recorded.

        The headers are empty outside a trace. An unsampled trace is propagated without spans.
        """
        coordination_id: Any = request.coordination_id
        if not isinstance(coordination_id, str):
            return {}, None
        within = parent_context_of(request)
        parent = otel.get_current_span(within).get_span_context()
        if parent.is_valid and not parent.trace_flags.sampled:
            return carrier_of(within), None
        if not parent.is_valid and not self.native.samples(coordination_id):
            return {}, None
        kind, name = enum_value(request.coordination_type), workflow_name_in(request)
        attributes = {
            "unanimity.coordination.id": coordination_id,
            "unanimity.coordination.type": kind,
            "unanimity.consistency_level": normalized_level(request.consistency_level),
        }
        span = self._tracer.start_span(name or f"coordinate {kind}", within, attributes=attributes)
        inside = set_span_in_context(span, within)
        context.run(attach, inside)
        if not span.is_recording():
            return carrier_of(inside), None
        trace = Trace(span, inside, is_workflow=name is not None, is_awaited=True)
        self.native.follow(coordination_id)
        self._submitted.setdefault(coordination_id, []).append(trace)
        future.add_done_callback(lambda done: self._on_result(coordination_id, trace, done))
        return carrier_of(inside), trace

    def _on_result(
        self,
        coordination_id: str,
        trace: Trace,
        future: asyncio.Future[CoordinationResult],
    ) -> None:
        if not trace.has_begun:
            self.native.flush()
        trace.is_awaited = False
        with _logged("failed to end the span for %r", coordination_id):
            if not (trace.is_workflow and trace.has_begun):
                self._end_by_future(trace, future)
            elif trace.end is not None:
                # The caller of a workflow waits only for its start, but the span covers the run.
                end_as_observed(trace, trace.end)
        if trace in self._submitted.get(coordination_id, ()):
            # The request was rejected, or it joined an open coordination, so the engine will report
            # nothing for it.
            self._withdraw(coordination_id, trace)

    def _end_by_future(self, trace: Trace, future: asyncio.Future[CoordinationResult]) -> None:
        if future.cancelled():
            # Only the wait was cancelled: the engine still reports the end of the coordination.
            if trace.end is not None:
                end_as_observed(trace, trace.end)
            return
        error = future.exception()
        if not trace.is_over:
            trace.is_over = True
            if trace.is_workflow and _is_left_open(future):
                trace.span.set_attribute("unanimity.left_open", True)
                trace.span.end()
            elif error is None:
                if trace.has_begun and _is_left_open(future):
                    trace.span.set_attribute("unanimity.left_open", True)
                end_by_result(trace.span, future.result())
            else:
                if trace.has_begun and isinstance(error, ServiceClosed):
                    trace.span.set_attribute("unanimity.left_open", True)
                code = getattr(error, "code", None) or type(error).__qualname__
                fail(trace.span, code, str(error))
                trace.span.end()

    # ---- engine observations ----------------------------------------------------------------

    def take(self, batch: Iterable[Observation]) -> None:
        """Create spans from a batch of observations."""
        for observation in batch:
            with _logged("failed to create a span for %r", observation):
                self._take(observation)

    def _take(self, observation: Observation) -> None:
        act, coordination_id, started_ns, ended_ns, *_ = observation
        trace = self._traces.get(coordination_id)
        if act == "began":
            if trace is None:
                self._began(coordination_id, started_ns, observation[-1])
        elif trace is None:
            return
        elif act == "call":
            self._call_ended(trace, observation)
        elif act == "ended":
            self._ended(coordination_id, trace, observation)
        else:
            name, attributes = name_of(act, observation[-1])
            span = self._tracer.start_span(
                name, trace.context, attributes=attributes, start_time=started_ns
            )
            set_ending(span, observation)
            span.end(end_time=ended_ns)

    def _began(self, coordination_id: str, started_ns: int, details: dict[str, Any]) -> None:
        """Assign a coordination to the call that submitted it, or else start its span."""
        submitted = self._submitted.get(coordination_id)
        if submitted and not details["is_resumed"]:
            trace = _submitter_of(details, submitted)
            self._remove_submitted(coordination_id, trace)
        else:
            trace = self._begin_external(coordination_id, started_ns, details)
        trace.has_begun = True
        if len(self._traces) >= _TRACES_MAX:
            self._abandon_trace(next(iter(self._traces)))
        self._traces[coordination_id] = trace

    def _begin_external(
        self, coordination_id: str, started_ns: int, details: dict[str, Any]
    ) -> Trace:
        """Start the span of a coordination that has no caller: recovered, or from an outbox.

        A recovered coordination starts a new trace, with a link to the previous one.
        """
        before = PROPAGATOR.extract(details, Context())
        origin = otel.get_current_span(before).get_span_context()
        is_resumed = details["is_resumed"]
        verb = "resume" if is_resumed else "coordinate"
        name = workflow_name_of(details.get("work"), details.get("function"))
        span = self._tracer.start_span(
            name or f"{verb} {details['type']}",
            Context() if is_resumed else before,
            links=[Link(origin)] if is_resumed and origin.is_valid else None,
            attributes={
                "unanimity.coordination.id": coordination_id,
                "unanimity.coordination.type": details["type"],
                "unanimity.resumed": is_resumed,
            },
            start_time=started_ns,
        )
        return Trace(span, set_span_in_context(span, Context()), is_workflow=name is not None)

    def call_starts(
        self,
        context: contextvars.Context | None,
        coordination_id: str,
        call: str,
        store: str,
        operation: str | None,
        started_ns: int,
    ) -> tuple[contextvars.Context | None, dict[str, str]]:
        """Start the span of a call to a Python store.

        Returns the context for the call, and the W3C headers for its metadata.
        """
        trace = self._traces.get(coordination_id)
        if trace is None:
            return context, {}
        span = self._call_span(trace, call, store, operation, started_ns)
        trace.calls.setdefault((call, store, operation), deque()).append(span)
        context = contextvars.Context() if context is None else context.copy()
        inside = context.run(set_span_in_context, span)
        context.run(attach, inside)
        context.run(CALL_SPAN.set, span)
        return context, carrier_of(inside)

    def _call_span(
        self, trace: Trace, call: str, store: str, operation: str | None, started_ns: int
    ) -> Span:
        attributes: dict[str, str] = {"unanimity.store.name": store}
        if operation is not None:
            attributes["unanimity.operation.id"] = operation
        system = self._systems.get(store)
        if system is not None:
            attributes["db.system.name"] = system
        phase = self._phase(trace, call, started_ns)
        return self._tracer.start_span(
            f"{call} {store}",
            phase.context,
            kind=SpanKind.CLIENT,
            attributes=attributes,
            start_time=started_ns,
        )

    def _phase(self, trace: Trace, call: str, started_ns: int) -> Phase:
        phase = trace.phases.get(call)
        if phase is None:
            for before in trace.phases.values():
                before.close()
            span = self._tracer.start_span(
                f"{call} phase",
                trace.context,
                attributes={"unanimity.phase": call},
                start_time=started_ns,
            )
            context = set_span_in_context(span, trace.context)
            phase = trace.phases[call] = Phase(span, context, started_ns, started_ns)
        return phase

    def _call_ended(self, trace: Trace, observation: Observation) -> None:
        _, _, started_ns, ended_ns, *_, details = observation
        call, store, operation = details["call"], details["store"], details.get("operation")
        waiting = trace.calls.get((call, store, operation))
        if waiting:
            span = waiting.popleft()
        else:
            span = self._call_span(trace, call, store, operation, started_ns)
        if "attempt" in details:
            span.set_attribute("unanimity.attempt", details["attempt"])
        set_ending(span, observation)
        span.end(end_time=ended_ns)
        phase = self._phase(trace, call, started_ns)
        phase.ended_ns = max(phase.ended_ns, ended_ns)

    def _ended(self, coordination_id: str, trace: Trace, observation: Observation) -> None:
        del self._traces[coordination_id]
        if trace.is_awaited:
            trace.end = observation
        else:
            end_as_observed(trace, observation)
        close(trace, observation[3])

    # ---- open traces ------------------------------------------------------------------------

    def _remove_submitted(self, coordination_id: str, trace: Trace) -> None:
        self._submitted[coordination_id].remove(trace)
        if not self._submitted[coordination_id]:
            del self._submitted[coordination_id]

    def _withdraw(self, coordination_id: str, trace: Trace) -> None:
        """End the trace of a call for which no coordination has begun."""
        self._remove_submitted(coordination_id, trace)
        if coordination_id not in self._traces and coordination_id not in self._submitted:
            self.native.forget(coordination_id)
        _leave_open(coordination_id, trace)

    def _abandon_trace(self, coordination_id: str) -> None:
        self.native.forget(coordination_id)
        _leave_open(coordination_id, self._traces.pop(coordination_id))

    def close(self) -> None:
        """End the open spans. The next service resumes their coordinations."""
        self.native.flush()
        for coordination_id in list(self._traces):
            self._abandon_trace(coordination_id)
        for coordination_id, traces in list(self._submitted.items()):
            for trace in list(traces):
                self._withdraw(coordination_id, trace)
