"""Reruns and bulk actions: first a preview, then the action, each on a page that shows progress.

A job runs in a thread, because it can outlast a request. Invariant: a confirmation applies the
arguments of its preview, which stay on the server, and a bulk action leaves later runs alone.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from threading import Lock
from typing import TYPE_CHECKING
from urllib.parse import unquote

from ...._base.formatting import count_of, moment
from ...._base.log import logger
from ...._exceptions import InvalidRequest, UnanimityError
from ...._runtime.http_server import Response
from ...._runtime.threads import Threads
from ...._workflows.client.bulk_actions import STATES, BulkResult, Selection
from ...._workflows.client.reruns import Answers, RerunPlan, note_on_cleanup
from ..html.actions import SELECTED, action, actions
from ..html.frame import Frame, notice, page, section
from ..html.markup import Markup, facts, link_to_run, sentence, table, tag, url_of
from .coordinations import parse_time
from .workflows import FILTERS, label_in, states_for

if TYPE_CHECKING:
    from ...control.deployment import Deployment
    from ..router import PageContext

_logger = logger("unanimity.control")

_JOBS_MAX = 100
# How long a button waits for its job, so that the page of a short job is already complete.
_WAIT_SECONDS = 2.0

# The URL of the result page, and a confirmation message.
_Next = tuple[str, str]
_Outcome = BulkResult | RerunPlan


@dataclass
class Job:
    """A preview or a bulk action. `confirm` carries out a preview, and takes the reason."""

    title: str
    about: list[tuple[str, object]]
    confirm: Callable[[str], _Next] | None = None
    progress: BulkResult | None = None
    is_stopped: bool = False
    outcome: Future[_Outcome] = field(default_factory=Future)

    def report(self, progress: BulkResult) -> None:
        """Keep the progress, and end the action if the operator has stopped it."""
        self.progress = progress
        if self.is_stopped:
            raise InvalidRequest("it was stopped; repeat the action to finish it")


class Jobs:
    """The latest jobs of one console. The methods that take a form are its actions."""

    def __init__(self) -> None:
        """Create an empty set of jobs."""
        self._lock = Lock()
        self._jobs: dict[str, Job] = {}

    def get(self, key: str) -> Job:
        """Return a job, or raise InvalidRequest."""
        if (job := self._jobs.get(key)) is None:
            raise InvalidRequest("this console no longer has the action; repeat it")
        return job

    def running(self) -> list[Markup]:
        """Link to the actions that are in progress."""
        with self._lock:
            jobs = [it for it in self._jobs.items() if not (it[1].confirm or it[1].outcome.done())]
        return [tag("a", job.title, href=url_of("/job", job=key)) for key, job in jobs]

    def forget_finished(self, kept: int = 0) -> None:
        """Drop the finished jobs, except for the latest `kept`."""
        with self._lock:
            finished = [key for key, job in self._jobs.items() if job.outcome.done()]
            for key in finished[::-1][kept:]:
                del self._jobs[key]

    def _start(self, job: Job, work: Callable[[], _Outcome]) -> _Next:
        def run() -> _Outcome:
            try:
                return work()
            except Exception as error:
                if not isinstance(error, UnanimityError):
                    _logger.exception("an action of the console has failed")
                raise

        self.forget_finished(_JOBS_MAX)
        key, thread = secrets.token_hex(8), Threads(1, "unanimity-console-job")
        job.outcome = thread.submit(run)
        thread.shutdown(wait=False)
        with self._lock:
            self._jobs[key] = job
        wait([job.outcome], _WAIT_SECONDS)
        return url_of("/job", job=key), ""

    def plan_rerun(self, source: Deployment, values: Mapping[str, str], _: str) -> _Next:
        """Show the plan of a rerun."""
        chosen = values["id"], values.get("new_id"), _answers_in(values)

        def confirm(reason: str) -> _Next:
            id = source.operator().rerun(*chosen, reason)
            return url_of("/run", id=id), "The rerun was started"

        job = Job("Rerun", [("run", link_to_run(chosen[0])), *_facts_of(chosen[2])], confirm)
        return self._start(job, lambda: source.operator().plan_rerun(*chosen))

    def count_runs(self, source: Deployment, values: Mapping[str, str], _: str) -> _Next:
        """Show what a bulk action would do to the runs that match a filter of the run list."""
        kind, answers = values["bulk"], _answers_in(values)
        workflow, state, label, cause, after, before = (values.get(name, "") for name in FILTERS)
        times = parse_time("since", values.get("since", "")), parse_time("after", after)
        since, now = max(filter(None, times), default=None), datetime.now(timezone.utc)
        now = min(now, parse_time("before", before) or now)
        states = states_for(kind, state) if state else None
        if values.get("cancelled"):
            states = ["cancelled"]
        selection = Selection(
            workflow.strip() or None, states, label_in(label), since, cause=cause or None
        )
        if values.get("selected"):
            ids = [unquote(it.removeprefix(SELECTED)) for it in values if it.startswith(SELECTED)]
            if not ids:
                raise InvalidRequest("no run is selected; go back and select some")
            selection = Selection(state=STATES[kind], ids=ids)
        # With `until`, a selection without any filter would be accepted.
        replace(selection, until=now if before else None).filter_for(kind)
        selection = replace(selection, until=now)
        about: list[tuple[str, object]] = [
            ("workflow", selection.workflow),
            ("runs", ", ".join(selection.ids or ())),
            (
                "cause",
                cause
                and tag(
                    "a",
                    "runs with the same error",
                    href=url_of("/workflows", workflow=workflow, state=state, cause=cause),
                ),
            ),
            ("state", ", ".join(selection.states_for(kind))),
            *(("label", label), ("since", since and moment(since)), ("until", moment(now))),
            *_facts_of(answers),
        ]

        def start(reason: str, confirm: Callable[[str], _Next] | None = None) -> _Next:
            title = f"{kind.capitalize()} {'selected' if selection.ids else 'all'}"
            job, dry_run = Job(title, about, confirm), confirm is not None
            return self._start(
                job,
                lambda: source.operator().change_runs(
                    kind, selection, reason, answers, dry_run, job.report
                ),
            )

        return start("a preview", start)

    def confirm(self, _: Deployment, values: Mapping[str, str], reason: str) -> _Next:
        """Carry out a preview."""
        if (confirm := self.get(values["job"]).confirm) is None:
            raise InvalidRequest("the action has already started")
        return confirm(reason)

    def stop(self, _: Deployment, values: Mapping[str, str], __: str) -> _Next:
        """Stop a bulk action. What it has changed stays changed."""
        job = self.get(values["job"])
        job.is_stopped = True
        wait([job.outcome], _WAIT_SECONDS)
        return url_of("/job", job=values["job"]), ""


def _answers_in(values: Mapping[str, str]) -> Answers:
    lists = (map(str.strip, values.get(it, "").split(",")) for it in ("keep", "allow"))
    return Answers(values.get("from_step"), *(filter(None, it) for it in lists))


def _facts_of(answers: Answers) -> list[tuple[str, object]]:
    keep, allow = ", ".join(answers.keep), ", ".join(answers.allow)
    return [("from step", answers.from_step), ("keep", keep), ("allow", allow)]


def one(context: PageContext, frame: Frame) -> Response:
    """Show the job whose key is in the query."""
    key = context.query.get("job", "")
    try:
        job = context.jobs.get(key)
    except InvalidRequest as missing:
        words = notice(sentence(str(missing)))
        return page(frame, "/workflows", "Action not found", words, status=404, is_live=False)
    is_done = job.outcome.done()
    error = job.outcome.exception() if is_done else None
    result = job.outcome.result() if is_done and error is None else job.progress
    buttons = []
    if not is_done and not job.is_stopped:
        buttons = [action("Stop", "Stops after the current batch.", "stop-job", job=key)]
    elif is_done and error is None and job.confirm is not None:
        buttons = _confirmation(job.outcome.result(), key)
    parts = {
        "error": None if error is None else notice(sentence(str(error)), is_bad=True),
        "about": tag("section", facts(it for it in job.about if it[1])),
        "result": _plan(result) if isinstance(result, RerunPlan) else _counts(result, is_done),
        "buttons": actions(buttons),
    }
    content = [tag("div", part, data_id=name, class_="part") for name, part in parts.items()]
    return page(frame, "/workflows", job.title, content, is_live=not is_done)


def _confirmation(preview: _Outcome, key: str) -> list[Markup]:
    if isinstance(preview, RerunPlan):
        words, explanation = "Start the rerun", f"Starts the run {preview.id}."
    elif preview.changed:
        words = f"{preview.action.capitalize()} {count_of(preview.changed, 'run')}"
        explanation = "Acts on the runs that still match. You can stop it and repeat it."
    else:
        return []
    if preview.cleanup:
        explanation += f" Note that {note_on_cleanup(preview.cleanup)}."
    return [action(words, explanation, "confirm-job", "first", job=key)]


def _plan(plan: RerunPlan) -> Markup:
    steps, dropped = plan._table(), ", ".join(plan.dropped_messages)
    note = tag("p", f"Messages that are not delivered again: {dropped}") if dropped else None
    return section("Plan", table(steps.columns, steps.rows, steps.empty), note)


def _counts(result: BulkResult | None, is_done: bool) -> Markup | None:
    if result is None:
        return None if is_done else notice("Working…")
    done = result.changed + result.skipped + result.failed
    bar = tag("progress", value=done, max=result.matched, aria_label="Progress")
    errors = [(link_to_run(id), error) for id, error in result.errors.items()]
    return section(
        "Preview" if result.is_dry_run else "Result" if is_done else "Progress",
        tag("p", str(result), role="status"),
        None if is_done else bar,
        table(("run", "error"), errors, "") if errors else None,
    )
