"""Applies the alert rules to a cluster node that runs without a service.

Invariant: alerts delay neither the node nor its shutdown.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from ..._base.contexts import asynccontextmanager
from ..._coordination.builders import alerting_of
from ..._exceptions import ServiceClosed
from ..._observe.alert_rules import AlertRules, Reading
from ..._observe.alerting import LogAlerting
from ..._runtime.cleanup import run_to_completion

if TYPE_CHECKING:
    from ..._backends.consensus.raft import RaftConsensusService
    from ..._config import CoordinationConfig
    from ..._observe.metrics import IAlertingService


@asynccontextmanager
async def watched(node: RaftConsensusService, config: CoordinationConfig) -> AsyncIterator[None]:
    """Evaluate the alert rules while the block runs, unless the configuration disables them."""
    if not config.monitoring.alerts.enabled:
        yield
        return
    webhook = alerting_of(config)
    watching = asyncio.ensure_future(_watch(node, config, webhook or LogAlerting()))
    try:
        yield
    finally:
        watching.cancel()
        await run_to_completion(asyncio.gather(watching, return_exceptions=True))
        if webhook is not None:
            await webhook.close()


async def _watch(
    node: RaftConsensusService, config: CoordinationConfig, alerting: IAlertingService
) -> None:
    rules, loop = AlertRules(config.monitoring.alerts), asyncio.get_running_loop()
    source = {"host": socket.gethostname(), "pid": os.getpid(), "node": node.node_id}
    while True:
        await asyncio.sleep(config.monitoring.alerts.evaluation_interval_seconds)
        try:
            reading = Reading.from_engine(node._native.read_alerts())
        except ServiceClosed:
            return
        for alert in rules.evaluate(loop.time(), reading):
            details = {**alert.details, **source}
            await alerting.send_alert(alert.severity, alert.title, alert.message, details)
