"""The spans of coordinations, as exported by the OpenTelemetry SDK, and trace propagation."""

from __future__ import annotations

import asyncio
import json
import sqlite3
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, Span, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

from ledger import Ledger, request
from servers.event_bus_backends import KINDS, bus_source, make_bus
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    JournalEventBus,
    OperationRequest,
    OperationResult,
    Participant,
    PrepareResult,
    Saga,
    TransactionState,
    durable,
)
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.stores import MemoryStore, SqliteStore
from user_code.own_listeners import Bus
from waiting import until

Make = Callable[..., CoordinationService]
ALWAYS = {"monitoring": {"distributed_tracing_enabled": True, "trace_sampling_rate": 1.0}}
NEVER = {"monitoring": {"distributed_tracing_enabled": True, "trace_sampling_rate": 0.0}}


class Spans:
    """The exported spans."""

    def __init__(self) -> None:
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))

    def all(self) -> tuple[ReadableSpan, ...]:
        return self.exporter.get_finished_spans()

    def named(self, name: str) -> list[ReadableSpan]:
        """The spans with this name, by start time. They may end in another order."""
        found = (span for span in self.all() if span.name == name)
        return sorted(found, key=lambda span: span.start_time or 0)

    def one(self, name: str) -> ReadableSpan:
        (span,) = [span for span in self.all() if span.name == name]
        return span

    def tree(self, root: ReadableSpan) -> list[str]:
        """The names of a span's descendants, by start time and indented by depth."""
        return self.trees([root])[0]

    def trees(self, roots: list[ReadableSpan]) -> list[list[str]]:
        children = defaultdict(list)
        for span in sorted(self.all(), key=lambda span: (span.start_time or 0, span.name)):
            children[span.parent and span.parent.span_id].append(span)

        def below(parent: ReadableSpan, indent: str) -> Iterator[str]:
            for span in children[parent.context.span_id]:
                yield indent + span.name
                yield from below(span, indent + "  ")

        return [list(below(root, "")) for root in roots]


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[Spans]:
    spans = Spans()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", spans.provider)
    yield spans
    spans.provider.shutdown()


def traceparent(span: ReadableSpan) -> str:
    context = span.context
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


def attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


class Watcher(Ledger):
    """A store that creates its own span in each call."""

    async def prepare_transaction(self, request: Any) -> PrepareResult:
        with trace.get_tracer("store").start_as_current_span("in prepare"):
            await asyncio.sleep(0)
        return await super().prepare_transaction(request)

    async def commit_transaction(self, transaction_id: str) -> Any:
        with trace.get_tracer("store").start_as_current_span("in commit"):
            return await super().commit_transaction(transaction_id)


def test_a_commit_is_a_tree_of_spans_below_its_callers(
    make_service: Make, spans: Spans, tmp_path: Path
) -> None:
    left = Watcher("left")
    right = SqliteStore(str(tmp_path / "right.db"))
    operations = [
        {"store": "left", "type": "put", "key": "k", "value": 1},
        {"store": "right", "type": "execute", "statement": "CREATE TABLE t (x)"},
    ]

    async def scenario() -> None:
        async with make_service({"left": left, "right": right}, config=ALWAYS) as service:
            with trace.get_tracer("app").start_as_current_span("caller"):
                asked = request("t1", operations=operations, consistency_level="strong")
                result = await service.coordinate_transaction(asked)
            assert result.success

    asyncio.run(scenario())
    assert spans.tree(spans.one("caller"))[0] == "coordinate two_phase_commit"
    whole = spans.one("coordinate two_phase_commit")
    names = spans.tree(whole)
    # The native store creates no spans itself, and its call is reported after it ends.
    assert [name for name in names if not name.startswith(" ")] == [
        "acquire locks",
        "record begin",
        "prepare phase",
        "record decision",
        "commit phase",
    ]
    assert sorted(spans.tree(spans.one("prepare phase"))) == [
        "  in prepare",
        "prepare left",
        "prepare right",
    ]
    assert spans.tree(spans.one("prepare left")) == ["in prepare"]
    assert spans.tree(spans.one("commit left")) == ["in commit"]
    assert all(span.status.status_code is StatusCode.UNSET for span in spans.all())
    assert len({span.context.trace_id for span in spans.all()}) == 1
    assert attributes(whole) == {
        "unanimity.coordination.id": "t1",
        "unanimity.coordination.type": "two_phase_commit",
        "unanimity.consistency_level": "strong",
        "unanimity.outcome": "committed",
        "unanimity.state": "committed",
    }
    asked = spans.one("prepare right")
    assert (asked.kind, attributes(asked)) == (
        SpanKind.CLIENT,
        {
            "unanimity.store.name": "right",
            "db.system.name": "sqlite",
            "unanimity.attempt": 1,
            "unanimity.ending": "done",
        },
    )
    assert left.requests[0].metadata == {"traceparent": traceparent(spans.one("prepare left"))}


def test_an_abort_identifies_the_store_that_caused_it(make_service: Make, spans: Spans) -> None:
    left, right = Ledger("left"), Ledger("right")
    right.answer = PrepareResult("right", "ABORT", "no money")

    async def scenario() -> None:
        async with make_service({"left": left, "right": right}, config=ALWAYS) as service:
            assert not (await service.coordinate_transaction(request("t1"))).success
            right.answer = LookupError("the disk is gone")
            assert not (await service.coordinate_transaction(request("t2"))).success

    asyncio.run(scenario())
    first, second = spans.named("coordinate two_phase_commit")
    assert first.status.status_code is StatusCode.ERROR
    assert "no money" in (first.status.description or "")
    assert attributes(first)["error.type"] == "transaction.aborted.vote"
    assert attributes(first)["unanimity.outcome"] == "aborted"
    assert first.parent is None and second.parent is None
    refused, raised = (s for s in spans.all() if s.name == "prepare right")
    assert attributes(refused)["error.type"] == "store.refused"
    assert refused.status.description == "no money"
    assert attributes(raised)["error.type"] == "store.unknown"
    assert "LookupError: the disk is gone" in (raised.status.description or "")
    phase, *calls = spans.tree(first)[-3:]
    assert (phase, sorted(calls)) == ("abort phase", ["  abort left", "  abort right"])
    fine = next(s for s in spans.all() if s.name == "prepare left")
    assert fine.status.status_code is StatusCode.UNSET


class Steps:
    """Executes operations. Those of type "fail" fail permanently."""

    def __init__(self) -> None:
        self.requests: list[OperationRequest] = []

    async def execute_operation(self, asked: OperationRequest) -> OperationResult:
        self.requests.append(asked)
        if asked.operation["type"] == "fail":
            return OperationResult("steps", "FAILED", error_message="sold out", retryable=False)
        return OperationResult("steps", "SUCCESS")

    async def compensate_operation(self, asked: OperationRequest) -> OperationResult:
        self.requests.append(asked)
        return OperationResult("steps", "SUCCESS")


def test_a_compensated_saga_has_a_phase_for_each_direction(
    make_service: Make, spans: Spans
) -> None:
    steps = Steps()
    saga = request(
        "s1",
        "steps",
        coordination_type=CoordinationType.SAGA_ORCHESTRATION,
        consistency_level="session",
        operations=[
            {
                "store": "steps",
                "type": "book",
                "operation_id": "book",
                "compensation": {"type": "cancel"},
            },
            {
                "store": "steps",
                "type": "fail",
                "operation_id": "pay",
                "depends_on": ["book"],
                "compensation": None,
            },
        ],
    )

    async def scenario() -> None:
        async with make_service({"steps": steps}, config=ALWAYS) as service:
            result = await service.coordinate_transaction(saga)
            assert result.final_state is TransactionState.ABORTED, result.error_message

    asyncio.run(scenario())
    whole = spans.one("coordinate saga_orchestration")
    phases = [name for name in spans.tree(whole) if "record" not in name]
    assert phases == [
        "execute phase",
        "  execute steps",
        "  execute steps",
        "compensate phase",
        "  compensate steps",
    ]
    calls = sorted(
        (s for s in spans.all() if s.kind is SpanKind.CLIENT), key=lambda s: s.start_time or 0
    )
    told = [attributes(call)["unanimity.operation.id"] for call in calls]
    assert told == ["book", "pay", "book"]
    assert [call.status.description for call in calls] == [None, "sold out", None]
    # Each request carries its own call's span.
    carried = [asked.metadata["traceparent"] for asked in steps.requests]
    assert carried == [traceparent(call) for call in calls]


def test_unsampled_requests_have_no_spans_and_a_parent_decides_sampling(
    make_service: Make, spans: Spans
) -> None:
    left = Ledger("left")
    unsampled = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00"

    async def scenario() -> None:
        async with make_service({"left": left}, config=NEVER) as service:
            await service.coordinate_transaction(request("alone", "left"))
            assert spans.all() == () and left.requests[-1].metadata == {}
            dark = trace.SpanContext(1, 2, is_remote=True, trace_flags=trace.TraceFlags(0))
            context = trace.set_span_in_context(trace.NonRecordingSpan(dark))
            with trace.get_tracer("app").start_as_current_span("unsampled", context):
                await service.coordinate_transaction(request("inside", "left"))
            given = {"traceparent": unsampled}
            await service.coordinate_transaction(request("named", "left", metadata=given))
            assert spans.all() == ()
            with trace.get_tracer("app").start_as_current_span("sampled"):
                await service.coordinate_transaction(request("sampled", "left"))
            named = {"traceparent": unsampled[:-1] + "1"}
            await service.coordinate_transaction(request("remote", "left", metadata=named))
            record = await service.describe("remote")
            assert record is not None and record.metadata == named

    asyncio.run(scenario())
    inside, remote = spans.named("coordinate two_phase_commit")
    assert inside.parent is not None
    assert inside.parent.span_id == spans.one("sampled").context.span_id
    assert remote.parent is not None
    assert remote.parent.span_id == 0xB7AD6B7169203331


def test_sampling_is_determined_by_the_coordination_id(make_service: Make, spans: Spans) -> None:
    half = {"monitoring": {"distributed_tracing_enabled": True, "trace_sampling_rate": 0.5}}

    async def scenario(journal: str) -> set[Any]:
        spans.exporter.clear()
        service = make_service({"left": MemoryStore()}, config=half, journal=journal)
        async with service:
            for number in range(60):
                asked = request(f"order-{number}", "left", consistency_level="session")
                assert (await service.coordinate_transaction(asked)).success
            # No state is kept for finished coordinations.
            await until(lambda: service._tracing._traces == {})
        whole = [s for s in spans.all() if s.name == "coordinate two_phase_commit"]
        return {attributes(span)["unanimity.coordination.id"] for span in whole}

    first = asyncio.run(scenario("memory:"))
    assert 18 < len(first) < 42
    # Another process would sample the same ids.
    assert asyncio.run(scenario("memory:")) == first


def test_a_resumed_coordination_has_a_new_trace_linked_to_the_old_one(
    make_service: Make, spans: Spans
) -> None:
    left, right = Ledger("left"), Ledger("right")
    right.commit_answer = LookupError("away")
    quick = {**ALWAYS, "timeouts": {"commit_phase_timeout_seconds": 1}}

    async def leave() -> None:
        service = make_service({"left": left, "right": right}, config=quick)
        await service.start()
        asked = request("t1", consistency_level="eventual")
        result = await service.coordinate_transaction(asked)
        assert result.success and result.final_state is TransactionState.COMMITTING
        await service.close(timeout=0)

    async def go_on() -> None:
        right.commit_answer = None
        async with make_service({"left": left, "right": right}, config=quick) as service:
            assert (await service.wait_for("t1", 30)).final_state is TransactionState.COMMITTED

    asyncio.run(leave())
    before = spans.one("coordinate two_phase_commit")
    spans.exporter.clear()
    asyncio.run(go_on())
    resumed = spans.one("resume two_phase_commit")
    assert resumed.parent is None
    assert resumed.context.trace_id != before.context.trace_id
    (link,) = resumed.links
    assert (link.context.trace_id, link.context.span_id) == (
        before.context.trace_id,
        before.context.span_id,
    )
    assert attributes(resumed)["unanimity.resumed"] is True
    assert "  commit right" in spans.tree(resumed)
    assert resumed.status.status_code is StatusCode.UNSET


def test_a_request_that_is_repeated_in_another_trace_is_the_same(
    make_service: Make, spans: Spans
) -> None:
    async def scenario() -> None:
        async with make_service({"left": Ledger("left")}, config=ALWAYS) as service:
            for _ in range(2):
                with trace.get_tracer("app").start_as_current_span("caller"):
                    result = await service.coordinate_transaction(request("t1", "left"))
                assert result.success, result
            other = await service.coordinate_transaction(
                request("t1", "left", metadata={"who": "me"})
            )
            assert other.code == "request.conflict"
            record = await service.describe("t1")
            assert record is not None
            await until(lambda: len(spans.named("coordinate two_phase_commit")) == 3)
            first, *_ = spans.named("coordinate two_phase_commit")
            assert record.metadata == {"traceparent": traceparent(first)}

    asyncio.run(scenario())
    outcomes = [
        attributes(span)["unanimity.outcome"] for span in spans.named("coordinate two_phase_commit")
    ]
    assert outcomes == ["committed", "committed", "refused"]


async def test_each_call_has_one_span_though_repeats_overlap_the_end_of_a_coordination(
    make_service: Make, spans: Spans
) -> None:
    ids, callers, repeats = [f"t{number}" for number in range(40)], 3, 3

    async def call(id: str) -> None:
        for _ in range(repeats):
            with trace.get_tracer("app").start_as_current_span("caller"):
                assert (await service.coordinate_transaction(request(id, "left"))).success

    async with make_service({"left": Ledger("left")}, config=ALWAYS) as service:
        for id in ids:
            await asyncio.gather(*(call(id) for _ in range(callers)))
        await until(lambda: not service._tracing._traces and not service._tracing._submitted)
    trees = spans.trees(spans.named("caller"))
    assert len(trees) == len(ids) * callers * repeats
    for tree in trees:
        names = [name.strip() for name in tree]
        assert names.count("coordinate two_phase_commit") == 1, tree
        assert names.count("record begin") <= 1, tree
    assert sum("    commit left" in tree for tree in trees) == len(ids)
    exported = {span.context.span_id for span in spans.all()}
    assert all(span.parent is None or span.parent.span_id in exported for span in spans.all())


async def test_the_span_of_a_repeat_ends_if_its_caller_is_cancelled(
    make_service: Make, spans: Spans
) -> None:
    is_preparing, may_vote = asyncio.Event(), asyncio.Event()

    class Slow(Ledger):
        async def prepare_transaction(self, request: Any) -> PrepareResult:
            is_preparing.set()
            await may_vote.wait()
            return await super().prepare_transaction(request)

    async with make_service({"left": Slow("left")}, config=ALWAYS) as service:
        first = asyncio.create_task(service.coordinate_transaction(request("t1", "left")))
        await is_preparing.wait()
        repeat = asyncio.create_task(service.coordinate_transaction(request("t1", "left")))
        await asyncio.sleep(0)
        repeat.cancel()
        await asyncio.wait([repeat])
        may_vote.set()
        assert (await first).success
    original, repeated = spans.named("coordinate two_phase_commit")
    assert attributes(original)["unanimity.outcome"] == "committed"
    assert attributes(repeated)["unanimity.left_open"] is True


async def test_a_repeat_right_after_a_restart_leaves_the_recovery_its_own_trace(
    make_service: Make, spans: Spans
) -> None:
    ids = [f"t{number}" for number in range(20)]
    committing, may_commit = set(), asyncio.Event()

    class Slow(Ledger):
        async def commit_transaction(self, transaction_id: str) -> Any:
            committing.add(transaction_id)
            await may_commit.wait()
            return await super().commit_transaction(transaction_id)

    def call_all(service: CoordinationService) -> asyncio.Future[Any]:
        calls = (service.coordinate_transaction(request(id, "left")) for id in ids)
        return asyncio.gather(*calls, return_exceptions=True)

    stores = {"left": Slow("left")}
    first = make_service(stores, config=ALWAYS)
    interrupted = call_all(first)
    await until(lambda: len(committing) == len(ids))
    await first.close(timeout=0)
    await interrupted
    originals = spans.named("coordinate two_phase_commit")
    assert [attributes(span).get("unanimity.left_open") for span in originals] == [True] * len(ids)
    may_commit.set()
    async with make_service(stores, config=ALWAYS) as second:
        assert all(result.success for result in await call_all(second))
    resumed = spans.named("resume two_phase_commit")
    assert {link.context.span_id for span in resumed for link in span.links} == {
        span.context.span_id for span in originals
    }
    assert all("  commit left" in spans.tree(span) for span in resumed)


def test_the_steps_of_a_choreographed_saga_are_in_its_callers_trace(
    spans: Spans, tmp_path: Path
) -> None:
    operations = [
        {"store": "a", "type": "do", "operation_id": "first", "emits": "A", "compensation": None},
        {"store": "b", "type": "do", "operation_id": "second", "on": "A", "compensation": None},
    ]
    kind = CoordinationType.SAGA_CHOREOGRAPHY
    saga = CoordinationRequest("c1", kind, ["a", "b"], operations, 30)
    stops = {"a": Steps(), "b": Steps()}

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            bus = await stack.enter_async_context(JournalEventBus(tmp_path / "shared.db"))
            for name, steps in stops.items():
                host = CoordinationService(
                    {name: steps}, event_bus=bus, journal=tmp_path / f"{name}.db", config=NEVER
                )
                await stack.enter_async_context(host)
            caller = CoordinationService(
                {}, event_bus=bus, journal=tmp_path / "caller.db", config=ALWAYS
            )
            await stack.enter_async_context(caller)
            result = await caller.coordinate_transaction(saga)
            assert result.success, result.error_message

    asyncio.run(scenario())
    whole = spans.one("coordinate saga_choreography")
    hosted = [s for s in spans.all() if s.name == "coordinate saga_orchestration"]
    parents = [span.parent.span_id for span in hosted if span.parent]
    assert parents == [whole.context.span_id] * 2
    assert {span.context.trace_id for span in spans.all()} == {whole.context.trace_id}
    for name, steps in stops.items():
        carried = {"traceparent": traceparent(spans.one(f"execute {name}"))}
        assert [asked.metadata for asked in steps.requests] == [carried]


def test_the_span_of_a_cancelled_call_ends_with_the_coordination(
    make_service: Make, spans: Spans
) -> None:
    left = Ledger("left")

    async def scenario() -> None:
        left.gate = asyncio.Event()
        async with make_service({"left": left}, config=ALWAYS) as service:
            asked = asyncio.create_task(service.coordinate_transaction(request("t1", "left")))
            while not left.calls:
                await asyncio.sleep(0)
            asked.cancel()
            await asyncio.wait([asked])
            assert "coordinate two_phase_commit" not in [span.name for span in spans.all()]
            left.gate.set()
            assert (await service.wait_for("t1", 30)).success

    asyncio.run(scenario())
    whole = spans.one("coordinate two_phase_commit")
    assert attributes(whole)["unanimity.outcome"] == "committed"
    assert "unanimity.left_open" not in attributes(whole)


class Raises(SpanProcessor):
    def __init__(self, when: str) -> None:
        self.when = when

    def on_start(self, span: Span, parent_context: Any = None) -> None:
        if self.when == "begins":
            raise LookupError("a processor of the user's")

    def on_end(self, span: ReadableSpan) -> None:
        if self.when == "ends":
            raise LookupError("a processor of the user's")


@pytest.mark.parametrize("when", ["begins", "ends"])
def test_a_processor_that_raises_changes_no_outcome(
    when: str, make_service: Make, spans: Spans, caplog: pytest.LogCaptureFixture
) -> None:
    # The SDK catches the errors of processors that are added to its own.
    spans.provider._active_span_processor = Raises(when)

    async def scenario() -> None:
        async with make_service({"left": Ledger("left")}, config=ALWAYS) as service:
            assert (await service.coordinate_transaction(request("t1", "left"))).success
            refused = await service.coordinate_transaction(request("t2", "nowhere"))
            assert refused.code == "request.unknown_store"

    asyncio.run(scenario())
    assert any(record.name == "unanimity.tracing" for record in caplog.records)


def test_every_span_is_ended_when_the_service_closes(make_service: Make, spans: Spans) -> None:
    begun: list[Span] = []

    class Counts(SpanProcessor):
        def on_start(self, span: Span, parent_context: Any = None) -> None:
            begun.append(span)

    spans.provider.add_span_processor(Counts())
    left = Ledger("left")

    async def scenario() -> None:
        left.gate = asyncio.Event()
        service = make_service({"left": left}, config=ALWAYS)
        await service.start()
        asked = asyncio.create_task(service.coordinate_transaction(request("t1", "left")))
        while not left.calls:
            await asyncio.sleep(0)
        await service.close(timeout=0)
        left.gate.set()
        await asyncio.wait([asked])

    asyncio.run(scenario())
    assert len(spans.all()) == len(begun) > 2


PROGRAM = """
import asyncio, logging, sys
sys.modules["opentelemetry"] = None
from unanimity import CoordinationService, CoordinationRequest, CoordinationType
from unanimity.stores import MemoryStore
logging.basicConfig(stream=sys.stdout, format="%(levelname)s %(name)s %(message)s")
async def main():
    for number in range(2):
        service = CoordinationService({"m": MemoryStore()}, journal="memory:", config=CONFIG)
        async with service, service.transaction() as tx:
            tx.add("m", "put", key="k", value=1)
        print(tx.result.outcome.value)
asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("config", "warnings"),
    [("{}", 0), ('{"monitoring": {"distributed_tracing_enabled": True}}', 1)],
)
def test_a_missing_package_warns_once_if_tracing_is_enabled(
    config: str, warnings: int, tmp_path: Path
) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", f"CONFIG = {config}\n{PROGRAM}"],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        timeout=120,
    )
    assert (done.returncode, done.stderr) == (0, "")
    lines = done.stdout.splitlines()
    told = [line for line in lines if "unanimity[otel]" in line]
    assert lines.count("committed") == 2 and len(told) == warnings == len(lines) - 2
    assert all(line.startswith("WARNING unanimity.tracing ") for line in told)


def test_a_run_and_its_steps_have_their_names_and_waiting_is_no_error(
    spans: Spans, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 0.01)
    tracer = trace.get_tracer("shop")

    @durable.step
    async def reserve() -> None:
        pass

    @durable.step(max_retries=0)
    async def ship() -> None:
        raise RuntimeError("no van")

    @durable.workflow
    async def order() -> None:
        with tracer.start_as_current_span("in the function"):
            await reserve()
        await durable.receive("payment", timeout_seconds=50 if durable.run_id() == "b" else None)
        with suppress(RuntimeError):
            await ship()

    async def main() -> None:
        service = CoordinationService(
            {}, config=ALWAYS, journal=tmp_path / "journal.db", workflows=[order]
        )
        async with service:
            asleep = await service.start_workflow(order, id="a")
            while service._workflows.drivers:
                await asyncio.sleep(0.01)
            await asleep.send("payment")
            await asleep.result()
            # This run is still waiting in the process when the service closes.
            await service.start_workflow(order, id="b")

    asyncio.run(asyncio.wait_for(main(), 60))
    runs = [span for span in spans.all() if span.name == "workflow order"]
    first, woken, closed = sorted(runs, key=lambda span: span.start_time)
    below = [name.strip() for name in spans.tree(first)]
    assert "in the function" in below and "step reserve" in below
    assert "step ship" in [name.strip() for name in spans.tree(woken)]
    assert [span.attributes.get("unanimity.left_open") for span in (first, woken, closed)] == [
        True,
        None,
        True,
    ]
    failed = [span for span in spans.all() if span.status.status_code is StatusCode.ERROR]
    assert [(span.name, span.status.description) for span in failed] == [("step ship", "no van")]


async def test_exceptions_are_recorded_in_the_spans_of_steps_runs_and_sagas(
    make_service: Make, spans: Spans
) -> None:
    def connect() -> None:
        raise ValueError("postgresql://shop:" + "hunter2" + "@db")

    shop = Participant("shop")
    shop.step(connect)
    step = durable.step(max_retries=0)(connect)

    @durable.workflow
    async def order() -> None:
        await step()

    async with make_service({"shop": shop}, config=ALWAYS, workflows=[order]) as service:
        await service.wait_for((await service.start_workflow(order)).id)
        saga = Saga()
        saga.step("shop", "connect", compensation=None, max_retries=0)
        await saga.run(service)
    for name in ("step connect", "workflow order", "execute shop"):
        (event,) = spans.one(name).events
        assert (event.name, event.attributes["exception.type"]) == ("exception", "ValueError")
        assert "in connect" in event.attributes["exception.stacktrace"]
        assert "shop:hunter2" not in spans.one(name).to_json()


def current_trace() -> int:
    return trace.get_current_span().get_span_context().trace_id


async def test_the_outbox_continues_the_trace_unless_the_request_names_one(
    spans: Spans, make_service: Make, tmp_path: Path
) -> None:
    seen: dict[str, int] = {}
    mails = Participant("mails")
    mails.operation("put")(lambda request: seen.update({request.transaction_id: current_trace()}))
    rows = SqliteStore(tmp_path / "rows.db", serves_outbox=True)
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    named = {"traceparent": f"00-{42:032x}-{1:016x}-01"}
    async with make_service({"rows": rows, "mails": mails}, config=NEVER):
        with (
            trace.get_tracer("shop").start_as_current_span("POST"),
            closing(sqlite3.connect(tmp_path / "rows.db")) as connection,
            connection,
        ):
            expected = {"own": current_trace(), "named": 42}
            for id, metadata in (("own", {}), ("named", named)):
                sent = request(id, "mails", coordination_type=kind, metadata=metadata)
                await rows.outbox(connection, sent)
        await until(lambda: len(seen) == 2)
    assert seen == expected


@pytest.mark.parametrize("kind", KINDS)
async def test_handlers_continue_the_trace_and_receive_the_event_unchanged(
    kind: str, spans: Spans, request: pytest.FixtureRequest
) -> None:
    traced, plain = ({"type": "PAID", "event_id": id} for id in ("traced", "plain"))
    in_thread: list[object] = []
    on_loop: list[object] = []

    async def fail(event: dict[str, Any]) -> None:
        on_loop.append((event, current_trace()))
        raise ValueError("no template")

    async def parked() -> bool:
        return [it.event for it in await bus.parked()] == [traced, plain]

    async with make_bus(bus_source(kind, request)) as bus:
        await bus.subscribe("PAID", lambda event: in_thread.append((event, current_trace())))
        await bus.subscribe("PAID", fail, group="mail", attempts=1)
        with trace.get_tracer("shop").start_as_current_span("POST"):
            expected = [(dict(traced), current_trace()), (plain, 0)]
            await bus.publish_event(traced)
        await bus.publish_event(plain)
        await until(lambda: len(in_thread) == 2)
        await until(parked)
    assert in_thread == on_loop == expected


async def test_the_events_of_a_request_continue_its_trace_only_on_a_built_in_bus(
    spans: Spans, make_service: Make, tmp_path: Path
) -> None:
    seen: list[int] = []
    custom = Bus()
    sent = request("saga", "left", coordination_type=CoordinationType.SAGA_CHOREOGRAPHY)
    sent.operations[0].update(emits="STORED", compensation=None)
    async with JournalEventBus(tmp_path / "journal.db") as bus:
        for kind in ("STORED", "COORDINATION_COMPLETED"):
            await bus.subscribe(kind, lambda event: seen.append(current_trace()))
        with trace.get_tracer("shop").start_as_current_span("POST"):
            for given, work in ((bus, sent), (custom, request("other", "left"))):
                async with make_service({"left": MemoryStore()}, event_bus=given) as service:
                    assert await service.coordinate_transaction(work)
            await until(lambda: len(seen) == 3)
            assert set(seen) == {current_trace()}
    assert "unanimity.trace" not in await custom.next()


async def test_subclasses_and_other_readers_of_a_bus_see_no_trace_in_an_event(
    spans: Spans, make_service: Make, tmp_path: Path
) -> None:
    published = []

    class Logged(JournalEventBus):
        async def publish_event(self, event: dict[str, Any]) -> None:
            published.append(event)

    event = {"type": "PAID", "event_id": "traced"}
    with trace.get_tracer("shop").start_as_current_span("POST"):
        async with Logged(tmp_path / "journal.db") as bus:
            await JournalEventBus.publish_event(bus, event)
            async with make_service({"left": MemoryStore()}, event_bus=bus) as service:
                assert await service.coordinate_transaction(request("t", "left"))
                await until(lambda: published)
    assert "traceparent" not in str(published)
    with closing(sqlite3.connect(tmp_path / "journal.db-bus")) as connection:
        assert json.loads(connection.execute("SELECT body FROM bus_events").fetchone()[0]) == event


async def test_nats_carries_the_trace_next_to_the_body(
    spans: Spans, nats: Any, request: pytest.FixtureRequest
) -> None:
    event = {"type": "PAID", "event_id": "outside"}
    reader, writer = await asyncio.open_connection("127.0.0.1", nats.port)
    with closing(writer), trace.get_tracer("shop").start_as_current_span("POST"):
        writer.write(b"CONNECT {}\r\nSUB > 1\r\nPING\r\n")
        await reader.readuntil(b"PONG")
        async with make_bus(bus_source("nats", request)) as bus:
            await bus.publish_event(event)
        envelope = await anext(json.loads(it) async for it in reader if b'"outside"' in it)
    assert envelope["body"] == event
