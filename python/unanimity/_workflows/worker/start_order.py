"""Keeps the starts of a key in order, even in a process without their workflow's definition.

Such a process finds the queue and the key parameter in the registry of workers.
"""

from __future__ import annotations

import asyncio
import json
from time import monotonic
from typing import TYPE_CHECKING, Any

from ..._engine import KEYS_PREFIX, OPTIONS_KEY, REMOTE_ARGUMENTS, Runs
from ..declarations.queues import digest_of_key, is_plain_key
from ..declarations.remote_workflows import is_remote
from ..replay.recorded_values import REMOTE_TIME

if TYPE_CHECKING:
    from ..._types import CoordinationRequest
    from .service_workflows import Workflows

# As long as a start with the definition waits for its queue.
_JOIN_SECONDS = 5
_POLL_SECONDS = 0.02


async def _signature_of(workflows: Workflows, name: str) -> dict[str, Any] | None:
    found: dict[str, Any] | None = json.loads(
        await workflows.call(workflows.runs.signature_of, name)
    )
    return found


async def will_join(workflows: Workflows, name: str, options: str | None) -> bool | None:
    """Whether a start joins the open run of its key. None if no worker has ever declared that."""
    if not is_remote(options):
        return Runs.joins(options)
    if name in workflows.known:
        return workflows.known[name].run_options.joins
    await workflows.ready()
    signature = await _signature_of(workflows, name)
    return None if signature is None else signature["keyed_queue"] == KEYS_PREFIX + name


async def keep_place(workflows: Workflows, request: CoordinationRequest) -> None:
    """Keep later runs from overtaking a recorded run that may not have reached its queue."""
    call = request.operations[0]
    name = call["type"]
    options = request.metadata.get(OPTIONS_KEY)
    own = workflows.known.get(name)
    if Runs.joins(options):
        # The start may repeat one whose process has died.
        record = await workflows.internals.describe(request.coordination_id)
        if record is not None and record._run is not None and record._run["may_lack_key"]:
            await workflows.call(workflows.runs.keep_place, request, KEYS_PREFIX + name, "")
    elif is_remote(options) and (own is None or own.run_options.joins):
        signature = await _signature_of(workflows, name)
        if signature is not None and (queue := signature["keyed_queue"]):
            key = _key_in(call["arguments"], signature.get("key"))
            await workflows.call(workflows.runs.keep_place, request, queue, key)


async def wait_until_joined(workflows: Workflows, run_id: str) -> None:
    """Give a run that was just started the time to join the open run of its key."""
    until = monotonic() + _JOIN_SECONDS
    while monotonic() < until and (record := await workflows.internals.describe(run_id)):
        run = record._run
        if (
            run is None
            or run["state"] != "queued"
            or not run["may_lack_key"]
            or workflows.runs.time() > run["incarnation"] + _JOIN_SECONDS * 1e6
            or not await will_join(workflows, run["workflow"], record.metadata.get(OPTIONS_KEY))
        ):
            return
        await asyncio.sleep(_POLL_SECONDS)


def _key_in(arguments: dict[str, Any], parameter: dict[str, Any] | None) -> str:
    """Return the digest of a start's key, or "" if only a worker can compute it."""
    if parameter is None:
        return ""
    name = parameter["name"]
    if REMOTE_ARGUMENTS[0] in arguments:
        has_time = REMOTE_TIME in arguments
        listed, arguments = (arguments[it] for it in REMOTE_ARGUMENTS)
        # A schedule passes its time first, which shifts the positions.
        if parameter["position"] in range(len(listed)) and not has_time:
            arguments = {name: listed[parameter["position"]]}
    if name in arguments and is_plain_key(arguments[name]):
        return digest_of_key("", name, arguments)
    return ""
