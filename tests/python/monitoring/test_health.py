"""Each dependency is taken down and repaired. Every view must name it, and then stop naming it."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
from contextlib import AsyncExitStack

import pytest

from ledger import Ledger, request
from operating.alert_recorder import Heard
from operating.cli_journals import run_forked
from operating.console_client import console
from operating.control_requests import get
from operating.inspection_notebook import run_notebook
from servers.nats_server import NatsServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from servers.server_places import closed_address, free_port, free_ports
from servers.zookeeper_server import ZooKeeperServer
from unanimity import (
    CoordinationService,
    Inspector,
    JournalError,
    MemoryStore,
    PostgresStore,
    RaftConsensusService,
    RedisStore,
)
from unanimity._observe import health
from waiting import until

TOKEN = "a-token-for-this-test"


class Deployment:
    """A service with one dependency that can be taken down."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.port, self.heard = folder, stack, free_port(), Heard()
        self.stores = {"notes": MemoryStore()}
        self.file = folder / "config.yaml"
        alerts = {
            "evaluation_interval_seconds": 0.2,
            "member_gone_threshold_seconds": 0.1,
            "resolve_after_seconds": 0.1,
        }
        self.config = {
            "journal": str(folder / "journal.db"),
            "control": {"listen": f"127.0.0.1:{self.port}", "token": TOKEN},
            "monitoring": {"alerts": alerts},
        }

    def serve(self, server):
        self.stack.enter_context(server)
        self.down = lambda: asyncio.to_thread(server.kill)
        self.up = lambda: asyncio.to_thread(server.start)
        return server

    async def journal(self):
        server = self.serve(PostgresCluster())
        self.config["journal"] = server.dsn(server.create_database())
        return "journal"

    async def postgres_store(self):
        self.stores["rows"] = PostgresStore(self.serve(PostgresCluster()).dsn())
        return "store 'rows'"

    async def redis_store(self):
        self.stores["cache"] = RedisStore(self.serve(RedisServer()).url())
        return "store 'cache'"

    async def zookeeper(self):
        hosts = self.serve(ZooKeeperServer()).hosts
        self.config["lock_manager"] = {"zookeeper": {"connection_string": hosts}}
        return "lock manager"

    async def nats(self):
        self.config["event_bus"] = {"backend": "nats", "url": self.serve(NatsServer()).url}
        return "event bus"

    async def node(self):
        nodes = [f"{id}=127.0.0.1:{port}" for id, port in zip("abc", free_ports(3), strict=True)]
        self.config |= {"node_id": "a", "data_dir": str(self.folder / "a")}
        self.config["consensus"] = {"cluster_nodes": nodes, "election_timeout_ms": 2000}

        async def start(id="c"):
            node = RaftConsensusService(id, nodes, 2000, data_dir=self.folder / id)
            self.down = node.close
            await self.stack.enter_async_context(node)

        await start("b")
        await start()
        self.up = start
        return "node c |: c;"

    async def start(self):
        self.file.write_text(json.dumps({"coordination_service": self.config}))
        service = CoordinationService.from_config(
            self.file, self.stores, alerting_service=self.heard
        )
        await self.stack.enter_async_context(service)

    async def get(self, path):
        url = f"http://127.0.0.1:{self.port}{path}"
        return await asyncio.to_thread(get, url, Authorization=f"Bearer {TOKEN}")

    # Each view returns what it reports as wrong.

    async def doctor(self):
        done = await asyncio.to_thread(run_forked, "doctor", "--config", str(self.file))
        # The test servers do not sync, which is bad too.
        lines = [it for it in done.stdout.splitlines() if it.startswith("bad")]
        assert done.returncode == bool(lines), done.stderr
        return " ".join(it for it in lines if not re.search("is off|file system", it))

    async def console(self):
        page = (await self.get("/"))[1].rpartition("<main")[2].replace("&#x27;", "'")
        return page if "message bad" in page else ""

    async def inspector(self):
        try:
            html = (await Inspector(self.file).overview()).to_html().replace("&#x27;", "'")
        except JournalError as error:
            return f"journal: {error}"
        return " ".join(re.findall(r'class="bad">(.*?)</td>', html))

    async def probe(self):
        return (await self.get("/ready"))[1].removeprefix("ready\n")

    async def alerts(self):
        latest = {it["details"].get("alert"): it for it in self.heard.sent}
        return " ".join(
            it["message"] for it in latest.values() if it["details"].get("state") == "firing"
        )

    async def shows(self, name):
        for view in (self.probe, self.alerts, self.console, self.inspector, self.doctor):
            shown = None

            async def is_shown(view=view):
                nonlocal shown
                shown = await view()
                return re.search(name, shown) if name else not shown

            try:
                await until(is_shown)
            except BaseException as error:
                error.add_note(f"{view.__name__} shows {shown!r} instead of {name!r}")
                raise


@pytest.mark.parametrize(
    "part",
    [
        "redis_store",
        *(
            pytest.param(it, marks=pytest.mark.long)
            for it in ("journal", "postgres_store", "zookeeper", "nats", "node")
        ),
    ],
)
async def test_every_view_names_an_outage_and_its_end(part, tmp_path):
    async with AsyncExitStack() as stack:
        it = Deployment(tmp_path, stack)
        name = await getattr(it, part)()
        await it.start()
        await it.shows(None)
        await it.down()
        await it.shows(name)
        assert (await it.get("/live"))[0] == 200
        assert (await it.get("/ready"))[0] == (503 if part == "journal" else 200)
        if part != "redis_store":
            assert re.search('class="bad"|Unavailable', (await run_notebook(it.file))["overview"])
        await it.up()
        await it.shows(None)


@pytest.mark.parametrize("part", ["zookeeper", "postgres locks", "nats", "postgres bus"])
async def test_a_configured_server_is_probed_without_a_service(part, tmp_path):
    async with CoordinationService({}, journal=tmp_path / "journal.db"):
        pass
    address = closed_address()
    dsn = f"postgresql://app@{address}/app"
    config = {
        "zookeeper": {"lock_manager": {"zookeeper": {"connection_string": address}}},
        "postgres locks": {
            "lock_manager": {"backend": "postgres", "postgres": {"connection_string": dsn}}
        },
        "nats": {"event_bus": {"backend": "nats", "url": f"nats://{address}"}},
        "postgres bus": {"event_bus": {"backend": "postgres", "url": dsn}},
    }[part]
    it = Deployment(tmp_path, None)
    it.file.write_text(json.dumps({"coordination_service": it.config | config}))
    for shown in await asyncio.gather(it.doctor(), it.inspector()):
        assert ("lock manager" if "lock_manager" in config else "event bus") in shown


@pytest.mark.integration
async def test_only_a_store_that_answers_is_healthy(monkeypatch):
    async def failing():
        return [it.name for it in await service._health.check()]

    async def is_repaired():
        return not await failing()

    with RedisServer() as server:
        stores = {"cache": RedisStore(server.url())}
        async with CoordinationService(stores, journal="memory:") as service:
            assert not await failing()
            os.kill(server.pid, signal.SIGSTOP)
            try:
                with monkeypatch.context() as patch:
                    patch.setattr(health, "PROBE_SECONDS", 0.1)
                    await until(failing)
                    assert await failing() == ["cache"]
            finally:
                os.kill(server.pid, signal.SIGCONT)
            await until(is_repaired)


@pytest.mark.parametrize("base", [Ledger, MemoryStore])
async def test_a_method_of_a_users_store_is_not_a_probe(base):
    calls = []
    store = type("Own", (base,), {"_probe": lambda self: calls.append(self)})("notes")
    async with CoordinationService({"notes": store}, journal="memory:") as service:
        assert not await service._health.check()
    assert not calls


async def test_an_open_console_is_not_a_process_that_cannot_be_queried(tmp_path):
    journal = tmp_path / "journal.db"
    async with CoordinationService({}, journal=journal):
        with console(journal):
            overview = await Inspector(journal).overview()
    assert (len(overview.processes), overview.unknown) == (1, {})


async def test_a_timeline_shows_a_commit_as_done_only_once_it_is_acknowledged():
    store, released = Ledger("notes"), asyncio.Event()
    commit = store.commit_transaction

    async def commit_late(id):
        await released.wait()
        return await commit(id)

    async def last_phase():
        record = await service.describe("a")
        return record and [it.phase for it in record.timeline().lanes.lanes[-1].spans][-1:]

    async def is_unacknowledged():
        return await last_phase() == ["unacknowledged"]

    store.commit_transaction = commit_late
    async with CoordinationService({"notes": store}, journal="memory:") as service:
        running = asyncio.ensure_future(service.coordinate_transaction(request("a", "notes")))
        await until(is_unacknowledged)
        released.set()
        await running
        assert await last_phase() == ["commit"]
