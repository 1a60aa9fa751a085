"""Defines schedules and sends them commands. The engine decides when they start a run."""

from __future__ import annotations

import json
from datetime import datetime, timezone, tzinfo
from typing import TYPE_CHECKING, Any

from ..._base.arguments import NAME_MAX, brief, checked_text
from ..._base.module_names import keep_module_name
from ..._engine import schedule_id
from ..._exceptions import InvalidRequest
from ..._values.type_hints.annotations import signature_of
from ..declarations.queues import micros_of
from ..declarations.transaction_operations import checked_id
from ..replay.recorded_values import REMOTE_TIME
from ..replay.time_parameter import check_not_an_option
from .dispatcher_listing import ScheduleSummary, note_stall, read_schedule
from .run_handle import WorkflowRun

if TYPE_CHECKING:
    from ..declarations.decorators import WorkflowFunction
    from ..worker.service_workflows import Workflows


# The id of a run appends a time to that of its schedule.
_ID_MAX = 72
_POLICIES = ("last", "all", "none")


class Schedule:
    """A handle for a schedule, which starts runs of a workflow at set times.

    `service.schedule` creates a schedule and returns its handle. In any process, you can get a
    handle for an existing schedule with `service.get_schedule(id)`.

    Examples:
        >>> from datetime import datetime
        >>> from unanimity import durable
        >>> @durable.workflow
        ... async def tidy(at: datetime, user: str) -> str:
        ...     return f"tidied for {user}"
        >>> service = memory_service(workflows=[tidy])
        >>> nightly = await service.schedule(tidy, "ann", id="tidy-ann", cron="30 2 * * *")
        >>> await (await nightly.run_now()).result()
        'tidied for ann'
    """

    def __init__(self, workflows: Workflows, id: str) -> None:
        """Keep the id. Handles are created by a service's `schedule` and `get_schedule`."""
        self._workflows = workflows
        self.id = checked_text(id, "id")

    async def describe(self) -> ScheduleSummary:
        """Return the schedule's definition, when it next starts a run, and its latest run."""
        found = await read_schedule(self._workflows.service, schedule_id(self.id))
        if found is None:
            message = f"there is no schedule '{self.id}'; create it with service.schedule(...)"
            raise InvalidRequest(message, code="request.not_found")
        return found

    async def pause(self) -> None:
        """Stop the schedule from starting runs, until you call `resume`.

        A run that has already started continues.
        """
        await self.describe()
        await self._send("pause")

    async def resume(self) -> None:
        """Let a paused schedule start runs again.

        Runs that would have been due during the pause are skipped.
        """
        await self.describe()
        await self._send("resume")

    async def run_now(self) -> WorkflowRun[Any]:
        """Start an extra run of the schedule's workflow immediately, and return the run's handle.

        This works even if the schedule is paused, or if its previous run has not finished.
        """
        await self.describe()
        workflows = self._workflows
        await workflows.ready()
        return WorkflowRun(
            workflows, await workflows.call(workflows.runs.run_schedule_now, self.id)
        )

    async def delete(self) -> None:
        """Delete the schedule, if it exists. A run that it has already started continues."""
        try:
            await self._send("delete")
        except InvalidRequest as error:
            if error.code != "request.not_found":
                raise

    async def _send(self, command: object) -> None:
        await self._workflows.ready()
        await self._workflows.call(self._workflows.runs.command_schedule, self.id, command)

    def __repr__(self) -> str:
        return f"Schedule({self.id!r})"


async def change(schedule: Schedule, command: str) -> str | None:
    """Carry out an operator's command. Returns the id of the run if it has started one."""
    if command == "run":
        return (await schedule.run_now()).id
    if command not in ("pause", "resume"):
        raise InvalidRequest(f"command must be 'pause', 'resume' or 'run', got {command!r}")
    await (schedule.pause() if command == "pause" else schedule.resume())
    return None


def times_of(cron: Any, every_seconds: Any, zone: Any) -> dict[str, Any]:
    """Convert the times of a schedule. The engine validates the expression and the zone."""
    if (cron is None) == (every_seconds is None):
        raise InvalidRequest("a schedule needs exactly one of cron= and every_seconds=")
    if cron is None:
        if zone is not None:
            raise InvalidRequest("zone applies only to cron=; an interval follows real time")
        return {"every": micros_of(every_seconds, "every_seconds", InvalidRequest)}
    name = "UTC" if zone is None or zone is timezone.utc else getattr(zone, "key", zone)
    if isinstance(name, tzinfo):
        raise InvalidRequest(
            f"zone must be an IANA name or a ZoneInfo, got {brief(zone)}; use a name such as "
            "'Europe/Berlin', or 'Etc/GMT-2' for the fixed offset UTC+2"
        )
    _check_days(checked_text(cron, "cron", NAME_MAX))
    return {"cron": {"pattern": cron, "zone": checked_text(name, "zone", NAME_MAX)}}


def _check_days(cron: str) -> None:
    """Reject day fields that Vixie cron combines with AND, because one starts with `*`."""
    fields = cron.split()
    days = (fields[-3], fields[-1]) if len(fields) >= 5 else ("*", "*")
    if not any(it.startswith("*/") for it in days) or {"*", "?"} & set(days) or "+" in days[1]:
        return
    both = [*fields[:-1], f"+{days[1]}"]
    either = [*fields[:-3], days[0].replace("*", "1-31"), fields[-2], days[1].replace("*", "0-6")]
    raise InvalidRequest(
        f"the cron expression '{cron}' is ambiguous, because a day may have to match both of its "
        f"day fields, or either; write '{' '.join(both)}' for both, or '{' '.join(either)}' for "
        "either"
    )


def check_unambiguous(
    workflow: WorkflowFunction[..., Any], positional: int, options: dict[str, Any]
) -> None:
    """Reject a given option of the schedule that may be meant for a parameter of the workflow."""
    for name, value in options.items():
        # The first parameter receives the time.
        if value is not None and workflow.shape.lacks(name, 1 + positional):
            raise InvalidRequest(
                f"{name}={value!r} is ambiguous, because {workflow.name}() has a parameter with "
                "that name; pass the parameter by position, or rename it"
            )


async def define(
    schedule: Schedule,
    workflow: WorkflowFunction[..., Any],
    call: tuple[tuple[Any, ...], dict[str, Any]],
    times: dict[str, Any],
    missed: str,
) -> None:
    """Create a schedule, or change its definition."""
    if len(schedule.id) > _ID_MAX:
        raise InvalidRequest(
            f"the id of a schedule must have at most {_ID_MAX} characters, got {len(schedule.id)}"
        )
    if missed not in _POLICIES:
        raise InvalidRequest(f"missed must be 'last', 'all' or 'none', got {brief(missed)}")
    if workflow.run_id is not None or workflow.run_options.start_at is not None:
        raise InvalidRequest(
            "a schedule chooses the id and the time of its runs; remove them from options()"
        )
    workflow = workflow.options(labels={"schedule": checked_id(schedule.id)})
    parameter, arguments = _bind(workflow, *call)
    metadata = workflow.metadata(arguments)
    schedule._workflows.check_options(metadata)
    arguments.pop(parameter or "", None)
    plan = {"id": schedule.id, "workflow": workflow.name, "time_parameter": parameter}
    await schedule._send(
        (json.dumps({**plan, "times": times, "missed": missed}), arguments, metadata)
    )
    await schedule._workflows.warn_unless_served(workflow.name)
    service = schedule._workflows.service
    if (found := await read_schedule(service, schedule_id(schedule.id))) is not None:
        note_stall(service, found)


def _bind(
    workflow: WorkflowFunction[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[str | None, dict[str, Any]]:
    """Return the parameter for the scheduled time, and the arguments with a placeholder for it."""
    if workflow.run_options.is_remote:
        return REMOTE_TIME, workflow.shape.bind(args, kwargs, workflow.name)
    check_not_an_option(signature := signature_of(workflow.function), workflow.name)
    first = next(iter(signature.parameters.values()), None)
    hint = f"a schedule passes its time first, as in {workflow.name}(at: datetime, ...)"
    if first is not None:
        annotation = "Any" if first.annotation is first.empty else str(first.annotation)
        is_time = "datetime" in annotation.lower() or annotation.endswith("Any")
        if first.kind > first.POSITIONAL_OR_KEYWORD or not is_time:
            raise InvalidRequest(f"the first parameter of {workflow.name}() is `{first}`; {hint}")
        args = (datetime.fromtimestamp(0, timezone.utc), *args)
    try:
        return first.name if first else None, workflow.shape.bind(args, kwargs, workflow.name)
    except TypeError as problem:
        raise InvalidRequest(f"cannot schedule {workflow.name}(): {problem}; {hint}") from None


keep_module_name(__name__)
