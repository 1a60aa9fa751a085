"""The commands for incidents: queue, rerun, cancel-all, retry-all, rerun-all.

They need no worker and none of the workflows' code. Invariant: an interrupted command can be
repeated.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial

from .._base.arguments import parse_time
from .._base.formatting import count_of, plain
from .._base.users import user_name
from .._exceptions import InvalidRequest
from .._operate.control.workflow_actions import LIMITS, check_override
from .._views.progress import Progress
from .._workflows.client.bulk_actions import BulkResult, Selection
from .._workflows.client.reruns import Answers, note_on_cleanup
from .output import UsageError, print_json, report, say, warn
from .signature import signed_reason
from .workflows import labels_of, operator_of


def queue_verb(arguments: Namespace) -> int:
    """Pause or resume a queue, or override its limits."""
    limits = {name: it for name in LIMITS if (it := getattr(arguments, name)) is not None}
    if (arguments.what == "override") != bool(limits):
        options = "--max-running, --max-per-key, or --max-starts with --per-seconds"
        verb = "cannot be used with" if limits else "needs"
        raise UsageError(f"queue {arguments.what} {verb} {options}")
    if limits:
        try:
            check_override(arguments.name, limits, lambda it: f"--{it.replace('_', '-')}")
        except InvalidRequest as error:
            raise UsageError(str(error)) from None
    action, reason = arguments.what.replace("-", "_"), arguments.reason or ""
    queue = operator_of(arguments).change_queue(arguments.name, action, reason, user_name(), limits)
    report(arguments, queue, queue.to_text())
    return 0


def _answers(arguments: Namespace) -> Answers:
    return Answers(arguments.from_step, arguments.keep, arguments.allow)


def rerun_verb(arguments: Namespace) -> int:
    """Run a finished run again, or print the plan."""
    operator, chosen = operator_of(arguments), (arguments.run, arguments.id, _answers(arguments))
    if arguments.dry_run:
        plan = operator.plan_rerun(*chosen)
        report(arguments, plan, f"nothing was changed; without --dry-run:\n{plan.to_text()}")
        return 0
    cleanup: Sequence[str] = ()
    # A run that has its rerun has no plan. Any other error is raised again below.
    with suppress(InvalidRequest):
        cleanup = operator.plan_rerun(*chosen).cleanup
    id = operator_of(arguments).rerun(*chosen, signed_reason(None))
    text, found = (
        f"the rerun of {plain(arguments.run)} is {plain(id)}",
        {"run_id": arguments.run, "id": id},
    )
    if cleanup:
        text, found["cleanup"] = f"{text}; {plain(note_on_cleanup(cleanup))}", cleanup
    report(arguments, found, text)
    return 0


def _selection(action: str, arguments: Namespace) -> Selection:
    try:
        times = parse_time("--since", arguments.since), parse_time("--until", arguments.until)
        chosen = Selection(arguments.workflow, arguments.state, labels_of(arguments.label), *times)
        chosen.filter_for(action)
    except InvalidRequest as error:
        raise UsageError(str(error).replace(f"{action}_workflows()", arguments.verb)) from None
    return chosen


def _change_runs(action: str, arguments: Namespace) -> int:
    """Act on all runs that match. Returns 1 if any could not be changed."""
    selection, reason = _selection(action, arguments), signed_reason(arguments.reason)
    bar: Progress | None = None
    with ExitStack() as stack:

        def show(result: BulkResult) -> None:
            nonlocal bar
            if bar is None:
                if not (arguments.json or arguments.dry_run):
                    warn(count_of(result.matched, "run matches", "runs match"))
                bar = Progress("checking" if arguments.dry_run else action, result.matched)
                stack.callback(bar.end)
            bar.step_to(result.changed + result.skipped + result.failed)

        result = operator_of(arguments).change_runs(
            action, selection, reason, _answers(arguments), arguments.dry_run, show
        )
        show(result)
    if arguments.json:
        print_json(result)
    else:
        say(str(result))
        for id, error in result.errors.items():
            warn(f"{id}: {error}")
    return 1 if result.failed else 0


cancel_all_verb = partial(_change_runs, "cancel")
retry_all_verb = partial(_change_runs, "retry")
rerun_all_verb = partial(_change_runs, "rerun")
