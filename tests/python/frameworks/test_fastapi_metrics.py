"""With the FastAPI guide's recipe, a scrape of the port range counts every worker once."""

from __future__ import annotations

import re
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

from servers.server_places import free_ports
from suite import ROOT

GUIDE = (ROOT / "docs" / "how-to" / "fastapi.md").read_text("utf-8")


def started(port: int) -> int:
    with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
        text = response.read().decode()
    return sum(
        map(int, re.findall(r"^coordination_transactions_started_total\S* (\d+)", text, re.M))
    )


def test_each_fastapi_worker_has_a_port_that_its_successor_reuses(tmp_path: Path, monkeypatch):
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    monkeypatch.chdir(tmp_path)
    ports, names = free_ports(3), {}
    blocks = re.findall(r"```python\n(.*?)```", GUIDE, re.S)
    (recipe,) = [it for it in blocks if "def serve_metrics" in it]
    exec(blocks[0].partition("for number in")[0], names)
    exec("from contextlib import asynccontextmanager", names)
    exec(recipe.replace("range(9464, 9472)", str(ports)), names)

    def worker(stack: ExitStack, orders: range) -> None:
        app = FastAPI(lifespan=names["measured"], routes=names["app"].routes)
        client = stack.enter_context(TestClient(app))
        for number in orders:
            client.put(f"/orders/{number}").raise_for_status()

    with ExitStack() as lasting:
        with ExitStack() as replaced:
            worker(replaced, range(3))
            worker(lasting, range(3, 5))
            assert [started(it) for it in ports[:2]] == [3, 2]
        worker(lasting, range(5, 6))
        assert [started(it) for it in ports[:2]] == [1, 2]
