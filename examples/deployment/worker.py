"""The workflows, and the service that executes them.

unanimity worker worker:service --processes 3 --listen 127.0.0.1:9100
"""

from datetime import datetime

import reports
from settings import make_service

from unanimity import durable

rendering = durable.Queue("rendering", max_running=4, max_per_process=2)

render = durable.step(reports.render)
announce = durable.step(reports.announce)
remove_old = durable.step(reports.remove_old)


@durable.workflow(queue=rendering, key="customer")
async def make_report(customer: str, report: str) -> str:
    path = await render(report)
    await announce(report)
    return path


@durable.workflow
async def tidy(at: datetime) -> None:
    await remove_old(at)


service = make_service([make_report, tidy])
