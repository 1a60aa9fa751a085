"""Starts workflows whose definitions this process lacks.

A remote start records its arguments as they were passed, and only a part of its options. Invariant:
the first process with the definition completes both, so the run observes every declared limit.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

from ..._base.log import logger
from ..._base.workflow_names import DISPATCHERS
from ..._engine import REMOTE_ARGUMENTS, RunHistory
from ..._exceptions import ConfigError, InvalidRequest, InvalidUse
from ..replay.recorded_values import REMOTE_TIME, Shape, is_same, plain
from .decorators import WorkflowFunction
from .queues import Queue
from .run_options import RunOptions

_logger = logger("unanimity.workflows")


async def _elsewhere(*args: Any, **kwargs: Any) -> Any:
    raise InvalidUse("a remote workflow has no code in this process")


class _RemoteShape(Shape):
    """Records arguments without knowing the parameters."""

    def bind(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        name: str,
        shared: object = None,
        unplanned: object = None,
    ) -> dict[str, Any]:
        """Record the positional and the keyword arguments."""
        listed = [plain(it, f"the argument {n + 1} of {name}()") for n, it in enumerate(args)]
        named = {key: plain(it, f"the argument {key} of {name}()") for key, it in kwargs.items()}
        return dict(zip(REMOTE_ARGUMENTS, (listed, named), strict=True))

    def accepts(self, recorded: Any, called: Any) -> bool:
        """Whether a call is the recorded one, which may have been made with the definition."""
        if REMOTE_ARGUMENTS[0] in called and REMOTE_ARGUMENTS[0] not in recorded:
            listed, named = called = [called[key] for key in REMOTE_ARGUMENTS]
            by_keyword = {key: it for key, it in recorded.items() if key in named}
            recorded = [list(recorded.values())[: len(listed)], by_keyword]
        try:
            # Rebuilding the record gives newer fields their defaults.
            return is_same(recorded, called) or is_same(plain(self.result(recorded), ""), called)
        except Exception:
            return False


class RemoteWorkflow(WorkflowFunction[..., Any]):
    """Stands for a workflow that is known only by its name."""

    def __init__(self, name: str, queue: Queue | None = None) -> None:
        """Keep the name and the queue."""
        super().__init__(_elsewhere, name, RunOptions(queue=queue, is_remote=True))
        self.shape, self.__name__ = _RemoteShape(_elsewhere), name

    def __repr__(self) -> str:
        return f"<remote workflow {self.name}>"


def remote_workflow(name: object, queue: object) -> RemoteWorkflow:
    """Validate the arguments of `durable.remote`."""
    if not isinstance(name, str) or name.startswith("unanimity.") or name in DISPATCHERS:
        raise ConfigError(f"remote() needs the name of one of your workflows, got {name!r}")
    if queue is not None and not isinstance(queue, str):
        raise ConfigError(f"the queue of remote() must be the name of a queue, got {queue!r}")
    return RemoteWorkflow(name, None if queue is None else Queue(queue))


def is_same_call(
    definition: WorkflowFunction[..., Any] | None, recorded: dict[str, Any], called: dict[str, Any]
) -> bool:
    """Whether a remote start repeats a recorded one. Only a definition knows defaults."""
    if definition is None:
        count = sum(len(called[key]) for key in REMOTE_ARGUMENTS)
        is_complete = REMOTE_ARGUMENTS[0] in recorded or count == len(recorded)
        return is_complete and _RemoteShape(_elsewhere).accepts(recorded, called)
    try:
        args, kwargs = definition.shape.arguments(called)
        return definition.shape.accepts(recorded, definition.shape.bind(tuple(args), kwargs, ""))
    except (InvalidRequest, TypeError):
        return False


def is_remote(options: str | None) -> bool:
    """Whether a run with these recorded options was started without its definition."""
    return options is not None and '"is_remote"' in options and "is_remote" in json.loads(options)


def completed_options(
    workflow: WorkflowFunction[..., Any],
    options: str | None,
    arguments: dict[str, Any],
    *,
    is_child: bool,
    is_final: bool = False,
    has_begun: bool = False,
) -> str:
    """Return the options that a start would have had with this definition, as JSON.

    With `is_final` they are about to be recorded, so that errors must wait until the run begins.
    """
    given, own, name = json.loads(options or "{}"), workflow.run_options, workflow.name
    if not given.pop("is_remote", False):
        given = _without_queue(given)
    if given.pop("is_default_timeout", False):
        given.pop("timeout", None)
    queue = given.get("queue", {}).get("name")
    if is_final and own.queue is not None and queue not in (None, own.queue.name):
        _logger.warning(
            "%s() was started for the queue '%s', but declares the queue '%s', which applies",
            *(name, queue, own.queue.name),
        )
    own = replace(own, priority=given.get("priority", 0), held=tuple(given.get("held", ())))
    if own.sharing and (is_child or "start_at" in given):
        if not (is_final or has_begun or "succession" in given):
            # It would overlap with the other runs of its key.
            what = "be a child workflow" if is_child else "be started with start_at"
            raise InvalidRequest(
                f"{name}() {own.sharing}, so it cannot {what}; cancel this run, or remove "
                f"{'join' if own.joins else 'debounce_seconds'}"
            )
        own = replace(own, debounce_seconds=None, debounce_max_seconds=None, joins=False)
    if "succession" in given and (given["succession"] or not own.joins):
        # The caller's succession is already in effect, and only joining can still be added.
        own = own.without_succession()
    try:
        args, kwargs = workflow.shape.arguments(arguments)
        named = workflow.shape.bind(tuple(args), kwargs, name)
    except Exception:
        # The run will be parked until other code takes it, and must have its key then.
        named = workflow.shape.loosely_named(arguments)
    try:
        found = json.loads(own.recorded(name, named) or "{}")
    except (KeyError, InvalidRequest) as problem:
        if not is_final:
            raise InvalidRequest(
                f"the remote start of {name}() has no valid key: {problem}"
            ) from None
        # All such runs share one key, under which they must not supersede each other.
        own = own.without_succession()
        found = json.loads(own.recorded(name, {own.key or "": None}) or "{}")
    if "timeout" in given:
        found["timeout"] = given["timeout"]
    found.pop("is_default_timeout", None)
    if given.get("succession"):
        found["key"] = given["key"]
    return json.dumps({**given, **found, "parameters": workflow.shape.positional_names(arguments)})


def _without_queue(given: dict[str, Any]) -> dict[str, Any]:
    """Remove the queue that another version of the definition has put into a run's options."""
    queue = given.pop("queue", None)
    if queue is not None and (slot := [queue["name"], given.get("key")]) in given.get("held", ()):
        given["held"].remove(slot)
    return {"succession": None, **given}


def options_in_effect(
    workflow: WorkflowFunction[..., Any],
    options: str | None,
    arguments: dict[str, Any],
    history: RunHistory,
    *,
    is_child: bool,
) -> str | None:
    """Return the options of a run that is replayed, given those of its request."""
    if not is_remote(options) and history.parameters() is None:
        return options
    has_begun = bool(history.generation or history.events() or history.calls())
    return completed_options(workflow, options, arguments, is_child=is_child, has_begun=has_begun)


def named_arguments(arguments: Any, history: RunHistory) -> Any:
    """Return a run's arguments by name. Those of a remote start are numbered until it begins."""
    if REMOTE_ARGUMENTS[0] not in arguments:
        return arguments
    listed, named = (arguments[key] for key in REMOTE_ARGUMENTS)
    listed = [arguments[REMOTE_TIME], *listed] if REMOTE_TIME in arguments else listed
    if (names := history.parameters()) is None:
        names = [f"argument {number + 1}" for number in range(len(listed))]
    rest = {REMOTE_ARGUMENTS[0]: listed[len(names) :]} if listed[len(names) :] else {}
    return {**dict(zip(names, listed, strict=False)), **rest, **named}
