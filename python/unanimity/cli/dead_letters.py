"""The commands for steps whose retries are exhausted: dead-letters, redrive, redrive-all.

They open no store. The step is retried immediately by the process that drives it, or otherwise by
the next service that opens the journal. Invariant: a coordination owned by a live process is
changed only by that process.
"""

from __future__ import annotations

from argparse import Namespace
from typing import TYPE_CHECKING

from .._base.formatting import command, count_of, moment, plain
from .._base.workflow_names import call_in
from .._exceptions import InvalidRequest
from .._observe.history.steps import DeadLetter, is_projection
from .._operate.control.client import ServiceClient
from .._operate.control.deployment import writer_of
from .._operate.control.redriving import Plan, parked_steps, plan_of
from .._views.text import text_table
from .journal import open_deployment, open_reader
from .output import print_json, report, say, warn
from .signature import signed_reason

if TYPE_CHECKING:
    from .._operate.control.deployment import Deployment

_HEADERS = ("operation", "coordination", "store", "type", "work", "attempts", "since", "message")


def dead_letters_verb(arguments: Namespace) -> int:
    """List the parked steps. Returns 1 if there are any."""
    with open_reader(arguments.journal) as reader:
        letters = [DeadLetter.from_engine(row) for row in reader.dead_letters()]
    table = text_table(_HEADERS, [_row(letter) for letter in letters], None) if letters else None
    report(arguments, letters, table or "no steps are parked")
    return 1 if letters else 0


def _row(letter: DeadLetter) -> tuple[object, ...]:
    return (
        letter.operation_id,
        letter.coordination_id,
        letter.store,
        letter.operation_type,
        letter.work,
        letter.attempts,
        moment(letter.parked_at),
        letter.error_message,
    )


def redrive_verb(arguments: Namespace) -> int:
    """Retry a parked step."""
    operation = arguments.operation
    with open_deployment(arguments) as deployment:
        parked = parked_steps(deployment.reader, id=arguments.coordination)
        if call_in(operation) and all(it.operation_id != operation for it in parked):
            # `show` prints this id for a step of a workflow.
            operation = arguments.operation = f"{operation}:0"
        letters = [it for it in parked if it.operation_id == operation]
        if not letters:
            raise _not_parked(f"has the operation id {operation}")
        # If several coordinations share the operation id, the journal raises an error that lists
        # them.
        if not arguments.dry_run or len(letters) > 1:
            return _redrive_one(deployment, letters, arguments)
        plan = plan_of(deployment, letters)
    return _print_outcome(plan, plan.counts(), arguments)


def redrive_all_verb(arguments: Namespace) -> int:
    """Retry all parked steps that match the arguments."""
    with open_deployment(arguments) as deployment:
        reader = deployment.reader
        letters = parked_steps(reader, arguments.store, arguments.message, arguments.coordination)
        if not letters:
            raise _not_parked("matches these options")
        plan = plan_of(deployment, letters)
        reason = signed_reason(arguments.reason)
        counts = plan.counts() if arguments.dry_run else plan.carry_out(writer_of(reader), reason)
    return _print_outcome(plan, counts, arguments)


def _not_parked(which: str) -> InvalidRequest:
    return InvalidRequest(f"no parked step {which}; `{command('dead-letters')}` lists them")


def _redrive_one(deployment: Deployment, letters: list[DeadLetter], arguments: Namespace) -> int:
    operation, coordination = arguments.operation, letters[0].coordination_id
    service = deployment.driver_of(coordination) if len(letters) == 1 else None
    driver = service or deployment.reader
    is_driven = bool(plan_of(deployment, letters).remote)
    reason = signed_reason(arguments.reason)
    if not writer_of(driver).redrive(operation, arguments.coordination, reason):
        raise InvalidRequest(f"the step {operation} is no longer parked")
    if is_driven or isinstance(driver, ServiceClient):
        outcome = "is being retried by the service that runs it"
    elif is_projection(letters[0]):
        outcome = "will resume in the service that runs it, or in the next one to start"
    else:
        outcome = "will be retried by the next service that opens the journal"
    data = {"operation_id": operation, "redriven": True}
    report(arguments, data, f"{plain(operation)} {outcome}")
    return 0


def _print_outcome(plan: Plan, counts: dict[str, int], arguments: Namespace) -> int:
    """Print the result or, with --dry-run, the expected result."""
    if arguments.json:
        print_json({"dry_run": arguments.dry_run, **counts})
        return 1 if counts["left"] else 0
    if arguments.dry_run:
        say("nothing was changed; without --dry-run:")
    if counts["now"]:
        say(f"{_steps(counts['now'])} being retried by the service that runs them")
    if counts["later"]:
        say(
            f"{_steps(counts['later'])} queued for retry by the next service that opens the journal"
        )
    for process, count in plan.left.items():
        warn(
            f"{_steps(count)} still parked: only {process} can retry them, but it is not "
            "responding; run this again once it responds or has exited"
        )
    return 1 if counts["left"] else 0


def _steps(count: int) -> str:
    return f"{count_of(count, 'step')} {'is' if count == 1 else 'are'}"
