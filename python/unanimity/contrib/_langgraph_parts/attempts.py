"""Tracks the attempts of LangGraph's nodes and tasks through LangChain's callbacks.

A checkpointer is not notified when an attempt starts, is retried or is cancelled, and a node's
config outlives the node in any background tasks that it starts. Callbacks report all these events
as they happen. Invariant: a store call is attributed to an attempt only while that attempt is
running; a call that cannot be attributed is written through.

It also keeps the inputs of nodes until their checkpoints have been serialized. LangGraph passes a
checkpoint to the checkpointer only once the previous one is stored. By then, later nodes may have
changed the objects in it. Invariant: a checkpoint is serialized as its values were before those
nodes started.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, field
from enum import Enum, auto
from types import FrameType
from typing import Any, Protocol
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.tracers.context import register_configure_hook
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.errors import GraphBubbleUp, ParentCommand
from langgraph.runtime import Runtime
from langgraph.types import Send

from ..._base.contexts import contextmanager
from ..._engine import copy_value
from ..._values.capture import copy_with_class

# `check.py` verifies these names, and the others that LangGraph does not document.
_DURABILITY = "__pregel_durability"
STATUS_CHANNELS = ("__error__", "__error_source_node__", "__interrupt__", "__resume__")
"""A task that has written only to these channels has not finished, and will run again."""
# Runs that execute no node never report their end, so the oldest entries are evicted.
_PROGRESS_MAX = 10_000
# The number of stack frames between the function that starts a run and our callback.
_CALLBACK_DEPTH_MAX = 10


class Outcome(Enum):
    """The state of an attempt."""

    RUNNING = auto()
    SUCCEEDED = auto()
    FAILED = auto()
    """The attempt raised, was interrupted or was cancelled."""
    RECORDED = auto()
    """The checkpointer has received the attempt's result."""


class Buffered(Protocol):
    """A buffered write."""

    def drop(self) -> None:
        """Remove the write from its buffer."""


@dataclass(eq=False)
class GraphRun:
    """One invocation of a graph or subgraph."""

    thread: str
    namespace: str
    parent: Attempt | None
    """The attempt that invoked the subgraph."""
    attempts: dict[str, Attempt] = field(default_factory=dict)
    """The latest attempt of each task, by the task's namespace."""
    run_ids: list[UUID] = field(default_factory=list)
    deferred: list[Attempt] = field(default_factory=list)
    """In a top-level run, the recorded attempts whose writes are waiting for an earlier checkpoint.
    """

    def lineage(self) -> Iterator[GraphRun]:
        """Yield this run and its enclosing runs, innermost first."""
        yield self
        if self.parent is not None:
            yield from self.parent.graph.lineage()


@dataclass(eq=False)
class Attempt:
    """One attempt to run a node or a `@task`."""

    graph: GraphRun
    run_id: UUID
    namespace: str
    outcome: Outcome = Outcome.RUNNING
    is_result_stored: bool = False
    owner: Attempt | None = None
    """The attempt whose result includes this one's, if LangGraph does not store it separately."""
    writes: list[Any] = field(default_factory=list)
    """The buffered writes of this attempt and of the attempts that it owns."""
    checkpointed: set[str] = field(default_factory=set)
    """The namespaces of its subgraphs that use the checkpointer."""
    checkpoints: dict[str, str] = field(default_factory=dict)
    """The checkpoint that each enclosing graph is running from, by namespace. Set by the first
    write.
    """

    def is_settled_by(self, task: str) -> bool:
        """Whether this attempt will not run again once the result of `task` is stored.

        This includes finished tasks that `task` called, whose own results may be stored later.
        """
        is_finished = self.outcome in (Outcome.SUCCEEDED, Outcome.RECORDED) and self.owner is None
        return self.namespace.endswith(f":{task}") or (
            is_finished and f":{task}|" in self.namespace
        )

    def owners(self) -> Iterator[Attempt]:
        """Yield this attempt and its owners, innermost first."""
        yield self
        if self.owner is not None:
            yield from self.owner.owners()

    def discard(self) -> None:
        """Drop the attempt's buffered writes."""
        writes: list[Buffered] = self.writes
        for write in writes:
            write.drop()
        self.writes = []


class Tracker(BaseCallbackHandler):  # type: ignore[misc, unused-ignore]
    """Tracks the graph runs in this process."""

    run_inline = True
    raise_error = True
    ignore_llm = ignore_chat_model = ignore_retry = ignore_custom_event = True

    def __init__(self) -> None:
        """Start with no runs."""
        # Reentrant, because the garbage collector can end an abandoned stream at any time.
        self.lock = threading.RLock()
        """Guards the attempts and buffers, which nodes access from many threads."""
        self._graphs: dict[UUID, GraphRun] = {}
        # The enclosing attempt of each LangChain run.
        self._attempts: dict[UUID, Attempt] = {}
        # The latest stored checkpoint of each running graph, by thread and namespace.
        self._progress: dict[tuple[str, str], str] = {}
        # The id of the store that holds each running graph's checkpoints, by the same key.
        self._stores: dict[tuple[str, str], int] = {}
        # The running graphs with `durability="exit"`.
        self._stored_at_exit: set[tuple[str, str]] = set()
        self._inputs: dict[tuple[str, str], NodeInputs] = {}

    def __reduce__(self) -> str:
        # A config contains its handlers, and applications copy and pickle configs, so pickle by
        # name.
        return "TRACKER"

    # ---- callbacks ------------------------------------------------------------------------------

    def on_chain_start(self, serialized: Any, inputs: Any, **run: Any) -> None:
        """Record a new attempt, or a run inside one."""
        metadata, parent_id = run.get("metadata") or {}, run.get("parent_run_id")
        if parent_id in self._attempts:
            metadata = {**metadata, **own_metadata(parent_id)}
        namespace = metadata.get("langgraph_checkpoint_ns")
        if namespace is None or parent_id is None:
            return
        with self.lock:
            attempt = self._attempts.get(parent_id)
            graph = kept = None
            if run.get("name") == metadata.get("langgraph_node"):
                if any(str(tag).startswith("graph:step:") for tag in run.get("tags") or ()):
                    graph = self._graph(parent_id, str(metadata.get("thread_id")), namespace)
                    kept = self._inputs.get((graph.thread, graph.namespace))
                elif attempt is not None and namespace.rpartition("|")[0] == attempt.namespace:
                    # A task belongs to the graph of its caller.
                    graph = attempt.graph
            if graph is not None:
                attempt = self._begin(graph, run["run_id"], namespace)
            self._note(run["run_id"], attempt)
        if kept is not None:
            kept.keep(metadata["langgraph_step"], inputs)

    def on_tool_start(self, serialized: Any, input_str: Any, **run: Any) -> None:
        """Record a tool call inside an attempt."""
        with self.lock:
            self._note(run["run_id"], self._attempts.get(run.get("parent_run_id")))  # type: ignore[arg-type]

    def on_retriever_start(self, serialized: Any, query: Any, **run: Any) -> None:
        """Record a retriever call inside an attempt."""
        self.on_tool_start(serialized, query, **run)

    def on_chain_end(self, outputs: Any, **run: Any) -> None:
        """Record the end of an attempt or a graph run."""
        self._end(run["run_id"], None)

    def on_chain_error(self, error: BaseException, **run: Any) -> None:
        """Record the failure of an attempt or a graph run."""
        self._end(run["run_id"], error)

    def _graph(self, run_id: UUID, thread: str, task_namespace: str) -> GraphRun:
        if run_id not in self._graphs:
            namespace = task_namespace.rpartition("|")[0]
            # A graph with its own thread is independent of the node that invokes it.
            parent = self._attempts.get(run_id) if namespace else None
            self._graphs[run_id] = GraphRun(thread, namespace, parent)
        return self._graphs[run_id]

    def _begin(self, graph: GraphRun, run_id: UUID, namespace: str) -> Attempt:
        if (earlier := graph.attempts.get(namespace)) is not None:
            earlier.discard()
        attempt = graph.attempts[namespace] = Attempt(graph, run_id, namespace)
        if graph.parent is not None and graph.namespace not in graph.parent.checkpointed:
            attempt.owner = graph.parent
        return attempt

    def _note(self, run_id: UUID, attempt: Attempt | None) -> None:
        if attempt is not None:
            self._attempts[run_id] = attempt
            attempt.graph.run_ids.append(run_id)

    def _end(self, run_id: UUID, error: BaseException | None) -> None:
        with self.lock:
            attempt = self._attempts.get(run_id)
            if attempt is not None and attempt.run_id == run_id:
                self._end_attempt(attempt, error)
            if (graph := self._graphs.pop(run_id, None)) is not None:
                self._end_graph(graph, error)

    def _end_attempt(self, attempt: Attempt, error: BaseException | None) -> None:
        is_command = isinstance(error, ParentCommand)
        if attempt.outcome is Outcome.RUNNING:
            # The writes of a failed attempt are hidden, not dropped: LangGraph keeps the result of
            # a node that fails after it has returned, for example in a conditional edge.
            attempt.outcome = Outcome.SUCCEEDED if error is None or is_command else Outcome.FAILED
        parent = attempt.graph.parent
        if is_command and attempt.owner is None and parent is not None:
            # A command for the parent graph becomes the result of the enclosing node.
            attempt.owner = parent
            for owner in parent.owners():
                owner.writes += attempt.writes

    def _end_graph(self, graph: GraphRun, error: BaseException | None) -> None:
        """Drop writes that can no longer be stored: LangGraph has awaited the checkpointer."""
        for run_id in graph.run_ids:
            self._attempts.pop(run_id, None)
        self._forget((graph.thread, graph.namespace))
        for attempt in graph.attempts.values():
            if attempt.outcome is Outcome.RUNNING:
                attempt.outcome = Outcome.FAILED
            if attempt.outcome is Outcome.FAILED or (
                attempt.outcome is Outcome.SUCCEEDED and attempt.owner is None
            ):
                attempt.discard()
        # After a cancellation, checkpoints may still be stored in the background.
        if isinstance(error, Exception) and not isinstance(error, GraphBubbleUp):
            for attempt in graph.deferred:
                attempt.discard()
        graph.attempts, graph.run_ids, graph.deferred = {}, [], []

    # ---- for the store and the checkpointer -----------------------------------------------------

    def attempt_of(self, config: Mapping[str, Any]) -> Attempt | None:
        """Return the attempt that a config was passed to, if its graph is still running."""
        run_id: Any = getattr(config.get("callbacks"), "parent_run_id", None)
        return self._attempts.get(run_id)

    def running_threads(self, store: object) -> set[str]:
        """Return the threads whose graphs are running and keep their checkpoints in `store`."""
        with self.lock:
            keys = [(graph.thread, graph.namespace) for graph in list(self._graphs.values())]
            return {key[0] for key in keys if self._stores.get(key) == id(store)}

    def note_loaded(self, config: Mapping[str, Any], store: object, checkpoint: str | None) -> None:
        """Record the checkpoint that a graph run starts from, or None if it is unknown."""
        place = config["configurable"]
        if not is_of_run(place):
            return
        key = str(place["thread_id"]), place.get("checkpoint_ns", "")
        with self.lock:
            if (attempt := self.attempt_of(config)) is not None:
                attempt.checkpointed.add(key[1])
            known = self._progress.get(key, "")
            self._forget(key)
            self._stores[key] = id(store)
            if not is_stored_by_step(place):
                self._stored_at_exit.add(key)
            else:
                self._inputs[key] = NodeInputs()
                if checkpoint is not None:
                    self._progress[key] = max(known, checkpoint)
            if len(self._stores) > _PROGRESS_MAX:
                self._forget(next(iter(self._stores)))

    def _forget(self, key: tuple[str, str]) -> None:
        self._progress.pop(key, None)
        self._stores.pop(key, None)
        self._stored_at_exit.discard(key)
        self._inputs.pop(key, None)

    def inputs_of(self, thread: str, namespace: str) -> NodeInputs:
        """Return the inputs that were kept for a graph. There are none unless it is running."""
        return self._inputs.get((thread, namespace)) or NodeInputs()

    def will_be_stored(self, attempt: Attempt, thread: str) -> bool:
        """Whether the checkpointer will receive the result of an attempt, or of its owner."""
        *_, owner = attempt.owners()
        # Each subgraph can have a different durability.
        return (thread, owner.graph.namespace) in self._stores and not any(
            (thread, graph.namespace) in self._stored_at_exit for graph in attempt.graph.lineage()
        )

    def note_stored(self, thread: str, namespace: str, checkpoint: str) -> None:
        """Record that a checkpoint has been stored."""
        with self.lock:
            if (known := self._progress.get((thread, namespace))) is not None:
                self._progress[thread, namespace] = max(known, checkpoint)

    def is_pending(self, thread: str, namespace: str, checkpoint: str) -> bool:
        """Whether a running graph has created this checkpoint but has not stored it yet.

        A graph stores its checkpoints one at a time, in the order of their ids.
        """
        return checkpoint > self._progress.get((thread, namespace), checkpoint)


def own_metadata(parent_id: UUID | None) -> Mapping[str, Any]:
    """Return the metadata of the run whose start the caller is handling.

    The tasks of one caller share a callback manager, and each of them overwrites its metadata, so
    a callback can receive that of another task that starts concurrently. Only the run's config is
    reliable, and it is only available in the frame of the function that starts the run.
    """
    frame: FrameType | None = sys._getframe(1)
    for _ in range(_CALLBACK_DEPTH_MAX):
        if frame is None:
            break
        config = frame.f_locals.get("config") if "config" in frame.f_code.co_varnames else None
        manager = config.get("callbacks") if isinstance(config, dict) else None
        if config is not None and getattr(manager, "parent_run_id", None) == parent_id:
            return config.get("metadata") or {}
        frame = frame.f_back
    return {}


def is_of_run(place: Mapping[str, Any]) -> bool:
    """Whether this `configurable` belongs to a graph run, rather than to a call of the program."""
    return any(isinstance(it, Runtime) for it in place.values())


def checkpointer_in(place: Mapping[str, Any]) -> object:
    """Return the checkpointer of the run with this `configurable`, or None."""
    # The program's own entries may contain a checkpointer too.
    own = (it for name, it in place.items() if name.startswith("__"))
    return next((it for it in own if isinstance(it, BaseCheckpointSaver)), None)


def is_stored_by_step(place: Mapping[str, Any]) -> bool:
    """Whether the run with this `configurable` stores every step, rather than only the last."""
    return bool(place.get(_DURABILITY) != "exit")


TRACKER = Tracker()
# Use the ContextVar's default, so that the tracker applies in every thread and task.
register_configure_hook(ContextVar("unanimity_langgraph", default=TRACKER), inheritable=True)


class NodeInputs:
    """The inputs of the nodes of one running graph."""

    def __init__(self) -> None:
        """Start with no inputs."""
        self._lock = threading.RLock()
        # For each step, the originals of its inputs with their copies, by id.
        self._copies: dict[int, dict[int, Any]] = {}
        self._serialized_step: int | None = None

    def keep(self, step: int, inputs: Any) -> None:
        """Copy the input of a node that is about to run, unless its checkpoint is serialized."""
        with self._lock:
            if self._serialized_step is None or self._serialized_step < step - 1:
                copy_value(inputs, _copy, self._copies.setdefault(step, {}))

    @contextmanager
    def serializing(self, step: int) -> Iterator[Callable[[Any], Any]]:
        """Yield a function that returns a value of a step's checkpoint in its original state."""
        with self._lock:
            seen: dict[int, Any] = {}
            for later in sorted((it for it in self._copies if it > step), reverse=True):
                seen |= self._copies[later]
            yield lambda value: copy_value(value, _copy, seen) if seen else value
            self._serialized_step = step
            self._copies = {it: kept for it, kept in self._copies.items() if it > step + 1}


def _copy(value: Any, seen: dict[int, Any], depth: int) -> Any:
    if not isinstance(value, Send):
        return copy_with_class(value, seen, depth)
    other = copy(value)
    other.arg = copy_value(value.arg, _copy, seen, depth)
    return other
