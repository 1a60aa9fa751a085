"""A cluster node that runs the workflows of `workflow_shop`, in a separate process.

`test_workflows_processes` starts it, and controls it like a `raft_node`.
"""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Any

import workflow_shop
from clusters.raft_node import Told, die_with_parent, listen_to
from unanimity import CoordinationService, RaftConsensusService


class Shop(Told):
    """Starts orders, sends them messages, and reports their results."""

    def __init__(self, options: dict[str, Any]) -> None:
        node = RaftConsensusService(**options)
        super().__init__(node)
        order = workflow_shop.order
        service = CoordinationService({"files": workflow_shop.files}, node, workflows=[order])

        async def begin(item: str, run_id: str) -> None:
            await service.start_workflow(order, item, id=run_id)

        async def result(run_id: str) -> Any:
            return await service.get_workflow(run_id).result()

        self.verbs |= {"serve": service.start, "begin": begin, "result": result}
        self.verbs |= {"pay": lambda run_id: service.send(run_id, "payment", 90, id="paid")}


if __name__ == "__main__":
    die_with_parent()
    given = json.loads(sys.argv[1])
    asyncio.run(listen_to(lambda: Shop(given)))
