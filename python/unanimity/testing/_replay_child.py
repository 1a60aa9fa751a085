"""The child process of `replay`, which either runs the scenario, or recovers and runs the check.

`python -m unanimity.testing._replay_child scenario|check` reads one JSON object. Invariant: the
check starts only after all coordinations that the crash left open have finished, except for
workflows.
"""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Any

from .._base.timeouts import awaited
from .._base.workflow_names import workflows_in
from .._service import CoordinationService
from .._types import CoordinationType
from ..stores import NativeStore
from ._child import load
from ._faults import allow_killing

_RECORDS = ("before_record", "before_sync", "after_record")
_CALLS = ("before_ask", "after_ask")
_STORE = ("store_prepare", "store_staged", "store_commit", "store_committed")
_END_SECONDS = 60.0
_TYPES_WITH_STEPS = (CoordinationType.SAGA_ORCHESTRATION, CoordinationType.EVENTUAL_CONSISTENCY)


async def act(order: dict[str, Any], kind: str) -> list[str]:
    """Run the scenario or the check, and return the scenario's crash points."""
    service = await awaited(load(order["make"])(order["folder"]))
    if not isinstance(service, CoordinationService):
        raise TypeError(f"{order['make']} must return a CoordinationService, got {service!r}")
    async with service:
        if kind == "check":
            await wait_for_open(service)
        await awaited(load(order["act"])(service))
        return await points_of(service) if kind == "scenario" else []


async def wait_for_open(service: CoordinationService) -> None:
    """Recover, and wait for the open coordinations to finish."""
    await service.recover()
    for coordination_id in await service.list_active_coordinations():
        found = await service.describe(coordination_id)
        # Skip workflow runs, which may be waiting for a message that only the check sends.
        if found and found.has_begun and not workflows_in(found.participating_stores):
            await service.wait_for(coordination_id, _END_SECONDS)


async def points_of(service: CoordinationService) -> list[str]:
    """Return the engine's and the stores' crash points for the coordinations in the history."""
    points: dict[str, None] = {}
    for record in await service.history(limit=1000):
        found = await service.describe(record.coordination_id)
        if found is None or not record.has_begun:
            continue
        has_steps = found.coordination_type in _TYPES_WITH_STEPS
        is_undone = str(found.decision).lower() == "abort"
        kinds = ["begin", "decision", "end"]
        if has_steps:
            kinds[1:1] = ["step_started", "step_done", *(["step_failed"] if is_undone else [])]
        points.update({f"{when}:{kind}": None for kind in kinds for when in _RECORDS})
        if has_steps:
            for operation in found.operations:
                for work in ("execute", "compensate") if is_undone else ("execute",):
                    name = f"{work}:{operation['operation_id']}"
                    points.update({f"{when}:{name}": None for when in _CALLS})
            continue
        for store in found.participating_stores:
            phases = ("prepare", "abort" if is_undone else "commit")
            names = [f"{when}:{phase}:{store}" for phase in phases for when in _CALLS]
            if isinstance(service.stores.get(store), NativeStore):
                names += [f"{step}:{store}" for step in _STORE]
            points.update(dict.fromkeys(names))
    return list(points)


def main() -> None:
    """Read the instructions, run them, and print the crash points on the last line."""
    order = json.loads(sys.stdin.read())
    for path in reversed(order["path"]):
        if path not in sys.path:
            sys.path.insert(0, path)
    allow_killing()
    points = asyncio.run(act(order, sys.argv[1]))
    print(json.dumps(points), flush=True)


if __name__ == "__main__":
    main()
