"""Monitoring agents wrap the same functions as the package, before or after it.

No agent sends anything: each is disabled or has a collector on loopback, and detects no cloud.
"""

import subprocess
import sys

import pytest

from suite import ROOT
from waiting import PATIENCE

AGENTS = {
    "sentry": """
import sentry_sdk
# The optional integrations would import every framework that is installed.
sentry_sdk.init(
    dsn="", spotlight=False, server_name="test", release="1", auto_enabling_integrations=False
)
""",
    "newrelic": """
import newrelic.agent, newrelic.common.system_info
newrelic.common.system_info.getips = list
settings = newrelic.agent.global_settings()
settings.developer_mode = settings.enabled = True
settings.app_name = settings.license_key = "test"
for name in [it for it in vars(settings.utilization) if it.startswith("detect_")]:
    setattr(settings.utilization, name, False)
newrelic.agent.initialize()
assert settings.developer_mode and not settings.utilization.detect_aws
""",
    "elastic": """
import elasticapm, elasticapm.utils
elasticapm.utils.getfqdn = lambda: "test"
client = elasticapm.Client(
    service_name="test", disable_send=True, central_config=False, cloud_provider="none",
    server_version=(8, 0, 0), metrics_interval="0ms",
    transport_class="elasticapm.transport.base.Transport",
)
client._transport.send = lambda *_, **__: None
elasticapm.instrument()
client.begin_transaction("job")
""",
    "logfire": """
import logfire
logfire.configure(send_to_logfire=False, console=False)
""",
    "scout": """
import scout_apm.api, socket
collector = socket.create_server(("127.0.0.1", 0))
assert scout_apm.api.install(config={
    "name": "test", "key": "x" * 20, "monitor": True, "hostname": "test", "errors_enabled": False,
    "core_agent_download": False, "core_agent_launch": False, "shutdown_timeout_seconds": 0,
    "core_agent_socket_path": f"tcp://127.0.0.1:{collector.getsockname()[1]}",
})
""",
}
DEFINE = """
import asyncio, threading
from concurrent.futures import ThreadPoolExecutor
import anyio.to_thread
from unanimity import durable, sync

def in_threads():
    results = []
    thread = threading.Thread(target=results.append, args=["thread"])
    thread.start()
    thread.join()
    with ThreadPoolExecutor() as pool:
        return [*results, pool.submit(str, "pool").result()]

@durable.step
def plain() -> list[str]:
    return in_threads()

@durable.step
async def awaiting() -> list[str]:
    return [await asyncio.to_thread(str, "asyncio"), await anyio.to_thread.run_sync(str, "anyio")]

@durable.workflow
async def job() -> list[str]:
    return await plain() + await awaiting()
"""
RUN = """
files = sync.FileStore("files")
with sync.CoordinationService({"files": files}, journal="journal.db", workflows=[job]) as service:
    print(*service.start_workflow(job).result())
    print(*in_threads())
"""


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(
    "agent",
    [
        it if it == "sentry" else pytest.param(it, marks=pytest.mark.long("clients"))
        for it in AGENTS
    ],
)
def test_the_threads_of_steps_run_next_to_an_agent(agent, is_first, tmp_path):
    python = sys.executable if agent == "sentry" else ROOT / "target/agents-venv/bin/python"
    start = AGENTS[agent] + DEFINE if is_first else DEFINE + AGENTS[agent]
    (tmp_path / "main.py").write_text(start + RUN)
    # An agent's variables could make it send.
    output = subprocess.check_output(
        [python, "main.py"], cwd=tmp_path, env={"HOME": str(tmp_path)}, text=True, timeout=PATIENCE
    )
    assert output.splitlines() == ["thread pool asyncio anyio", "thread pool"]
