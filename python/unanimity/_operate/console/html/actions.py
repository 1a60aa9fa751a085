"""The action buttons. Each opens a form that explains the action and asks for a reason and a name.

The page's script remembers the name and adds the session key.

Invariant: a form submits exactly the id that it was created for, whatever characters the id
contains. Ids are therefore percent-encoded once before the form's own encoding.

It also reads the topic and the value from the form that sends a message to a run. Invariant: a
value is sent as it was written, or is rejected.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from ...._base.formatting import is_blank, plain
from ...._engine import CANCEL_TOPIC, RETRY_TOPIC
from ...._exceptions import InvalidRequest
from ...._observe.history.records import CoordinationRecord
from ...._types import CoordinationType, TransactionState
from ...control.workflow_actions import LIMITS, check_override
from .markup import Markup, tag, visit

if TYPE_CHECKING:
    from ...._workflows.client.dispatcher_listing import QueueSummary
    from ...control.deployment import Deployment

WITHOUT_REASON = ("plan-rerun", "count-runs", "stop-job")
"""The actions that change no data, and therefore ask for neither a reason nor a name."""
SELECTED = "run:"
"""Precedes the id of a run in the name of its checkbox."""
_STEPS = (CoordinationType.SAGA_ORCHESTRATION, CoordinationType.EVENTUAL_CONSISTENCY)
_CHOREOGRAPHED = CoordinationType.SAGA_CHOREOGRAPHY
_BUTTONS = {CANCEL_TOPIC: "Cancel run", RETRY_TOPIC: "Retry run"}


def action(
    words: str,
    explanation: str,
    path: str,
    kind: str = "",
    *,
    instance_key: str = "",
    inputs: Sequence[Markup] = (),
    **fields: str,
) -> Markup:
    """Create a button that opens a form; `explanation` explains the action.

    `instance_key` distinguishes buttons on one page that perform the same action. `inputs` are
    fields that the user fills in, in addition to the reason and the name.
    """
    reason = tag("input", name="reason", required=True, maxlength="1000", autocomplete="off")
    name = tag("input", name="by", required=True, maxlength="80", autocomplete="name")
    signature = tag("label", "Reason", reason, class_="wide"), tag("label", "Your name", name)
    form = tag(
        "form",
        tag("p", explanation),
        _hidden(fields),
        inputs,
        None if path in WITHOUT_REASON else signature,
        tag("button", words),
        method="post",
        action=f"/act/{path}",
    )
    known = " ".join((instance_key, path, *fields.values()))
    # In a form that cancels something, "Cancel" would be ambiguous.
    close = "Close" if words.startswith("Cancel") else "Cancel"
    summary = tag("summary", tag("span", words), tag("span", close, class_="cancel"))
    return tag("details", summary, form, class_=kind or None, data_id=known)


def _hidden(fields: Mapping[str, str]) -> list[Markup]:
    given = [
        tag("input", type="hidden", name=k, value=quote(it, safe="")) for k, it in fields.items()
    ]
    return [*given, tag("input", type="hidden", name="key")]


def actions(buttons: Iterable[Markup]) -> Markup | None:
    """Create a row of buttons, or return None for a read-only user."""
    markup = list(buttons)
    return tag("div", markup, class_="actions") if markup and visit.get().can_change else None


def redrive(coordination_id: str, operation_id: str, what: str) -> Markup:
    """Create the button that retries a parked step."""
    explanation = f"Retries {what}. Fix the cause first."
    return action(
        "Retry", explanation, "redrive", "first", id=coordination_id, operation=operation_id
    )


def redrive_store(store: str, count: int | None, cause: str) -> Markup:
    """Create the button that retries all of a store's parked steps that share a cause.

    `count` is None if the total is unknown.
    """
    all_of_them = "all" if count is None else f"all {count}"
    explanation = f"Retries {all_of_them} steps with this cause. Fix the cause first."
    words = f"Retry {all_of_them}"
    return action(words, explanation, "redrive-all", "first", store=store, cause=cause)


def pause(store: str) -> Markup:
    """Create the button that pauses a store."""
    explanation = (
        f"New coordinations that need {store} will be rejected with your reason until you resume "
        "the store or the service restarts."
    )
    return action(f"Pause {store}", explanation, "pause", store=store)


def resume(store: str) -> Markup:
    """Create the button that resumes a paused store."""
    explanation = f"Resumes sending work to {store}."
    return action(f"Resume {store}", explanation, "resume", "first", store=store)


def release(holder: str, lock: str = "") -> Markup:
    """Create the button that releases all of a holder's locks; `lock` distinguishes duplicates."""
    explanation = (
        f"Releases all locks held by {holder}, so that waiting requests can acquire them. The "
        f"console cannot tell whether {holder} is still working, and the holder will not be "
        "notified, so check first."
    )
    return action(
        "Release its locks", explanation, "release", "risky", instance_key=lock, holder=holder
    )


def retry_run(run_id: str) -> Markup:
    """Create the button that retries everything that is parked in a run."""
    explanation = "Retries everything that is parked in this run. Fix the cause first."
    return action("Retry run", explanation, "retry-run", "first", id=run_id)


def cancel_run(run_id: str) -> Markup:
    """Create the button that cancels a run."""
    explanation = (
        "Interrupts the workflow function, lets it clean up, and then compensates its steps. This "
        "has no effect on a run that is past its pivot."
    )
    return action("Cancel run", explanation, "cancel-run", "risky", id=run_id)


def abort_run(run_id: str) -> Markup:
    """Create the button that ends a run without its function."""
    explanation = (
        "Ends the run without calling the workflow function, so its cleanup code does not run. The "
        "steps are compensated, unless the run is past its pivot."
    )
    return action("Abort", explanation, "abort", "risky", id=run_id)


def for_schedule(id: str, *, is_paused: bool) -> list[Markup]:
    """Create the buttons of a schedule."""
    pause = f"{id} starts no runs until you resume it. An open run continues."
    resume = f"{id} continues with its next time. The times of the pause are not made up for."
    now = f"Starts an additional run of {id}, even during a pause or while another run is open."
    return [
        action("Resume", resume, "resume-schedule", "first", schedule=id)
        if is_paused
        else action("Pause", pause, "pause-schedule", schedule=id),
        action("Run now", now, "run-schedule", schedule=id),
    ]


def for_queue(queue: QueueSummary) -> list[Markup]:
    """Create the buttons of a queue."""
    name = queue.name
    pause = f"{name} starts nothing until you resume it. Work that has started continues."
    override = "Replaces the limits that you fill in, even after a deployment, until you clear it."
    inputs = [_field(_label_of(it), it, inputmode="decimal", size="8") for it in LIMITS]
    buttons = [
        action("Resume", f"{name} starts work again.", "resume-queue", "first", queue=name)
        if queue.is_paused
        else action("Pause", pause, "pause-queue", queue=name),
        action("Override", override, "override-queue", inputs=inputs, queue=name),
    ]
    if queue.is_overridden:
        clear = "Returns to the limits that the code declares."
        buttons.append(action("Clear override", clear, "clear-override", queue=name))
    return buttons


def _label_of(limit: str) -> str:
    return limit.replace("_", " ").capitalize()


def limits_in(fields: Mapping[str, str]) -> dict[str, float]:
    """Return the limits that were entered in the form of an override."""
    limits = {}
    for name, kind in LIMITS.items():
        if text := fields.get(name, "").strip():
            try:
                limits[name] = kind(text)
            except ValueError:
                what = "an integer" if kind is int else "a number"
                raise InvalidRequest(f"{_label_of(name)} must be {what}, got {text!r}") from None
    check_override(fields["queue"], limits, _label_of)
    return limits


def _field(label: str, name: str, **attributes: object) -> Markup:
    return tag("label", label, tag("input", name=name, autocomplete="off", **attributes))


def _answers() -> list[Markup]:
    return [
        _field("From step (optional)", "from_step"),
        _field("Keep (optional, comma-separated)", "keep"),
        _field("Allow (optional, comma-separated)", "allow"),
    ]


def plan_rerun(run_id: str) -> Markup:
    """Create the button that leads to the plan of a rerun."""
    explanation = "Shows which steps a rerun would reuse and which would run. Nothing starts yet."
    inputs = _field("New run ID (optional)", "new_id"), *_answers()
    return action("Plan a rerun", explanation, "plan-rerun", inputs=inputs, id=run_id)


def count_runs(kind: str, filters: Mapping[str, str]) -> Markup:
    """Create the button that leads to the count of a bulk action."""
    explanation = f"Counts the runs of this filter that you can {kind}. Nothing is changed yet."
    since = f"{'Finished' if kind == 'rerun' else 'Started'} since (UTC, optional)"
    inputs = [_field(since, "since", type="datetime-local", step="1")]
    if kind == "rerun":
        inputs += _answers()
        box = tag("input", type="checkbox", name="cancelled")
        inputs.append(tag("label", "Only cancelled and aborted runs", box))
    words, fields = f"{kind.capitalize()} all…", {"bulk": kind, **filters}
    return action(words, explanation, "count-runs", "", instance_key="", inputs=inputs, **fields)


def rerun_cause(filters: Mapping[str, str], since: datetime) -> Markup:
    """Create the button that leads to the preview of a rerun of all failures with one cause."""
    fields = {**filters, "bulk": "rerun", "since": since.isoformat(timespec="minutes")}
    button = tag("button", "Rerun these…")
    return tag("form", _hidden(fields), button, method="post", action="/act/count-runs")


def for_selected() -> Markup | None:
    """Create the form to which the checkboxes of a list of runs belong."""
    buttons = [
        tag("button", f"{it.capitalize()} selected…", name="bulk", value=it)
        for it in ("rerun", "retry", "cancel")
    ]
    hidden = _hidden({"selected": "yes"})
    form = tag("form", hidden, buttons, id="selected", method="post", action="/act/count-runs")
    return form if visit.get().can_change else None


def checkbox(run_id: str) -> Markup | None:
    """Create the box that selects a run. A refresh never gives it to another run."""
    name = SELECTED + quote(run_id, safe="")
    box = tag(
        "input",
        type="checkbox",
        name=name,
        form="selected",
        aria_label=f"Select {run_id}",
        data_id=name,
    )
    return box if visit.get().can_change else None


def send_message(run_id: str, topics: Sequence[str]) -> Markup:
    """Create the button that sends a message. `topics` are those that the run is waiting for."""
    # A topic that the page would alter cannot be suggested.
    known = [topic for topic in topics if plain(topic) == topic]
    topic = tag(
        "input",
        name="topic",
        value=known[0] if len(topics) == len(known) == 1 else None,
        list="topics",
        required=True,
        autocomplete="off",
    )
    value = tag("textarea", name="value", rows="3", spellcheck="false")
    inputs = (
        tag("label", "Topic", topic, class_="wide"),
        tag("datalist", [tag("option", value=it) for it in known], id="topics"),
        tag("label", "Value (JSON)", value, class_="line"),
    )
    explanation = (
        'The run receives the value on this topic. Write it as JSON, such as 90, "yes" or '
        '{"approved": true}. An empty value is sent as null.'
    )
    return action("Send a message", explanation, "send", inputs=inputs, id=run_id)


def resolve_step(step_id: str) -> list[Markup]:
    """Create the buttons that end a parked step of a run without calling it again."""
    done = "Records that you did this work manually. The step's result is None."
    abandoned = (
        "The step is not called again. Unless it is a compensation, the workflow function receives "
        "StepFailed, and the run stays parked if the function does not handle that error."
    )
    return [
        action("Done manually", done, "resolve", id=step_id, outcome="commit"),
        action("Give up", abandoned, "resolve", "risky", id=step_id, outcome="abort"),
    ]


def dismiss(id: str) -> Markup:
    """Create the button that removes dropped work from the list."""
    explanation = "Removes this entry. The dropped work is not repeated."
    return action("Dismiss", explanation, "resolve", id=id, outcome="commit")


def for_record(record: CoordinationRecord, source: Deployment) -> list[Markup]:
    """Create the buttons that apply to a coordination in its current state."""
    if record.completed_at is None and record.coordination_type is _CHOREOGRAPHED:
        # Its steps are separate coordinations, and only a compensation is ever parked.
        if not source.reader.dead_letters(None, record.coordination_id):
            return []
        explanation = "Records that you undid the parked step manually. The saga then continues."
        id = record.coordination_id
        return [action("Done manually", explanation, "resolve", id=id, outcome="abort")]
    if record.completed_at is None and record.state is TransactionState.FAILED:
        return _resolutions(record, source)
    if record.completed_at is not None or record.decision is not None or record._has_only_votes:
        return []
    if record.coordination_type is CoordinationType.EVENTUAL_CONSISTENCY:
        return []
    explanation = "Undoes the changes made so far in every store."
    return [action("Abort", explanation, "abort", "risky", id=record.coordination_id)]


def _resolutions(record: CoordinationRecord, source: Deployment) -> list[Markup]:
    def resolve(outcome: str, words: str, explanation: str, kind: str = "") -> Markup:
        return action(
            words, explanation, "resolve", kind, id=record.coordination_id, outcome=outcome
        )

    is_saga = record.coordination_type is CoordinationType.SAGA_ORCHESTRATION
    if is_saga and record.decision:
        # The decision is final: an operator can only report on the parked steps.
        did = "completed" if record.decision == "COMMIT" else "undid"
        explanation = f"Records that you {did} the parked steps manually. The saga then continues."
        return [resolve(record.decision.lower(), "Done manually", explanation)]
    if record.coordination_type in _STEPS:
        done = (
            "Records that you completed the parked steps manually. The remaining steps then "
            "continue."
        )
        rest = "are compensated" if is_saga else "remain applied"
        undone = f"The parked steps are abandoned. The other steps {rest}."
        commit, abort = "Done manually", "Give up"
    else:
        begin = "Records that you repaired the data manually, so that"
        end = "Writes no data, and discards the rejected change. The coordination finishes as"
        failed = "failed, because that was not its decision"
        states = (failed, "aborted") if record.decision == "ABORT" else ("committed", failed)
        done = f"{begin} every store has the change. {end} {states[0]}."
        undone = f"{begin} no store has the change. {end} {states[1]}."
        commit, abort = "Mark as committed", "Mark as aborted"
    buttons = [resolve("commit", commit, done), resolve("abort", abort, undone, "risky")]
    asked = ", ".join(record._rejecting_stores)
    if asked and source.resender_of(record.coordination_id) is not None:
        explanation = (
            f"Resends the decision to {asked}, which rejected it. Fix the cause "
            "first. If the retry succeeds, all stores agree and no further action is needed."
        )
        buttons.insert(0, resolve("retry", "Retry", explanation, "first"))
    return buttons


class FormError(Exception):
    """A field is invalid. The message is one or more complete sentences."""


def message_in(fields: Mapping[str, str]) -> tuple[str, Any]:
    """Return the topic and the value. An empty value is None."""
    topic, text = fields.get("topic", ""), fields.get("value", "")
    if is_blank(topic):
        raise FormError("The topic is empty.")
    if topic in _BUTTONS:
        raise FormError(f'The topic {topic} is reserved; use the button "{_BUTTONS[topic]}".')
    if not text.strip():
        return topic, None
    try:
        return topic, json.loads(
            text, parse_float=_finite, parse_constant=_finite, object_pairs_hook=_object
        )
    except json.JSONDecodeError as error:
        raise FormError(
            f"The value is not valid JSON: {error.msg.removesuffix(' at')} at line {error.lineno}, "
            f'column {error.colno}. A string needs double quotes, as in "yes".'
        ) from None
    except ValueError as error:
        raise FormError(f"The value is not valid JSON: {error}.") from None
    except RecursionError:
        raise FormError("The value is nested too deeply.") from None


def _finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"{text} is not a finite number")
    return number


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(f"the key {key!r} appears twice in one object")
        found[key] = value
    return found
