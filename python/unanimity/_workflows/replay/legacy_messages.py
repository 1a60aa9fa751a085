"""Exchanges messages with release 3d7cb57c during a rolling upgrade.

While a process of that release has the journal open, it runs all workflows, and reads the n-th
message of a run from the coordination `RUN//inbox/n`. Invariant: a message that is stored this way
reaches its run even if the run is converted at the same time.
"""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Any

from ..._base.workflow_names import INBOX_STORE, RUN_KEY
from ..._coordination.internals import Internals
from ..._exceptions import InvalidRequest
from ..._types import CoordinationRequest, CoordinationType, Outcome

if TYPE_CHECKING:
    from ..worker.service_workflows import Workflows

_FOR_EVER = 10**10


async def is_older_release_running(workflows: Workflows) -> bool:
    """Whether the journal cannot be upgraded yet. Otherwise this upgrades it."""
    runs = workflows.runs
    return not runs.is_enabled() and await workflows.call(runs.enable)


async def send_to_older_release(
    workflows: Workflows, run_id: str, topic: str, value: Any, message_id: str
) -> bool:
    """Store a message in the old format. Returns False if the run has finished."""
    service = workflows.service
    state = await Internals(service).status_of(run_id)
    if state is None:
        raise InvalidRequest(f"there is no run '{run_id}'", code="request.not_found")
    if state.outcome is not Outcome.UNKNOWN:
        return False
    fields = {"run": run_id, "message_id": message_id, "topic": topic, "value": value}
    operations = [{"store": INBOX_STORE, "type": "message", **fields}]
    for number in count():
        id, kind = f"{run_id}//inbox/{number}", CoordinationType.EVENTUAL_CONSISTENCY
        if await Internals(service).status_of(id) is not None:
            continue
        request = CoordinationRequest(
            id, kind, [INBOX_STORE], operations, _FOR_EVER, "eventual", {RUN_KEY: run_id}
        )
        result = await workflows.submit(request)
        if result.code != "request.conflict":
            result.raise_for_state()
            break
    if not await is_older_release_running(workflows):
        # `forward` does the same, but the sender's next message could overtake it.
        await workflows.call(workflows.runs.send, run_id, message_id, topic, value)
    return True


async def forward(workflows: Workflows, message: dict[str, Any]) -> str | None:
    """Wake the run of a message in the old format, or repeat the message in the new one.

    Returns why that can never succeed, if so.
    """
    if await is_older_release_running(workflows):
        await workflows.call(workflows.runs.wake_for_older_release, message["run"])
        return None
    return await workflows.send_with_commit(message)
