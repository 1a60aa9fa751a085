"""The workflow operations that take effect when a transaction commits: starts and messages.

Invariant: prepare rejects everything that the engine would reject after the commit, because the
delivery would then be repeated forever. An operation that is dropped nevertheless is recorded
before the commit is acknowledged.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import proxy

from ..._base.arguments import NAME_MAX, checked_text
from ..._base.log import logger
from ..._base.module_names import keep_module_name
from ..._base.workflow_names import INBOX_STORE
from ..._coordination.dropped_work import record_dropped
from ..._engine import (
    CANCEL_TOPIC,
    MESSAGES_KEY,
    QUEUE_WORKFLOW,
    RETRY_TOPIC,
    SCHEDULE_WORKFLOW,
    Runs,
    check_request,
)
from ..._exceptions import InvalidRequest
from ..._stores import (
    AbortResult,
    CommitResult,
    IStorageStore,
    OperationRequest,
    OperationResult,
    PartialCommitResult,
    PrepareRequest,
    PrepareResult,
)
from ..._types import CoordinationRequest, CoordinationType
from ..replay.recorded_values import is_same, plain
from .string_limits import limited_text

if TYPE_CHECKING:
    from ..worker.service_workflows import Workflows
    from .decorators import WorkflowFunction

UNCOMPARED = "unanimity.rendered"
"""The field of an operation that is ignored when a repeated request is compared."""

_logger = logger("unanimity.workflows")

_ID_MAX = 100
_DESCRIBED_MAX = 20


class _Loss(NamedTuple):
    """An operation that can never take effect."""

    run: str
    why: str


class Inbox(IStorageStore):
    """The participant that sends messages and starts runs when a transaction commits."""

    _needs_type = True
    store_name = INBOX_STORE

    def __init__(self, workflows: Workflows) -> None:
        """Attach the participant to the workflows of one service."""
        self._workflows = workflows

    def detach(self) -> None:
        """Hold the service only weakly, as `WorkflowStore.detach` does."""
        self._workflows = proxy(self._workflows)

    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        """Apply an eventual operation, or deliver a message in an earlier release's format."""
        operation = request.operation
        dropped = []
        if operation["type"] in ("start", "send"):
            dropped = await self._apply(request.transaction_id, await self._with_start(request))
        elif problem := await self._workflows.send_with_commit(operation):
            # That release has not recorded the ids of the messages that its runs have read.
            why = f"the message '{operation['topic']}' may not have been read: {problem}"
            dropped = [_Loss(operation["run"], why)]
        if dropped:
            await self._record(f"{request.transaction_id}//{request.operation_id}", dropped)
        return OperationResult(self.store_name, "SUCCESS")

    async def _with_start(self, request: OperationRequest) -> list[dict[str, Any]]:
        """Return an operation, after the start on which it depends. Repeating that is harmless."""
        operation = request.operation
        if operation["type"] == "start" and not await self._may_join(operation):
            return [operation]
        recorded = await self._recorded(request.transaction_id)
        own = [it for it in recorded if it["run"] == operation["run"]]
        if operation["type"] == "start":
            return (await self._with_messages([operation, *own]))[:1]
        starts = [it for it in await self._with_messages(own) if it["type"] == "start"]
        return [*starts[:1], operation]

    async def _recorded(self, transaction_id: str) -> list[dict[str, Any]]:
        record = await self._workflows.internals.describe(transaction_id)
        operations = [] if record is None else record.operations
        return [it for it in operations if it["store"] == self.store_name]

    async def _may_join(self, start: dict[str, Any]) -> bool:
        joins = await self._workflows.will_join(start["workflow"], start.get("options"))
        return joins is not False

    async def _with_messages(self, operations: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Copy the messages of runs that may join into their starts, so that none comes late."""
        messages: dict[str, list[dict[str, Any]]] = {}
        for it in filter(_is_message, operations):
            if it["topic"] not in (CANCEL_TOPIC, RETRY_TOPIC):
                fields = {name: it[name] for name in ("message_id", "topic", "value")}
                messages.setdefault(it["run"], []).append(fields)
        return [
            {**it, "messages": messages[it["run"]]}
            if it["type"] == "start" and it["run"] in messages and await self._may_join(it)
            else it
            for it in operations
        ]

    async def _sent_with(self, start: dict[str, Any]) -> set[str]:
        """Return the ids of the messages that a run is certain to take from its own request."""
        workflows = self._workflows
        # A workflow that is still unknown may not join, and then ignores these messages.
        if "messages" not in start or not await workflows.will_join(
            start["workflow"], start["options"]
        ):
            return set()
        # An earlier start with the same id may have had other messages.
        record = await workflows.internals.describe(start["run"])
        messages = () if record is None else record.metadata.get(MESSAGES_KEY, ())
        return {it["message_id"] for it in messages}

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Check that every run can be started, and every message sent."""
        problem = await self._problem_of(await self._with_messages(request.operations))
        if problem is not None:
            return PrepareResult(self.store_name, "ABORT", problem)
        return PrepareResult(self.store_name, "COMMIT")

    async def _problem_of(self, operations: list[dict[str, Any]]) -> str | None:
        starts = {it["run"]: it for it in operations if it["type"] == "start"}
        for operation in operations:
            start = starts.get(operation["run"])
            if operation["type"] != "start":
                if not _is_message(operation):
                    return "a message needs a topic, a value and an id; use tx.send()"
                if start is not None:
                    continue
            elif start is not operation and not _is_same_start(operation, starts[operation["run"]]):
                return (
                    f"the transaction starts the run '{operation['run']}' twice, with another "
                    "workflow or other arguments; give each run a different id"
                )
            if (problem := await self._workflows.problem_of(operation)) is not None:
                return problem
        return await self.late_message_in(operations)

    async def late_message_in(self, operations: list[dict[str, Any]]) -> str | None:
        """Describe a message for a run that these operations start, but that has finished."""
        started = {it["run"] for it in operations if it["type"] == "start"}
        for message in (it for it in operations if it["type"] != "start" and it["run"] in started):
            run = message["run"]
            if await self._workflows.is_too_late(run, message["message_id"], if_missing=False):
                return (
                    f"the run '{run}' has already finished, so it can neither start again nor "
                    f"receive the message '{message['topic']}'; give the run a new id"
                )
        return None

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Apply the recorded operations. This is idempotent: the record determines all ids."""
        own = await self._with_messages(await self._recorded(transaction_id))
        if dropped := await self._apply(transaction_id, own):
            why = await self._record(transaction_id, dropped)
            return PartialCommitResult(self.store_name, "SUCCESS", why, dropped=len(dropped))
        return CommitResult(self.store_name, "SUCCESS")

    async def _apply(self, transaction_id: str, operations: list[dict[str, Any]]) -> list[_Loss]:
        """Apply the operations, and describe those that can never take effect."""
        dropped = []
        unstarted = {}
        sent = {}
        # Runs start first, because a message may be for one of them.
        starts = [it for it in operations if it["type"] == "start"]
        for start, at in zip(starts, await self._start_times(transaction_id, starts), strict=True):
            if problem := await self._workflows.start_with_commit(start, at):
                why = f"the start of {start['workflow']}() was dropped: {problem}"
                dropped.append(_Loss(start["run"], why))
                # Its messages must not go to the run that has the id instead.
                unstarted[start["run"]] = f"the run '{start['run']}' was not started"
            else:
                sent[start["run"]] = await self._sent_with(start)
        for message in (it for it in operations if it["type"] != "start"):
            if message["message_id"] in sent.get(message["run"], ()):
                continue
            problem = unstarted.get(message["run"]) or await self._workflows.send_with_commit(
                message
            )
            if problem:
                why = f"the message '{message['topic']}' was dropped: {problem}"
                dropped.append(_Loss(message["run"], why))
        return dropped

    async def _start_times(
        self, transaction_id: str, starts: list[dict[str, Any]]
    ) -> list[int | None]:
        """Return the time of each start, or None for the time at which it is recorded."""
        offsets = Runs.start_offsets([(it["workflow"], it.get("options", "{}")) for it in starts])
        if all(it is None for it in offsets):
            return offsets
        at = await self._workflows.call(self._workflows.runs.commit_time, transaction_id)
        return [None if it is None else at + it for it in offsets]

    async def _record(self, id: str, dropped: list[_Loss]) -> str:
        """Add dropped operations to those that `stuck` lists, and return their description."""
        more = len(dropped) - _DESCRIBED_MAX
        why = "; ".join(it.why for it in dropped[:_DESCRIBED_MAX])
        why += f"; and {more} more" if more > 0 else ""
        _logger.warning("the transaction %s has committed, but %s", id, why)
        await self._workflows.ready()
        await record_dropped(self._workflows.internals, id, why, [it.run for it in dropped])
        return why

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Do nothing, because prepare has no effects."""
        return AbortResult(self.store_name, "SUCCESS")


def _is_message(operation: dict[str, Any]) -> bool:
    texts = operation.get("topic"), operation.get("message_id")
    return "value" in operation and all(isinstance(it, str) for it in texts)


def _is_same_start(one: dict[str, Any], other: dict[str, Any]) -> bool:
    return one["workflow"] == other["workflow"] and is_same(one["arguments"], other["arguments"])


def checked_id(run_id: str) -> str:
    """Validate a run id, which is the prefix of the ids of its steps."""
    text = checked_text(run_id, "id", None)
    if len(text) > _ID_MAX:
        raise InvalidRequest(
            f"id must have at most {_ID_MAX} characters, got {len(text)}; use a hash of a longer "
            "name, and keep the name in a label"
        )
    if text.startswith((f"{QUEUE_WORKFLOW}/", f"{SCHEDULE_WORKFLOW}/")):
        raise InvalidRequest(f"the id '{text}' is reserved for queues and schedules; use another")
    return text


def checked_new_id(run_id: str) -> str:
    """Validate the id of a run that the engine sees only after a transaction has committed."""
    text, store = checked_id(run_id), Inbox.store_name
    operations = [{"store": store, "type": "start"}]
    try:
        check_request(
            CoordinationRequest(text, CoordinationType.TWO_PHASE_COMMIT, [store], operations)
        )
    except InvalidRequest as error:
        raise InvalidRequest(str(error).replace("coordination_id", "id")) from None
    return text


def options_of(start: dict[str, Any]) -> str:
    """Return all options of a transaction's start that has some."""
    options: str = start["options"]
    return json.dumps(json.loads(options) | start[UNCOMPARED]) if UNCOMPARED in start else options


def operation_to_start(
    workflow: WorkflowFunction[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    run_id: str,
) -> tuple[str, str, dict[str, Any]]:
    """Return the operation with which a transaction starts a run."""
    chosen, arguments = workflow.bind_start(args, kwargs, run_id)
    run_id = checked_new_id(chosen or run_id)
    fields: dict[str, Any] = {
        "workflow": workflow.name,
        "run": run_id,
        "arguments": arguments,
    }
    if workflow.labels:
        fields["labels"] = workflow.labels
    if (options := workflow.run_options.recorded(workflow.name, arguments)) is not None:
        compared = json.loads(options)
        if compared.pop("is_default_timeout", False):
            # The transaction may repeat one of version 0.3.0, whose options lack this.
            fields[UNCOMPARED] = {"is_default_timeout": True}
        fields["options"] = json.dumps(compared)
    # The key is locked, so that two transactions cannot both find the id unused.
    return Inbox.store_name, "start", {**fields, "key": run_id}


def operation_to_send(
    run_id: str, topic: str, value: Any, message_id: str
) -> tuple[str, str, dict[str, Any]]:
    """Return the operation with which a transaction sends a message."""
    topic, id = limited_text(topic, "topic", NAME_MAX), limited_text(message_id, "id", NAME_MAX)
    fields = {"run": checked_text(run_id, "run_id"), "topic": topic}
    more = {"value": plain(value, "the message"), "message_id": id}
    return Inbox.store_name, "send", {**fields, **more}


keep_module_name(__name__)
