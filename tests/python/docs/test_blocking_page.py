"""docs/how-to/without-asyncio.md and its example are accurate."""

from __future__ import annotations

import os
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import forked
from suite import ROOT


def test_the_example_answers_each_order_with_its_receipt(tmp_path: Path) -> None:
    """The callers run concurrently, and two of them use the same key."""
    command = [sys.executable, str(ROOT / "examples" / "blocking_orders.py"), "0"]
    place = {**os.environ, "ORDERS": str(tmp_path)}
    with forked.Popen(command, stdout=subprocess.PIPE, text=True, env=place) as server:
        try:
            assert server.stdout is not None
            url = server.stdout.readline().strip()

            def order(number: int) -> str:
                key = {"Idempotency-Key": f"order-{number % 20}"}
                what = f"{number % 20} lamps".encode()
                request = urllib.request.Request(url, data=what, headers=key)
                with urllib.request.urlopen(request, timeout=60) as answer:
                    text: str = answer.read().decode()
                return text

            with ThreadPoolExecutor(7) as callers:
                answers = list(callers.map(order, range(21)))
        finally:
            server.kill()
    assert answers == [f"You have ordered {number % 20} lamps.\n" for number in range(21)]
    assert len(list((tmp_path / "receipts").glob("*.txt"))) == 20
