"""`QueueHandle`: pauses a queue or overrides its limits. The queue records each change."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta
from time import monotonic
from typing import TYPE_CHECKING, Any

from ..._base.arguments import NAME_MAX, checked_text
from ..._base.module_names import keep_module_name
from ..._base.users import user_name
from ..._engine import queue_id, queue_in
from ..._exceptions import ConfigError, InvalidRequest
from ..declarations.queues import Queue
from ..declarations.step_queues import step_queues_of
from .dispatcher_listing import QueueSummary, list_queues, queue_of

if TYPE_CHECKING:
    from ..worker.service_workflows import Workflows

# How long a change that is recorded may take to appear in lists, and how often that is checked.
_LISTED_SECONDS, _POLL_SECONDS = 3.0, 0.02


class QueueHandle:
    """A handle with which to pause a queue, or to override its limits. See `service.get_queue`.

    A change is stored in the journal, so it applies in every process, and survives deployments. It
    affects all runs and step attempts that the queue has not started yet.

    Each method that changes the queue takes a `reason`, and the name of the person who makes the
    change as `by`. The journal records both. `by` defaults to the user who runs this process.

    Examples:
        >>> from unanimity import durable
        >>> @durable.workflow(queue=durable.Queue("imports", max_running=5))
        ... async def ingest() -> None: ...
        >>> service = memory_service(workflows=[ingest])
        >>> queue = service.get_queue("imports")
        >>> await queue.pause(reason="the provider is down")
        >>> (await queue.describe()).is_paused
        True
        >>> await queue.resume()
    """

    def __init__(self, workflows: Workflows, name: str | Queue) -> None:
        """Keep the name. Handles are created by a service's `get_queue`."""
        self._workflows = workflows
        try:
            self.name = name.name if isinstance(name, Queue) else Queue(name).name
        except ConfigError as error:
            raise InvalidRequest(str(error)) from None

    async def describe(self) -> QueueSummary:
        """Return how much work is waiting and running in the queue, and the queue's current limits.

        The result's `changes` lists the last 20 times that an operator has paused or resumed the
        queue, overridden its limits, or cleared an override.
        """
        records = await self._workflows.internals.run_records(queue_id(self.name))
        if records is None:
            await self._check_declared()
        return queue_of(self.name, await asyncio.to_thread(queue_in, records or "[[], []]"))

    async def pause(self, reason: str = "", *, by: str | None = None) -> None:
        """Stop the queue from starting runs and step attempts, until you call `resume`.

        Those that have already started continue.

        The journal records `reason`, and `by` as the name of the person who makes the change.
        """
        await self._change("pause", reason, by)

    async def resume(self, reason: str = "", *, by: str | None = None) -> None:
        """Let a paused queue start runs and step attempts again.

        The journal records `reason`, and `by` as the name of the person who makes the change.
        """
        await self._change("resume", reason, by)

    async def override(
        self,
        *,
        max_running: int | None = None,
        max_per_key: int | None = None,
        max_starts: int | None = None,
        per_seconds: float | timedelta | None = None,
        reason: str = "",
        by: str | None = None,
    ) -> None:
        """Change the queue's limits in all processes, until you call `clear_override`.

        The limits mean the same as for `durable.Queue`. Those that you omit stay as they are.

        The journal records `reason`, and `by` as the name of the person who makes the change.
        """
        if max_running == 0:
            raise InvalidRequest(
                "max_running must be at least 1; to start nothing, pause the queue"
            )
        try:
            queue = Queue(
                self.name,
                max_running=max_running,
                max_per_key=max_per_key,
                max_starts=max_starts,
                per_seconds=per_seconds,
            )
        except ConfigError as error:
            raise InvalidRequest(str(error)) from None
        limits = queue._for_engine()["limits"]
        if not any(limits.values()):
            raise InvalidRequest(
                "override() needs max_running, max_per_key, or max_starts and per_seconds; to "
                "return to the declared limits, call clear_override()"
            )
        await self._change({"override": limits}, reason, by)

    async def clear_override(self, reason: str = "", *, by: str | None = None) -> None:
        """Undo `override`, so that the queue again has the limits declared in its `durable.Queue`.

        The journal records `reason`, and `by` as the name of the person who makes the change.
        """
        await self._change("clear_override", reason, by)

    async def _check_declared(self) -> None:
        """Reject a queue that the journal lacks, unless this service is about to create it."""
        for workflow in self._workflows.known.values():
            queues = (workflow.run_options.queue, *step_queues_of(workflow))
            if any(it is not None and it.name == self.name for it in queues):
                return
        names = ", ".join(it.name for it in await list_queues(self._workflows.service)) or "none"
        message = f"there is no queue '{self.name}' (the journal's queues: {names})"
        raise InvalidRequest(message, code="request.not_found")

    async def _change(self, change: Any, reason: str, by: str | None) -> None:
        workflows, id = self._workflows, queue_id(self.name)
        signature = {
            "by": checked_text(user_name() if by is None else by, "by", NAME_MAX),
            "reason": reason if reason == "" else checked_text(reason, "reason", NAME_MAX),
        }
        await workflows.ready()
        if await workflows.internals.describe(id) is None:
            await self._check_declared()
        at = workflows.runs.time()
        control = json.dumps({"change": change, "at": at, **signature})
        await workflows.call(workflows.runs.control_queue, self.name, control)
        # The change already holds. Lists show it once the queue's owner has read it.
        until = monotonic() + _LISTED_SECONDS
        while monotonic() < until and not await self._is_listed(change, at):
            await asyncio.sleep(_POLL_SECONDS)

    async def _is_listed(self, change: Any, at: int) -> bool:
        record = await self._workflows.internals.describe(queue_id(self.name))
        if record is None or record._run is None or record._run["load"] is None:
            return False
        found = queue_of(self.name, record._run["load"])
        if change in ("resume", "clear_override"):
            return not (found.is_paused if change == "resume" else found.is_overridden)
        return any(it["at"] >= at for it in json.loads(record._run["load"]).get("controls", ()))

    def __repr__(self) -> str:
        return f"QueueHandle({self.name!r})"


keep_module_name(__name__)
