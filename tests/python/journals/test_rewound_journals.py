"""A journal that has gone back in time repeats nothing, tears nothing, and says so."""

import asyncio
import json
import shutil
import sqlite3
from contextlib import closing

import psycopg
import pytest

from ledger import Ledger
from operating.cli_journals import run
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationService,
    FileStore,
    SqliteStore,
    TransactionAborted,
    durable,
)
from unanimity.stores import MySqlStore, PostgresStore, RedisStore
from waiting import until

COMMITTED_BEFORE = "transaction.aborted.committed_before"
KINDS = ["sqlite", "sqlite last", "sqlite enlisted", "postgres", "postgres last"]
KINDS += ["postgres enlisted", "redis"]
TABLE = "CREATE TABLE payments (name text)"
QUICK = {"recovery": {"recovery_interval_seconds": 0.05, "orphan_interval_seconds": 0.5}}


class Shop:
    """A store of one kind, in which each payment can be counted."""

    def __init__(self, kind, request, folder):
        self.kind, _, self.mode = kind.partition(" ")
        if self.kind == "sqlite":
            self.place = str(folder / "shop.db")
            self.sql(TABLE)
        elif self.kind == "postgres":
            server = request.getfixturevalue("postgres")
            self.place = server.dsn(server.create_database())
            self.sql(TABLE)
        elif self.kind == "mysql":
            server = request.getfixturevalue("mariadb")
            server.query(database := server.create_database(), TABLE)
            self.place = server.url(database)
        elif self.kind == "redis":
            self.place = request.getfixturevalue("redis").fresh_url()
        else:
            self.place = folder / "files"
        self.payments = 0

    def connect(self):
        return closing((sqlite3 if self.kind == "sqlite" else psycopg).connect(self.place))

    def sql(self, text):
        with self.connect() as connection:
            cursor = connection.execute(text)
            rows = cursor.fetchall() if cursor.description else []
            connection.commit()
            return rows

    def store(self):
        kinds = {"sqlite": SqliteStore, "postgres": PostgresStore, "redis": RedisStore}
        make = {**kinds, "mysql": MySqlStore, "files": FileStore}[self.kind]
        usage = {"last": True, "enlisted": "auto"}.get(self.mode, False)
        return make(self.place, **({"last_resource": usage} if self.kind in KINDS[:4:3] else {}))

    def add(self, tx):
        if self.kind in ("redis", "files"):
            self.payments += 1
            tx.on("shop").put(f"payment-{self.payments}", "paid")
        else:
            tx.on("shop").execute("INSERT INTO payments VALUES ('ann')")

    async def pay(self, service, id):
        if self.mode != "enlisted":
            async with service.transaction(id) as tx:
                return self.add(tx)
        with self.connect() as connection:
            async with service.transaction(id) as tx:
                await tx.enlist(connection, "shop")
                connection.execute("INSERT INTO payments VALUES ('ann')")

    async def count(self, service):
        store = service.stores["shop"]
        if self.kind in ("redis", "files"):
            keys = [f"payment-{number + 1}" for number in range(self.payments)]
            return sum([await store.get(key) is not None for key in keys])
        return len(await store.fetch("SELECT name FROM payments"))


class Site:
    """A file journal, and the commands for it."""

    def __init__(self, folder):
        self.journal, self.backup = str(folder / "journal.db"), str(folder / "backup.db")

    def service(self, stores, config=QUICK, **more):
        return CoordinationService(stores, journal=self.journal, config=config, **more)

    async def command(self, *words, code=0):
        done = await asyncio.to_thread(run, *words, "--journal", self.journal, "--json")
        assert done.returncode == code, done.stdout + done.stderr
        return json.loads(done.stdout)

    async def back_up(self):
        await self.command("backup", self.backup)

    async def restore(self):
        await self.command("restore", self.backup)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.fixture
def shop(request, tmp_path):
    return Shop(getattr(request, "param", "sqlite"), request, tmp_path)


every_shop = pytest.mark.parametrize("shop", KINDS, indirect=True)


@every_shop
async def test_a_lost_commit_is_reported_and_not_repeated(site, shop):
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "kept")
        await site.back_up()
        for id in ("lost", "é" * 120):
            await shop.pay(service, id)
    await site.restore()
    async with site.service({"shop": shop.store(), "other": Ledger("other")}) as service:
        found = await site.command("reconcile", code=1)
        assert [it["coordination_id"] for it in found["commits"]] == ["lost", "é" * 120]
        assert (found["stores_asked"], list(found["stores_not_asked"])) == (["shop"], ["other"])
        assert [it.state for it in await service.stuck()] == ["rewound"]
        await site.command("doctor", code=1)
        await site.command("reconcile", "--apply")
        with pytest.raises(TransactionAborted) as raised:
            await shop.pay(service, "lost")
        assert raised.value.code == COMMITTED_BEFORE
        await shop.pay(service, "new")
        assert await shop.count(service) == 4
    async with site.service({"shop": shop.store()}):
        assert await site.command("stuck") == []


@every_shop
async def test_the_removal_of_later_work_frees_no_lost_commit(site, shop):
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "kept")
        await site.back_up()
        await shop.pay(service, "lost")
    await site.restore()
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "later")
    assert (await site.command("gc", "--older-than", "0s"))["removed"] == 2
    async with site.service({"shop": shop.store()}) as service:
        with pytest.raises(TransactionAborted) as raised:
            await shop.pay(service, "lost")
        assert raised.value.code == COMMITTED_BEFORE


@every_shop
async def test_a_removal_without_stores_frees_the_id_and_raises_no_alarm(site, shop):
    async with site.service({"shop": shop.store()}) as service:
        for _ in range(3):
            await shop.pay(service, "again")

            async def is_removed():
                return (await site.command("gc", "--older-than", "0s"))["removed"] == 1

            await until(is_removed)
        assert await shop.count(service) == 3
    async with site.service({"shop": shop.store()}) as service:
        assert await service.stuck() == []


@pytest.mark.parametrize(
    "shop", ["sqlite", "sqlite last", "postgres", "postgres last"], indirect=True
)
@pytest.mark.parametrize("is_acknowledged", [False, True])
async def test_markers_expire_unless_they_are_evidence(site, shop, is_acknowledged):
    is_last = shop.mode == "last"
    table = {"sqlite": "unanimity_applied", "postgres": "unanimity_prepared"}[shop.kind]
    table = "unanimity_decisions" if is_last else table
    time = "decided_at" if is_last else {"sqlite": "applied_at"}.get(shop.kind, "prepared_at")
    id = "transaction_id" if time == "applied_at" else "coordination_id"
    async with site.service({"shop": shop.store()}) as service:
        for name in ("old", "young"):
            await shop.pay(service, name)
        await site.back_up()
        await shop.pay(service, "lost")
    await site.restore()
    config = {"retention": {"retention_interval_seconds": 0.05}}
    async with site.service({"shop": shop.store()}, config) as service:
        if is_acknowledged:
            await site.command("reconcile", "--apply")
        shop.sql(
            f"UPDATE {table} SET {time} = '2020-01-01T00:00:00.000777+00:00' WHERE {id} = 'old'"
        )

        def kept():
            return {it for (it,) in shop.sql(f"SELECT {id} FROM {table}")}

        if not is_acknowledged:
            # Nothing shows that a round has kept a marker. One takes two seconds.
            await asyncio.sleep(2.5)
            assert "old" in kept()
            await site.command("reconcile", "--apply")
        await until(lambda: "old" not in kept())
        assert kept() == {"young", "lost"}


async def test_a_retry_whose_later_attempt_was_lost_changes_nothing(site, shop):
    other = Ledger("other")

    async def work(tx):
        other.answer = None if other.calls else RuntimeError("not yet")
        shop.add(tx)
        tx.add("other", "put", key="key", value=1)

    async with site.service({"shop": shop.store(), "other": other}) as service:
        await site.back_up()
        await service.retry("pay", work)
        assert other.calls[-1] == ("commit", "pay~2")
    await site.restore()
    async with site.service({"shop": shop.store(), "other": other}) as service:
        with pytest.raises(TransactionAborted) as raised:
            await service.retry("pay", work)
        assert (raised.value.code, await shop.count(service)) == (COMMITTED_BEFORE, 1)


@durable.transaction
async def pay(tx, returns):
    tx.on("shop").execute("INSERT INTO payments VALUES ('ann')")
    return returns


@durable.workflow
async def payout(returns):
    await durable.receive("go")
    await pay(returns)
    return "paid"


@pytest.mark.parametrize("returns", [None, 7])
async def test_a_run_continues_after_its_lost_commit_only_for_an_operator(site, shop, returns):
    async with site.service({"shop": shop.store()}, workflows=[payout]) as service:
        handle = await service.start_workflow(payout, returns, id="payout")
        await site.back_up()
        await handle.send("go")
        await handle.result()
    await site.restore()
    async with site.service({"shop": shop.store()}, workflows=[payout]) as service:
        await (handle := service.get_workflow("payout")).send("go")

        async def parked():
            return [it for it in await service.stuck() if COMMITTED_BEFORE in it.why]

        await until(parked)
        found = await site.command("reconcile", code=1)
        assert found["runs"] == [{"run": "payout", "state": "open"}]
        if returns is None:
            await handle.retry()
        else:
            assert "the value that it has returned is lost" in (await parked())[0].why
            call = found["commits"][0]["coordination_id"]
            await site.command("reconcile", "--commit", call, "--apply")
        assert (await handle.result(timeout=30), await shop.count(service)) == ("paid", 1)


class Late(Ledger):
    """Lists what it has prepared, and commits only once `commit_answer` is cleared."""

    prepared_list_is_exclusive = True

    async def list_prepared_transactions(self):
        return list(self.staged)


async def tear(site, shop, late, *, keeps_begin):
    """Commit a transfer in the shop but not in `late`, and lose its decision."""
    config = {"timeouts": {"commit_phase_timeout_seconds": 0.2, "drain_seconds": 0}}
    late.commit_answer, late.gate = ConnectionError("down"), asyncio.Event()
    async with site.service({"shop": shop.store(), "late": late}, config) as service:
        await site.back_up() if not keeps_begin else None
        transferring = asyncio.create_task(transfer(service, shop))
        await until(lambda: late.calls)
        await site.back_up() if keeps_begin else None
        late.gate.set()
        await transferring

        async def has_paid():
            return await shop.count(service) == 1

        await until(has_paid)
    late.commit_answer = None
    await site.restore()


async def transfer(service, shop):
    async with service.transaction("transfer") as tx:
        shop.add(tx)
        tx.add("late", "put", key="key", value=1)


@pytest.mark.parametrize("shop", ["sqlite", "postgres", "redis"], indirect=True)
async def test_a_lost_decision_is_read_from_the_marker_of_the_same_attempt(site, shop):
    await tear(site, shop, late := Late("late"), keeps_begin=True)
    async with site.service({"shop": shop.store(), "late": late}) as service:
        assert (await service.wait_for("transfer")).final_state.value == "committed"
        assert (late.values, await shop.count(service)) == ({"key": 1}, 1)
        await until(service.stuck)


@pytest.mark.parametrize(
    "shop", ["sqlite", "postgres", "postgres last", "redis", "files", "mysql"], indirect=True
)
async def test_half_of_a_lost_commit_waits_for_an_operator(site, shop):
    await tear(site, shop, late := Late("late"), keeps_begin=False)
    async with site.service({"shop": shop.store(), "late": late}) as service:
        assert "transfer" in [it.coordination_id for it in await service.stuck()]
        with pytest.raises(TransactionAborted) as raised:
            await transfer(service, shop)
        await service.wait_for("transfer")
        await service.recover()
        assert (raised.value.code, list(late.staged)) == (COMMITTED_BEFORE, ["transfer"])
        await site.command("reconcile", "--commit", "transfer", "--apply")
        await until(lambda: late.values)

        async def is_calm():
            return not await service.stuck()

        await until(is_calm)
        assert await shop.count(service) == 1


@pytest.mark.parametrize("shop", ["sqlite", "postgres"], indirect=True)
async def test_markers_of_a_copy_or_of_another_journal_raise_no_alarm(site, shop, tmp_path):
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "own")
    shutil.copy(site.journal, tmp_path / "copy.db")
    for journal in ("copy.db", "new.db", "journal.db", "copy.db", "journal.db"):
        stores = {"shop": shop.store()}
        async with CoordinationService(stores, journal=tmp_path / journal) as service:
            await shop.pay(service, f"in {journal}")
            assert await service.stuck() == []


@pytest.mark.parametrize("lags", [False, True])
async def test_a_service_that_survives_a_failover_continues_from_the_journal(site, shop, lags):
    primary, standby = PostgresCluster(), PostgresCluster()
    standby.follow(primary)

    async def replicate():
        ((position,),) = primary.query("postgres", "SELECT pg_current_wal_lsn()")
        arrived = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
        await until(lambda: standby.query("postgres", arrived) == [["t"]])

    async def is_open():
        return (await service.get_coordination_status("transfer")).final_state.value != "committed"

    hosts = f"127.0.0.1:{primary.port},127.0.0.1:{standby.port}"
    site.journal = f"postgresql://postgres@{hosts}/postgres"
    late = Late("late")
    late.commit_answer = ConnectionError("down")
    config = {"timeouts": {"commit_phase_timeout_seconds": 0.2}, **QUICK}
    stores = {"shop": shop.store(), "late": late}
    with primary, standby:
        async with site.service(stores, config, workflows=[payout]) as service:
            handle = await service.start_workflow(payout, None, id="payout")
            await replicate()
            assert "asynchronous standby" in str(await site.command("doctor"))
            if lags:
                standby.query("postgres", "ALTER SYSTEM SET primary_conninfo = ''")
                standby.query("postgres", "SELECT pg_reload_conf()")
                senders = "SELECT count(*) FROM pg_stat_replication"
                await until(lambda: primary.query("postgres", senders) == [["0"]])
            await shop.pay(service, "finished")
            await transfer(service, shop)
            if not lags:
                await replicate()
            await asyncio.to_thread(primary.kill)
            await asyncio.to_thread(standby.query, "postgres", "SELECT pg_promote()")
            if lags:
                noted = "SELECT count(*) FROM journal_meta WHERE key = 'rewind asked shop'"
                await until(lambda: standby.query("postgres", noted) == [["1"]])
            assert await is_open()
            late.commit_answer = None
            assert (await service.wait_for("transfer")).final_state.value == "committed"
            await handle.send("go")
            assert (await handle.result(timeout=30), late.values) == ("paid", {"key": 1})
            found = await site.command("reconcile", code=int(lags))
            assert [it["coordination_id"] for it in found["commits"]] == ["finished"] * lags
            assert await shop.count(service) == 3
