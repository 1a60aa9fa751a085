"""Clients of an example that takes orders, while one of its workers is killed.

`order_while_killing` returns the clients' responses, which the test compares with the stored data.
An order that got no response is resent with the same key, as a real client would.
"""

from __future__ import annotations

import http.client
import os
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.request import Request, urlopen

_PATIENCE_SECONDS = 60.0
_CLIENTS = 6


def ask(url: str, method: str = "GET") -> tuple[int, str]:
    """Retry until there is a response other than 503, and return its status and body."""
    until = time.monotonic() + _PATIENCE_SECONDS
    while True:
        try:
            with urlopen(Request(url, method=method), timeout=_PATIENCE_SECONDS) as answer:
                return answer.status, answer.read().decode()
        except HTTPError as error:
            with error:
                if error.code != 503 or time.monotonic() > until:
                    return error.code, error.read().decode()
        except (URLError, OSError, http.client.HTTPException):
            if time.monotonic() > until:
                raise
        time.sleep(0.02)


def workers_of(server: subprocess.Popen[bytes]) -> list[int]:
    """The processes that a server has started for its requests."""
    children = Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split()
    return [
        int(child)
        for child in children
        if b"resource_tracker" not in Path(f"/proc/{child}/cmdline").read_bytes()
    ]


def order_while_killing(server: subprocess.Popen[bytes], url: str, orders: int) -> dict[str, int]:
    """Place orders from several clients while killing a worker; return the status of each key."""
    under_way = threading.Semaphore(0)

    def order(number: int) -> tuple[str, int]:
        under_way.release()
        return str(number), ask(f"{url}/orders/{number}?what=lamp{number}", "PUT")[0]

    with ThreadPoolExecutor(_CLIENTS) as clients:
        told = clients.map(order, range(orders))
        for _ in range(orders // 2):
            under_way.acquire()
        killed = workers_of(server)[0]
        os.kill(killed, signal.SIGKILL)
        return dict(told)
