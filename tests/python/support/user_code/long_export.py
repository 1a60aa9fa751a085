"""A synchronous export that is interrupted at a page, by a deployment or by a kill."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time

from unanimity._workflows.worker import heartbeats
from unanimity.sync import CoordinationService, durable
from waiting import PATIENCE, eventually

PAGES = 1_000
journal, ending, last = sys.argv[1:]
has_arrived = threading.Event()


@durable.step(timeout_seconds=PATIENCE, max_retries=0)
def export() -> int | None:
    for page in range(durable.info().checkpoint or 0, PAGES):
        print(page, flush=True)
        durable.heartbeat(page + 1)
        if ending == "kill" and page == int(last) - 20:
            # Let the timer record this checkpoint, and no later one.
            heartbeats.CHECKPOINT_SECONDS = 3_600
            eventually(lambda: recorded() == int(last) - 19)
        while page == int(last):
            has_arrived.set()
            time.sleep(0.01)
            durable.heartbeat()
    return durable.info().attempt


@durable.workflow
def backup() -> int | None:
    return export()


def recorded() -> object:
    return service.get_workflow("backup").describe().steps[0].checkpoint


heartbeats.CHECKPOINT_SECONDS = 1 if ending == "kill" else 3_600
config = {"timeouts": {"drain_seconds": 0.1}}
service = CoordinationService({}, journal=journal, workflows=[backup], config=config)
with service:
    run = service.start_workflow(backup, id="backup")
    if ending == "finish":
        assert run.result(PATIENCE) == 4
    else:
        assert has_arrived.wait(PATIENCE)
    if ending == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
