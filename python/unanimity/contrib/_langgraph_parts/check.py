"""Checks that LangGraph still works in the undocumented ways that the checkpointer relies on.

Otherwise store writes would silently stop being atomic. The check runs a small graph, because a
name can remain while its meaning changes.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import Context
from functools import cache
from typing import Annotated, Any, TypedDict

from langchain_core.callbacks import BaseCallbackHandler
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_config
from langgraph.func import task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from langsmith import tracing_context

from ..._base.extras import unsupported
from .attempts import (
    STATUS_CHANNELS,
    TRACKER,
    checkpointer_in,
    is_of_run,
    is_stored_by_step,
    own_metadata,
)

# What the check must observe, and how the error describes its absence.
_EXPECTED = {
    "run": "the config that loads a checkpoint does not show that a run is starting",
    "checkpointer": "the config of a node does not contain its checkpointer",
    "durability": "the config of a node does not show its durability",
    "checkpoint": "the config of a node does not name its checkpoint",
    "node": "its callbacks do not identify the attempts of a node",
    "task": "its callbacks do not identify the attempts of a task",
    "frame": "the config of a task is not available to its callbacks",
    "status": "it marks an interrupted or failed node with an unknown channel",
    "transcript": "a TranscriptChannel passes its messages to the checkpointer in an unknown form",
}


def is_transcript(value: Any) -> bool:
    """Whether a channel's value is the messages that a step appends to a `TranscriptChannel`."""
    is_internal = type(value).__module__.startswith("langgraph.")
    return is_internal and hasattr(value, "transcript_id") and hasattr(value, "entries")


class _State(TypedDict):
    done: bool


class _Stop(Exception):
    """Fails the node of the check."""


class _Saver(InMemorySaver):  # type: ignore[misc, unused-ignore]
    def __init__(self, seen: set[str]) -> None:
        super().__init__()
        self.seen = seen
        self.channels: set[str] = set()

    def get_tuple(self, config: Any) -> Any:
        if is_of_run(config["configurable"]):
            self.seen.add("run")
        return super().get_tuple(config)

    def put(self, config: Any, checkpoint: Any, metadata: Any, new_versions: Any) -> Any:
        value = checkpoint["channel_values"].get("messages")
        entries = value.entries if is_transcript(value) and value.base == 0 else ()
        if [entry.value.content for entry in entries] == ["hello"]:
            self.seen.add("transcript")
        return super().put(config, checkpoint, metadata, new_versions)

    def put_writes(self, config: Any, writes: Any, task_id: str, task_path: str = "") -> None:
        if any(isinstance(value, _Stop) for _, value in writes) or "Interrupt(" in repr(writes):
            self.channels.update(channel for channel, _ in writes)
        super().put_writes(config, writes, task_id, task_path)


class _Frames(BaseCallbackHandler):  # type: ignore[misc, unused-ignore]
    run_inline = True

    def __init__(self, seen: set[str]) -> None:
        self.seen = seen

    def on_chain_start(self, serialized: Any, inputs: Any, **run: Any) -> None:
        metadata = own_metadata(run.get("parent_run_id"))
        if run.get("name") == "inner" == metadata.get("langgraph_node"):
            self.seen.add("frame")


@cache
def check_langgraph() -> None:
    """Raise `ConfigError` if the installed LangGraph differs from the supported versions."""
    seen: set[str] = set()
    try:
        # The caller may be a node of another graph.
        Context().run(_observe, seen)
        Context().run(_observe_transcript, seen)
    except Exception as error:
        raise unsupported("langgraph", f"a simple graph raised {error!r}") from error
    for name, change in _EXPECTED.items():
        if name not in seen:
            raise unsupported("langgraph", change)


def _observe(seen: set[str]) -> None:
    saver = _Saver(seen)
    durabilities: list[bool] = []

    def note_attempt(name: str) -> Any:
        config = get_config()
        attempt, place = TRACKER.attempt_of(config), config["configurable"]
        if attempt is not None and attempt.namespace == place.get("checkpoint_ns"):
            seen.add(name)
        return place

    @task
    def inner() -> None:
        note_attempt("task")

    def node(state: _State) -> _State:
        place = note_attempt("node")
        if getattr(checkpointer_in(place), "seen", None) is seen:
            seen.add("checkpointer")
        if "" in place.get("checkpoint_map", ()):
            seen.add("checkpoint")
        durabilities.append(is_stored_by_step(place))
        inner().result()
        interrupt("continue?")
        raise _Stop

    graph: Any = StateGraph(_State).add_node(node).add_edge(START, "node").compile(saver)
    config = {"configurable": {"thread_id": "unanimity-check"}, "callbacks": [_Frames(seen)]}
    with tracing_context(enabled=False):
        graph.invoke({"done": False}, config, durability="exit")
        with suppress(_Stop):
            graph.invoke(Command(resume=True), config, durability="sync")
    if durabilities == [False, True]:
        seen.add("durability")
    if saver.channels and saver.channels.issubset(STATUS_CHANNELS):
        seen.add("status")


def _observe_transcript(seen: set[str]) -> None:
    from langgraph.channels.transcript import TranscriptChannel

    state = TypedDict("state", {"messages": Annotated[list[Any], TranscriptChannel]})  # noqa: UP013
    graph: Any = StateGraph(state).add_node("node", lambda _: {}).add_edge(START, "node")
    config = {"configurable": {"thread_id": "unanimity-check"}}
    with tracing_context(enabled=False):
        graph.compile(_Saver(seen)).invoke({"messages": [("user", "hello")]}, config)
