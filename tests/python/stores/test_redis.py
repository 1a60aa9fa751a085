"""`RedisStore` through the public API, on real servers, including killed and misconfigured ones."""

from __future__ import annotations

import asyncio
import os
import random
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import forked
import suite
from ledger import Ledger, request
from servers.redis_server import RedisServer
from servers.server_places import closed_address, free_port
from unanimity import (
    ConfigError,
    CoordinationService,
    CoordinationType,
    JournalEventBus,
    Outcome,
    PrepareRequest,
    StoreError,
    UnanimityError,
    durable,
)
from unanimity.stores import FileStore, RedisStore, SqliteStore
from unanimity.testing import faults
from waiting import until

Make = Callable[..., CoordinationService]


def put(key: str, value: Any, store: str = "cache", **more: Any) -> dict[str, Any]:
    """Make an operation."""
    return {"store": store, "type": "put", "key": key, "value": value, **more}


def test_a_key_and_a_file_change_together_or_not_at_all(
    make_service: Make, redis: RedisServer, tmp_path: Path
) -> None:
    url = redis.fresh_url()

    async def scenario() -> None:
        cache = RedisStore(url, "cache", prefix="app:")
        papers = FileStore(tmp_path / "papers", "papers")
        async with make_service({"cache": cache, "papers": papers}) as service:
            paper = {"store": "papers", "type": "put", "key": "1", "value": "ann"}
            first = request(
                "t1", "cache", "papers", operations=[put("a", "ann", ttl_seconds=900), paper]
            )
            assert (await service.coordinate_transaction(first)).outcome is Outcome.COMMITTED
            assert await cache.get("a") == b"ann"
            assert await cache.get_text("a") == "ann"
            assert await cache.get("missing") is None
            check = {"store": "cache", "type": "check", "key": "a", "value": "bob"}
            again = request(
                "t2", "cache", "papers", operations=[{**paper, "key": "2"}, check, put("a", 1)]
            )
            refused = await service.coordinate_transaction(again)
            assert refused.outcome is Outcome.ABORTED
            assert "cache" in str(refused.error_message)
            assert "the key has a different value" in str(refused.error_message)
            assert await papers.get("2") is None
            await service.wait_for("t2", timeout=30)
            assert await cache.list_prepared_transactions() == []
        await cache.close()

    asyncio.run(scenario())
    assert redis.values("app:*", url) == {"app:a": "ann"}
    assert 0 < int(redis.ask("TTL", "app:a", url=url)[0]) <= 900


def test_a_saga_is_undone_and_an_eventual_coordination_is_done_once(
    make_service: Make, redis: RedisServer
) -> None:
    url = redis.fresh_url()

    async def scenario() -> None:
        cache = RedisStore(url, "cache")
        async with make_service({"cache": cache, "left": Ledger("left")}) as service:
            undo = {"type": "delete", "key": "a"}
            operations = [
                put("a", 1, compensation=undo, operation_id="first"),
                {"store": "cache", "type": "check", "key": "a", "value": 2, "compensation": None},
            ]
            saga = request("s1", "cache", operations=operations)
            saga.coordination_type = CoordinationType.SAGA_ORCHESTRATION
            saga.consistency_level = "session"
            assert (await service.coordinate_transaction(saga)).outcome is Outcome.ABORTED
            assert await cache.get("a") is None
            later = request("e1", "cache", operations=[put("b", 1), put("c", 2)])
            later.coordination_type = CoordinationType.EVENTUAL_CONSISTENCY
            later.consistency_level = "session"
            assert (await service.coordinate_transaction(later)).outcome is Outcome.COMMITTED
            assert (await cache.get("b"), await cache.get("c")) == (b"1", b"2")
        await cache.close()

    asyncio.run(scenario())


def test_the_durability_of_the_server_is_reported() -> None:
    async def level(server: RedisServer, **more: Any) -> Any:
        store = RedisStore(server.url(), **more)
        found = await store.durability()
        await store.close()
        return found

    with RedisServer() as server:
        found = asyncio.run(level(server))
        assert (found.level, found.is_durable) == ("always", True)
    with RedisServer("--appendfsync", "everysec") as server:
        found = asyncio.run(level(server, waits_for_disk=False))
        assert (found.level, found.is_durable) == ("every_second", False)
        assert "appendfsync" in found.explanation


def test_a_misconfigured_server_is_rejected(make_service: Make) -> None:
    async def start(server: RedisServer) -> None:
        async with make_service({"cache": RedisStore(server.url(), "cache")}):
            raise AssertionError("it cannot start")

    for settings, part in [
        (("--cluster-enabled", "yes", "--cluster-port", str(free_port())), "Redis Cluster"),
        (("--replicaof", "127.0.0.1", str(free_port())), "the primary"),
    ]:
        with RedisServer(*settings) as server:
            with pytest.raises(UnanimityError, match=part) as caught:
                asyncio.run(start(server))
            assert "cache" in str(caught.value)


NO_LOG = ("--appendonly", "no")


class Subclass(RedisStore):
    async def commit_transaction(self, transaction_id):
        return await super().commit_transaction(transaction_id)


class Wrapper:
    def __init__(self, url):
        self.inner = RedisStore(url)

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.inner, name)


def change(id, kind=CoordinationType.TWO_PHASE_COMMIT, stores=("cache", "papers")):
    undo = {"compensation": {"type": "delete", "key": id}} if "saga" in kind.value else {}
    made = request(id, *stores, operations=[put(id, "x", store, **undo) for store in stores])
    made.coordination_type = kind
    return made


@pytest.mark.parametrize(
    "kind", [it for it in CoordinationType if it is not CoordinationType.EVENT_SOURCING]
)
@pytest.mark.parametrize(
    ("make", "setting", "lossy", "safe"),
    [
        (RedisStore, "appendonly", "no", "yes"),
        (RedisStore, "maxmemory-policy", "allkeys-lru", "noeviction"),
        (Wrapper, "appendonly", "no", "yes"),
        pytest.param(Subclass, "appendonly", "no", "yes", marks=pytest.mark.long),
    ],
)
async def test_a_lossy_server_gets_no_new_change_until_it_is_corrected(
    kind, make, setting, lossy, safe, tmp_path
):
    with RedisServer(f"--{setting}", lossy) as server:
        stores = {"cache": make(server.url()), "papers": FileStore(tmp_path / "papers")}
        async with (
            JournalEventBus(tmp_path / "bus.db") as bus,
            CoordinationService(stores, event_bus=bus, journal=tmp_path / "journal.db") as service,
        ):
            refused = await service.coordinate_transaction(change("a", kind))
            assert (refused.outcome, refused.code) == (Outcome.REFUSED, "store.paused")
            assert setting in refused.error_message and safe in refused.error_message
            assert "may_lose_data=True" in refused.error_message
            assert [await it.get("a") for it in stores.values()] == [None, None]
            assert (await service.coordinate_transaction(change("b", kind, ["papers"]))).success
            async with service.transaction() as tx:
                tx.add("cache", "check", key="a", exists=False)
                tx.on("papers").put("c", "x")
            server.ask("CONFIG", "SET", setting, safe)
            assert (await service.coordinate_transaction(change("a", kind))).success
            await service.wait_for("a", timeout=30)
            assert await stores["cache"].get("a") == b"x"


async def test_a_server_without_a_log_finishes_the_work_of_the_journal(tmp_path):
    def service_with(**options):
        stores = {"cache": RedisStore(server.url(), **options), "papers": FileStore(tmp_path / "p")}
        config = {"timeouts": {"commit_phase_timeout_seconds": 1}}
        return CoordinationService(stores, journal=tmp_path / "journal.db", config=config)

    with RedisServer(*NO_LOG) as server:
        service = service_with(may_lose_data=True)
        with faults(service) as inject:
            inject.drop("commit:cache", times=None)
            async with service:
                assert (await service.coordinate_transaction(change("open"))).success
        assert server.values("open") == {}
        service = service_with()
        with faults(service):
            async with service:
                assert (await service.wait_for("open", timeout=30)).outcome is Outcome.COMMITTED
        async with service_with() as service:
            assert (await service.coordinate_transaction(change("open"))).success
            assert (await service.coordinate_transaction(change("new"))).code == "store.paused"
        assert server.values("open") == {"open": "x"}


@durable.workflow
async def put_on_message() -> None:
    await durable.receive("go")
    async with durable.transaction() as tx:
        tx.on("cache").put(durable.run_id(), "x")


async def test_without_a_log_an_open_run_finishes_and_a_new_one_waits(tmp_path):
    def opened(**options):
        stores, journal = {"cache": RedisStore(server.url(), **options)}, tmp_path / "journal.db"
        return CoordinationService(stores, journal=journal, workflows=[put_on_message])

    with RedisServer(*NO_LOG) as server:
        async with opened(may_lose_data=True) as service:
            earlier = await service.start_workflow(put_on_message)
        async with opened() as service:
            await service.send(earlier.id, "go")
            assert (await service.wait_for(earlier.id, 60)).success
            later = await service.start_workflow(put_on_message)
            await service.send(later.id, "go")
            await until(lambda: service._refusals.report()["latest"])
        async with opened() as service:
            await until(lambda: service._refusals.report()["latest"], "it waits after a restart")
            assert server.values(later.id) == {}
            server.ask("CONFIG", "SET", "appendonly", "yes")
            assert (await service.wait_for(later.id, 60)).success


async def test_a_transaction_is_aborted_if_the_server_returns_without_a_log(tmp_path):
    with RedisServer() as server:
        stores = {"cache": RedisStore(server.url()), "papers": FileStore(tmp_path / "papers")}
        async with CoordinationService(stores, journal="memory:") as service:
            assert (await service.coordinate_transaction(change("a"))).success
            server.ask("CONFIG", "SET", "appendonly", "no")
            server.ask("CLIENT", "KILL", "TYPE", "normal")
            for id in "bcd":
                result = await service.coordinate_transaction(change(id))
                assert not result.success
            assert result.code == "store.paused"
            assert [await it.get(id) for it in stores.values() for id in "bcd"] == [None] * 6


async def test_without_a_log_an_operation_may_follow_the_commit(tmp_path):
    with RedisServer(*NO_LOG) as server:
        stores = {"cache": RedisStore(server.url()), "papers": FileStore(tmp_path / "papers")}
        async with CoordinationService(stores, journal="memory:") as service:
            operations = [put("a", "x", "papers"), put("a", "x", after_commit=True)]
            work = request("a", *stores, operations=operations)
            assert (await service.coordinate_transaction(work)).success
            await until(lambda: server.values("a"))


@pytest.mark.long
async def test_without_a_log_an_outbox_waits_and_an_erasure_does_not(tmp_path):
    with RedisServer(*NO_LOG) as server:
        rows = SqliteStore(tmp_path / "rows.db", serves_outbox=True)
        stores = {"cache": RedisStore(server.url()), "rows": rows}
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                tx.on(rows).execute("CREATE TABLE notes AS SELECT 'a' AS id, 'ann' AS subject")
            server.ask("SET", "a", "x")
            await service.erase("ann", {"rows": "notes.id", "cache": "{}"})
            assert server.values("a") == {}
            with closing(sqlite3.connect(tmp_path / "rows.db")) as connection, connection:
                connection.execute("DELETE FROM notes")
                async with rows.after_commit(connection, "later") as later:
                    later.on("cache").put("b", "x")

            async def is_put_off():
                return "accepts no new changes" in str(await service.stuck(after_seconds=0))

            await until(is_put_off)
            assert server.values("b") == {}
            server.ask("CONFIG", "SET", "appendonly", "yes")
            await until(lambda: server.values("b"))


def test_bad_arguments_are_refused_at_once_and_quote_no_password() -> None:
    makes: list[Callable[[], RedisStore]] = [
        lambda: RedisStore(""),
        lambda: RedisStore(5),  # type: ignore[arg-type]
        lambda: RedisStore("http://u:secret@h"),
        lambda: RedisStore("redis://u:secret@h:port"),
        lambda: RedisStore("redis://h", ""),
        lambda: RedisStore("redis://h", may_lose_data="no"),  # type: ignore[arg-type]
        lambda: RedisStore("redis://h", prefix=None),  # type: ignore[arg-type]
    ]
    for make in makes:
        with pytest.raises(ConfigError) as caught:
            make()
        assert "secret" not in str(caught.value)


async def test_options_of_the_address_are_checked(redis: RedisServer) -> None:
    for option in ("pasword=secret", "tls=true", "database=3"):
        with pytest.raises(ConfigError, match="has the unknown option") as refused:
            RedisStore(f"{redis.url()}?{option}")
        assert "secret" not in str(refused.value)
    for url in (
        f"{redis.url()}?socket_timeout=5&decode_responses=True&health_check_interval=30",
        f"{redis.url()}?client_name=shop&ssl_cert_reqs=none&protocol=3&nothing=",
        f"redis://127.0.0.1?port={redis.port}&db=1",
    ):
        store = RedisStore(url)
        assert await store.get("missing") is None
        await store.close()


def test_an_unreachable_server_is_named(redis: RedisServer) -> None:
    async def scenario() -> None:
        closed = closed_address()
        with pytest.raises(StoreError, match=f"{closed}/0") as caught:
            await RedisStore(f"redis://{closed}", "cache").get("a")
        assert caught.value.store == "cache"
        url = redis.fresh_url()
        redis.ask("RPUSH", "list", "x", url=url)
        with pytest.raises(StoreError, match="WRONGTYPE"):
            await RedisStore(url).get("list")

    asyncio.run(scenario())


def test_a_store_serves_without_a_service(redis: RedisServer) -> None:
    url = redis.fresh_url()

    async def scenario() -> None:
        store = RedisStore(url)
        ask = PrepareRequest("t", [{"type": "put", "key": "a", "value": b"\x00\xff"}], 30)
        assert (await store.prepare_transaction(ask)).vote == "COMMIT"
        other = PrepareRequest("u", [{"type": "delete", "key": "a"}], 30)
        refused = await store.prepare_transaction(other)
        assert (refused.vote, "'t' holds it" in str(refused.reason)) == ("ABORT", True)
        assert await store.list_prepared_transactions() == ["t"]
        assert (await store.commit_transaction("t")).status == "SUCCESS"
        assert (await store.abort_transaction("u")).status == "SUCCESS"
        assert await store.get("a") == b"\x00\xff"
        await store.close()

    asyncio.run(scenario())


def test_a_service_that_died_with_work_prepared_is_recovered(
    make_service: Make, redis: RedisServer
) -> None:
    url = redis.fresh_url()

    async def leave() -> None:
        # Prepared under the service's own journal without a decision, so recovery aborts it.
        store = RedisStore(url, "cache")
        async with make_service({"cache": store}) as service:
            await service.coordinate_transaction(request("t0", "cache", operations=[put("z", 1)]))
            ask = PrepareRequest("left", [{"type": "put", "key": "a", "value": 1}], 30)
            assert (await store.prepare_transaction(ask)).vote == "COMMIT"
        await store.close()

    async def recover() -> None:
        store = RedisStore(url, "cache")
        # The journal has lost no record, so it first waits in case the work is that of a copy.
        config = {"recovery": {"orphan_interval_seconds": 0.05}}
        async with make_service({"cache": store}, config=config) as service:
            while await store.list_prepared_transactions():
                await service.recover()
            result = await service.coordinate_transaction(
                request("t1", "cache", operations=[put("a", 2)])
            )
            assert result.outcome is Outcome.COMMITTED
        await store.close()

    asyncio.run(leave())
    asyncio.run(recover())
    assert redis.values("[az]", url) == {"a": "2", "z": "1"}


def test_both_stores_agree_after_kills_of_the_server(make_service: Make, tmp_path: Path) -> None:
    seed = suite.seed()
    chance = random.Random(seed)

    async def lane(service: CoordinationService, name: str, told: dict[str, Outcome]) -> None:
        number = 0
        while not told.get("enough"):
            key = f"{name}-{number}"
            number += 1
            ask = request(
                key,
                "cache",
                "papers",
                operations=[put(key, key), put(key, key, "papers")],
                timeout_seconds=60,
            )
            told[key] = (await service.coordinate_transaction(ask)).outcome

    async def scenario(server: RedisServer) -> dict[str, Outcome]:
        told: dict[str, Any] = {}
        papers = FileStore(tmp_path / "papers", "papers")
        cache = RedisStore(server.url(), "cache", prefix="fact:")
        async with make_service({"cache": cache, "papers": papers}) as service:
            lanes = [asyncio.create_task(lane(service, f"l{n}", told)) for n in range(4)]
            for _ in suite.budgeted(range(suite.sized(gate=3, long=6))):
                enough = len(told) + chance.randrange(1, 40)
                await until(lambda enough=enough: len(told) >= enough)
                await asyncio.to_thread(server.kill)
                await asyncio.to_thread(server.start)
            told["enough"] = True
            await asyncio.gather(*lanes)
            del told["enough"]
            while await service.list_active_coordinations():
                await asyncio.sleep(0.01)
            assert await cache.list_prepared_transactions() == []
        await cache.close()
        return told

    with RedisServer() as server:
        told = asyncio.run(scenario(server))
        shown = {key.removeprefix("fact:") for key in server.values("fact:*")}
        held = server.ask("HLEN", "unanimity:held")
    files = {path.name for path in (tmp_path / "papers").iterdir() if path.is_file()}
    check_agreement(told, shown, files)
    assert held == ["0"]


def check_agreement(told: dict[str, Outcome], shown: set[str], files: set[str]) -> None:
    assert shown == files, "the stores differ"
    committed = {key for key, outcome in told.items() if outcome is Outcome.COMMITTED}
    assert committed <= shown, "a commit is lost"
    aborted = {key for key, outcome in told.items() if outcome is Outcome.ABORTED}
    assert not aborted & shown, "an aborted change is visible"


@pytest.mark.parametrize(
    ("shown", "files", "finding"),
    [("a", "ab", "stores differ"), ("a", "a", "is lost"), ("abx", "abx", "an aborted change")],
)
def test_the_checker_detects_a_planted_fault(shown: str, files: str, finding: str) -> None:
    told = {"a": Outcome.COMMITTED, "b": Outcome.COMMITTED, "x": Outcome.ABORTED}
    check_agreement(told, set("ab"), set("ab"))
    with pytest.raises(AssertionError, match=finding):
        check_agreement(told, set(shown), set(files))


def test_over_tls_the_servers_certificate_is_checked(tmp_path: Path) -> None:
    settings = "[req]\ndistinguished_name=dn\nx509_extensions=ext\n[dn]\n[ext]\n"
    settings += "subjectAltName=DNS:localhost\nbasicConstraints=critical,CA:FALSE\n"
    (tmp_path / "settings").write_text(settings)
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
    make += " -subj /CN=localhost -config settings -keyout key.pem -out cert.pem"
    subprocess.run(make.split(), cwd=tmp_path, check=True, capture_output=True)
    port = free_port()
    key, cert = str(tmp_path / "key.pem"), str(tmp_path / "cert.pem")
    tls = ("--tls-port", str(port), "--tls-key-file", key, "--tls-cert-file", cert)
    program = (
        "import asyncio\n"
        "from unanimity.stores import RedisStore\n"
        f"print(asyncio.run(RedisStore('rediss://localhost:{port}').get('a')))\n"
    )

    def run(trusted: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "SSL_CERT_FILE": trusted}
        command = [sys.executable, "-c", program]
        return forked.run(
            command, env=environment, capture_output=True, text=True, timeout=60, check=False
        )

    with RedisServer(*tls, "--tls-ca-cert-file", cert, "--tls-auth-clients", "no") as server:
        server.ask("SET", "a", "x")
        done = run(cert)
        assert (done.stdout, done.returncode) == ("b'x'\n", 0), done.stderr
        subprocess.run(make.split(), cwd=tmp_path, check=True, capture_output=True)
        refused = run(cert)
        assert refused.returncode != 0
        assert "certificate" in refused.stderr.lower()


async def test_a_key_that_the_user_may_only_read_can_be_checked(make_service, redis):
    url, rights = redis.fresh_url(), ("+@all", "~unanimity:*", "~app:*", "%R~conf:*")
    redis.ask("ACL", "SETUSER", "reader", "on", ">pw", *rights)
    redis.ask("SET", "conf:x", "1", "EX", "1000", url=url)
    cache = RedisStore(url.replace("://", "://reader:pw@"), "cache")
    async with make_service({"cache": cache, "other": Ledger("other")}) as service:
        async with service.transaction(timeout_seconds=5) as tx:
            tx.on(cache).check("conf:x", exists=True)
            tx.on(cache).put("app:k", "v")
            tx.add("other", "put", key="k", value=1)
        assert await cache.get_text("app:k") == "v"
    assert int(redis.ask("TTL", "conf:x", url=url)[0]) > 0


@pytest.mark.integration
async def test_a_server_that_begins_to_evict_is_noticed(tmp_path: Path) -> None:
    with RedisServer() as server:
        ids = map(str, range(10**6))
        async with CoordinationService(
            {"cache": RedisStore(server.url())}, journal=tmp_path / "j.db"
        ) as service:

            async def is_rejected() -> bool:
                change = request(next(ids), "cache", operations=[put("a", "b")])
                return (await service.coordinate_transaction(change)).code == "store.paused"

            assert not await is_rejected()
            server.ask("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
            await until(is_rejected)
