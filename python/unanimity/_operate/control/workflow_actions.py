"""An operator's actions on queues and runs, for the command line and the console.

Each is one call of the workflow API, in a service that needs none of the workflows' code.
Invariant: arguments and results are plain data, so that service can be in another process.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, cast

from ..._base.times import utc_time
from ..._coordination.internals import Internals
from ..._exceptions import ConfigError, InvalidRequest, InvalidUse
from ..._observe.actions import Action, recorded_async
from ..._workflows.client import bulk_actions
from ..._workflows.client.dispatcher_listing import QueueChange, QueueSummary
from ..._workflows.client.queue_handle import QueueHandle
from ..._workflows.client.reruns import Answers, PlannedStep, RerunPlan
from ..._workflows.client.run_listing import reject_dispatcher
from ..._workflows.client.schedules import change
from ..._workflows.declarations.queues import Queue

if TYPE_CHECKING:
    from ..._coordination.service import ServiceCore
    from ..._workflows.worker.service_workflows import Workflows
    from .deployment import Service

Report = Callable[[dict[str, Any]], object]
"""Receives the progress of an operation."""
_Call = Callable[[Any], Coroutine[Any, Any, Any]]
InOwnService = Callable[[_Call], Any]
"""Starts a service without stores and workflows, calls a function with it, and closes it."""

_QUEUE_ACTIONS = ("pause", "resume", "override", "clear_override")
LIMITS = {"max_running": int, "max_per_key": int, "max_starts": int, "per_seconds": float}
"""The limits of a queue that can be overridden, and their types."""


def check_override(name: str, limits: Mapping[str, Any], spell: Callable[[str], str]) -> None:
    """Raise InvalidRequest for invalid limits. `spell` returns a tool's name for a limit."""
    running, per_key, starts, seconds = map(spell, LIMITS)
    if not limits:
        raise InvalidRequest(f"an override needs {running}, {per_key}, or {starts} with {seconds}")
    if ("max_starts" in limits) != ("per_seconds" in limits):
        raise InvalidRequest(f"a rate limit needs both {starts} and {seconds}")
    if limits.get("max_running") == 0:
        raise InvalidRequest(f"{running} must be at least 1; to start nothing, pause the queue")
    try:
        Queue(name, **limits)
    except ConfigError as error:
        message = re.sub(f"^({'|'.join(LIMITS)})", lambda it: spell(it[0]), str(error))
        raise InvalidRequest(
            re.sub(", or None for no limit| or a timedelta", "", message)
        ) from None


async def _change_queue(
    workflows: Workflows, _: Report, name: str, action: str, **arguments: Any
) -> dict[str, Any]:
    if action not in _QUEUE_ACTIONS:
        raise InvalidRequest(f"action must be one of {', '.join(_QUEUE_ACTIONS)}, got {action!r}")
    queue = QueueHandle(workflows, name)
    await getattr(queue, action)(**arguments)
    return asdict(await queue.describe())


async def _rerun(
    workflows: Workflows, _: Report, run_id: str, reason: str, **options: Any
) -> dict[str, Any]:
    # The reason is only logged.
    del reason
    reject_dispatcher(run_id)
    found = await workflows.run_of(run_id).rerun(**options)
    return asdict(found) if isinstance(found, RerunPlan) else {"id": found.id}


async def _change_runs(
    workflows: Workflows,
    report: Report,
    action: str,
    selection: dict[str, Any],
    reason: str,
    dry_run: bool,
    **answers: Any,
) -> dict[str, Any]:
    def progress(result: bulk_actions.BulkResult) -> None:
        report(asdict(result))

    chosen = bulk_actions.Selection(**selection)
    if action == "rerun":
        return asdict(
            await bulk_actions.rerun_all(workflows, chosen, Answers(**answers), dry_run, progress)
        )
    if action not in bulk_actions.STATES:
        raise InvalidRequest(
            f"action must be one of {', '.join(bulk_actions.STATES)}, got {action!r}"
        )
    change = bulk_actions.cancel_all if action == "cancel" else bulk_actions.retry_all
    return asdict(await change(workflows, chosen, reason, dry_run, progress))


OPERATIONS: Mapping[str, Callable[..., Awaitable[dict[str, Any]]]] = {
    "change_queue": _change_queue,
    "rerun": _rerun,
    "change_runs": _change_runs,
}


async def operate(
    service: ServiceCore, kind: str, arguments: Mapping[str, Any], report: Report
) -> dict[str, Any]:
    """Perform one of the `OPERATIONS`. Raises InvalidUse if the service has no workflows."""
    workflows = cast("Workflows", Internals(service).required_workflows())
    return await OPERATIONS[kind](workflows, report, **arguments)


async def _operate_before_closing(
    service: ServiceCore, kind: str, arguments: Mapping[str, Any], report: Report
) -> dict[str, Any]:
    """Like `operate`, in a service that closes next, and may be the only one."""
    workflows = cast("Workflows", Internals(service).required_workflows())
    begun_at = utc_time(workflows.runs.time())
    if not arguments.get("dry_run"):
        did, why = f"asked to {wording_of(kind, arguments)}", arguments.get("reason")
        await Internals(service).record_action(Action(None, did, why, arguments.get("by")).fields())
    result = await operate(service, kind, arguments, report)
    if result.get("action") == "cancel" and result["matched"] and not result["is_dry_run"]:
        selection = bulk_actions.Selection(**arguments["selection"])
        notes = result["note"], await bulk_actions.wait_for_queued(workflows, selection, begun_at)
        result["note"] = "; ".join(filter(None, notes)) or None
    return result


def wording_of(kind: str, arguments: Mapping[str, Any]) -> str:
    """Describe an operation for the log. Labels are left out, because they may be personal data."""
    if kind == "rerun":
        return f"rerun {arguments.get('run_id')}"
    action = str(arguments.get("action")).replace("_override", " the override of")
    if kind == "change_queue":
        return f"{action} the queue {arguments.get('name')}"
    return f"{action} all runs that match a filter"


def schedule_action(id: str, command: str) -> str:
    """Describe a change of a schedule that has been made."""
    return f"{'ran' if command == 'run' else f'{command}d'} the schedule {id}"


@dataclass(frozen=True)
class Operator:
    """Acts through the first of these services that has workflows, or else through its own."""

    services: Iterable[Service]
    in_own_service: InOwnService | None

    def change_queue(
        self, name: str, action: str, reason: str, by: str, limits: Mapping[str, float]
    ) -> QueueSummary:
        """Call the method of a `QueueHandle` that `action` names, and describe the queue."""
        signature = {"reason": reason, "by": by}
        found = self._call("change_queue", {"name": name, "action": action, **signature, **limits})
        changes = tuple(QueueChange(**it) for it in found["changes"])
        return QueueSummary(**{**found, "changes": changes})

    def plan_rerun(self, run_id: str, id: str | None, answers: Answers) -> RerunPlan:
        """Return what `rerun` would do."""
        options = {"id": id, **answers.given(), "dry_run": True}
        found = self._call("rerun", {"run_id": run_id, "reason": "", **options})
        steps = tuple(PlannedStep(**it) for it in found["steps"])
        names = (tuple(found.get(it, ())) for it in ("dropped_messages", "cleanup"))
        return RerunPlan(run_id, found["id"], steps, *names)

    def rerun(self, run_id: str, id: str | None, answers: Answers, reason: str) -> str:
        """Run a finished run again, and return the id of the rerun."""
        arguments = {"run_id": run_id, "reason": reason, "id": id, **answers.given()}
        return str(self._call("rerun", arguments)["id"])

    def change_runs(
        self,
        action: str,
        selection: bulk_actions.Selection,
        reason: str,
        answers: Answers,
        dry_run: bool,
        progress: bulk_actions.Progress,
    ) -> bulk_actions.BulkResult:
        """Cancel, retry or rerun the selected runs. An error from `progress` stops the action."""
        arguments = {"action": action, "selection": asdict(selection), "reason": reason}
        found = self._call(
            "change_runs",
            {**arguments, **answers.given(), "dry_run": dry_run},
            lambda it: progress(bulk_actions.BulkResult(**it)),
        )
        return bulk_actions.BulkResult(**found)

    def change_schedule(self, id: str, command: str, reason: str, by: str) -> Any:
        """Pause or resume a schedule, or run it now and return the id of the run."""

        async def in_own(service: Any) -> str | None:
            action = Action(None, schedule_action(id, command), reason, by)
            async with recorded_async(Internals(service).record_action, action):
                return await change(service.get_schedule(id), command)

        return self._act(lambda it: it.change_schedule(id, command, reason, by), in_own)

    def send(self, **message: Any) -> Any:
        """Call `CoordinationService.send` with these arguments."""
        return self._act(lambda it: it.work("send", **message), lambda it: it.send(**message))

    def _call(self, kind: str, arguments: dict[str, Any], report: Report = lambda _: None) -> Any:
        return self._act(
            lambda it: it.work(kind, report, **arguments),
            lambda it: _operate_before_closing(it, kind, arguments, report),
        )

    def _act(self, ask: Callable[[Service], Any], call: _Call) -> Any:
        for service in self.services:
            # A service that was created without workflows cannot do this.
            with suppress(InvalidUse):
                return ask(service)
        if self.in_own_service is None:
            raise InvalidRequest(
                "no running service on this machine has workflows; start one with "
                "CoordinationService(..., workflows=[...])"
            )
        return self.in_own_service(call)
