"""A journal that has gone back in time repeats nothing, tears nothing, and says so."""

import asyncio
import itertools
import json
import os
import shutil
import sqlite3
import time
from contextlib import closing

import psycopg
import pytest

from ledger import Ledger
from operating.cli_journals import run
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    FileStore,
    Participant,
    SqliteStore,
    TransactionAborted,
    durable,
)
from unanimity.stores import MySqlStore, PostgresStore, RedisStore
from waiting import until

COMMITTED_BEFORE = "transaction.aborted.committed_before"
KINDS = ["sqlite", "sqlite last", "sqlite enlisted", "postgres", "postgres last"]
KINDS += ["postgres enlisted", "redis", "mysql", "mysql last"]
IS_MYSQL = "UNANIMITY_TEST_MYSQL" in os.environ
TABLE = "CREATE TABLE payments (name text)"
QUICK = {"recovery": {"recovery_interval_seconds": 0.05, "orphan_interval_seconds": 0.5}}
EXPIRING = {"retention": {"retention_interval_seconds": 0.05}}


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
            self.server = request.getfixturevalue("mariadb")
            self.database = self.server.create_database()
            self.place = self.server.url(self.database)
            self.sql(TABLE)
        elif self.kind == "redis":
            self.place = request.getfixturevalue("redis").fresh_url()
        else:
            self.place = folder / "files"
        self.payments = 0

    def connect(self):
        return closing((sqlite3 if self.kind == "sqlite" else psycopg).connect(self.place))

    def sql(self, text):
        if self.kind == "mysql":
            return self.server.query(self.database, text)
        with self.connect() as connection:
            cursor = connection.execute(text)
            rows = cursor.fetchall() if cursor.description else []
            connection.commit()
            return rows

    def store(self):
        kinds = {"sqlite": SqliteStore, "postgres": PostgresStore, "redis": RedisStore}
        make = {**kinds, "mysql": MySqlStore, "files": FileStore}[self.kind]
        usage = {"last": True, "enlisted": "auto"}.get(self.mode, False)
        is_sql = self.kind not in ("redis", "files")
        return make(self.place, **({"last_resource": usage} if is_sql else {}))

    def marker_columns(self):
        """Return the table of the markers, and its columns for the id and the time."""
        if self.mode == "last":
            time = "attempt" if self.kind == "mysql" else "decided_at"
            return "unanimity_decisions", "coordination_id", time
        return {
            "sqlite": ("unanimity_applied", "transaction_id", "applied_at"),
            "postgres": ("unanimity_prepared", "coordination_id", "prepared_at"),
            "mysql": ("unanimity_prepared", "SUBSTRING_INDEX(xid, 'unanimity:', 1)", "attempt"),
        }[self.kind]

    def redis(self):
        from redis import Redis  # `make test` does not install it.

        return Redis.from_url(self.place, decode_responses=True)

    def markers(self):
        if self.kind == "redis":
            with self.redis() as client:
                return set(client.zunion(client.keys("unanimity:committed:*")))
        table, id, _ = self.marker_columns()
        return {it for (it,) in self.sql(f"SELECT {id} FROM {table}")}

    def backdate(self, name, second=0):
        if self.kind == "redis":
            with self.redis() as client:
                (key,) = client.keys("unanimity:committed:*")
                client.zadd(key, {name: f"-157783680{second}000777"})
            return
        table, id, time = self.marker_columns()
        old = f"'2020-01-01T00:00:0{second}.000777+00:00'"
        old = f"157783680{second}000777" if self.kind == "mysql" else old
        self.sql(f"UPDATE {table} SET {time} = {old} WHERE {id} = '{name}'")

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
    "shop", [it for it in KINDS if "enlisted" not in it and it != "redis"], indirect=True
)
@pytest.mark.parametrize("is_acknowledged", [False, True])
async def test_markers_expire_unless_they_are_evidence(site, shop, is_acknowledged):
    async with site.service({"shop": shop.store()}) as service:
        for name in ("old", "young"):
            await shop.pay(service, name)
        await site.back_up()
        await shop.pay(service, "lost")
    await site.restore()
    async with site.service({"shop": shop.store()}, EXPIRING) as service:
        if is_acknowledged:
            await site.command("reconcile", "--apply")
        shop.backdate("old")
        if not is_acknowledged:
            # Nothing shows that a round has kept a marker. One takes two seconds.
            await asyncio.sleep(2.5)
            assert "old" in shop.markers()
            await site.command("reconcile", "--apply")
        await until(lambda: "old" not in shop.markers())
        assert shop.markers() == {"young", "lost"}


@pytest.mark.long
@pytest.mark.parametrize("shop", [it for it in KINDS if "enlisted" not in it], indirect=True)
@pytest.mark.parametrize("gone", ["name", "journal"])
async def test_markers_of_a_former_name_expire_and_those_of_another_journal_are_reported(
    site, shop, gone, tmp_path, caplog
):
    async with site.service({"shop": shop.store()}) as service:
        for name in ("old", "young"):
            await shop.pay(service, name)
    shop.backdate("old")
    if gone == "journal":
        site.journal = str(tmp_path / "later.db")
    async with site.service({"store" if gone == "name" else "shop": shop.store()}, EXPIRING):
        await until(lambda: "old" not in shop.markers() or "another journal" in caplog.text)
    assert shop.markers() == ({"young"} if gone == "name" else {"old", "young"})
    assert ("another journal" in caplog.text) == (gone == "journal")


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
        (entry,) = await parked()
        assert entry.kind == "operator"
        assert "code" not in f"{entry.why} {entry.next_step} {entry.cause}"
        found = await site.command("reconcile", code=1)
        assert found["runs"] == [{"run": "payout", "state": "open"}]
        if returns is None:
            await handle.retry()
        else:
            assert "the value that it has returned is lost" in (await parked())[0].why
            call = found["commits"][0]["coordination_id"]
            await site.command("reconcile", "--commit", call, "--apply")
        assert (await handle.result(timeout=30), await shop.count(service)) == ("paid", 1)


async def test_the_lost_commit_of_an_open_run_does_not_expire(site, shop):
    async with site.service({"shop": shop.store()}, workflows=[payout]) as service:
        handle = await service.start_workflow(payout, None, id="payout")
        await site.back_up()
        await handle.send("go")
        await handle.result()
        (call,) = shop.markers()
        await shop.pay(service, "lost")
    await site.restore()
    shop.backdate(call)
    shop.backdate("lost", second=1)
    async with site.service({"shop": shop.store()}, EXPIRING, workflows=[payout]) as service:
        await site.command("reconcile", "--apply")
        await until(lambda: "lost" not in shop.markers())
        assert shop.markers() == {call}
        await service.get_workflow("payout").cancel()
        await until(lambda: not shop.markers())


async def test_a_restore_without_a_loss_can_be_acknowledged(site, shop):
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "kept")
    await site.back_up()
    await site.restore()
    async with site.service({"shop": shop.store()}):
        found = await site.command("reconcile")
        assert found["restored_at"]
        assert (found["losses"], found["acknowledged"]) == ([], False)
        assert (await site.command("reconcile", "--apply"))["acknowledged"]
        assert (await site.command("reconcile"))["restored_at"] is None


@pytest.mark.parametrize("is_empty", [False, True])
async def test_a_backup_from_before_the_upgrade_hides_no_loss(site, shop, postgres, is_empty):
    site.journal = postgres.dsn(database := postgres.create_database())
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "kept") if not is_empty else None
    # Earlier releases write no notes, and PostgreSQL's own restore adds none.
    postgres.query(database, "DELETE FROM journal_meta WHERE key LIKE 'rewind %'")
    backup = postgres.create_database(template=database)
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "lost")
    site.journal = postgres.dsn(backup)
    async with site.service({"shop": shop.store()}) as service:
        found = await site.command("reconcile", code=1)
        assert [it["coordination_id"] for it in found["commits"]] == ["lost"]
        with pytest.raises(TransactionAborted) as raised:
            await shop.pay(service, "lost")
        assert raised.value.code == COMMITTED_BEFORE


@pytest.mark.parametrize("shop", ["postgres"], indirect=True)
async def test_a_marker_of_an_earlier_release_raises_no_alarm(site, shop):
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "old")
    # Version 0.4.0 writes the server's time, which looks like an attempt once in a thousand.
    shop.sql("UPDATE unanimity_prepared SET prepared_at = prepared_at + interval '3 ms'")
    async with site.service({"shop": shop.store()}) as service:
        assert await service.stuck() == []


async def test_a_moved_journal_remembers_its_removals_and_its_losses(site, shop, postgres):
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "removed")
    assert (await site.command("gc", "--older-than", "0s"))["removed"] == 1
    await site.back_up()
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "lost")
    await site.restore()
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "later")
    old, site.journal = site.journal, postgres.dsn(postgres.create_database())
    assert (await asyncio.to_thread(run, "move", old, site.journal)).returncode == 0
    async with site.service({"shop": shop.store()}) as service:
        found = await site.command("reconcile", code=1)
        assert [it["coordination_id"] for it in found["commits"]] == ["lost"]
        await shop.pay(service, "removed")
        with pytest.raises(TransactionAborted) as raised:
            await shop.pay(service, "lost")
        assert raised.value.code == COMMITTED_BEFORE


@pytest.mark.parametrize("shop", ["mysql", "mysql last"], indirect=True)
@pytest.mark.parametrize("obstacle", [None, "privilege", "transaction"])
async def test_mysql_tables_of_an_earlier_release_keep_markers(site, shop, obstacle, caplog):
    async with site.service({"shop": shop.store()}):
        pass
    for table in ("unanimity_prepared", "unanimity_decisions"):
        shop.sql(f"ALTER TABLE {table} DROP INDEX {table}_by_time, DROP COLUMN attempt")
    user = shop.database
    if obstacle == "privilege":
        shop.sql(f"CREATE USER {user}; GRANT SELECT, INSERT, UPDATE, DELETE ON {user}.* TO {user}")
        shop.sql(f"GRANT XA_RECOVER_ADMIN ON *.* TO {user}") if IS_MYSQL else None
        shop.place = shop.place.replace("root@", f"{user}@")
    elif obstacle == "transaction":
        insert = "INSERT INTO unanimity_prepared (xid, session) VALUES ('other', 'other')"
        shop.sql(f"XA START '{user}'; {insert}; XA END '{user}'; XA PREPARE '{user}'")
    async with site.service({"shop": shop.store()}, EXPIRING) as service:
        await shop.pay(service, "first")
        if obstacle == "transaction":
            shop.sql(f"XA ROLLBACK '{user}'")
        assert ("grant ALTER" in caplog.text) == (obstacle == "privilege")
        assert caplog.text.count("no commit markers yet") == (obstacle == "transaction")
        if obstacle == "privilege":
            await shop.pay(service, "second")
            return await until(lambda: "first" not in shop.markers())

        async def keeps():
            await shop.pay(service, None)
            table, _, _ = shop.marker_columns()
            has_column = shop.sql(f"SHOW COLUMNS FROM {table} LIKE 'attempt'")
            return has_column and shop.sql(f"SELECT 1 FROM {table} WHERE attempt > 0")

        await until(keeps)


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


@pytest.mark.parametrize("shop", ["sqlite", "postgres", "redis", "mysql"], indirect=True)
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


@pytest.mark.parametrize("shop", ["sqlite", "postgres", "mysql"], indirect=True)
async def test_a_copy_in_postgres_that_keeps_no_markers_raises_no_alarm(site, shop, postgres):
    site.journal = postgres.dsn(database := postgres.create_database())
    async with site.service({"shop": shop.store()}) as service:
        await shop.pay(service, "own")
    copy = postgres.dsn(postgres.create_database(template=database))
    for number, journal in enumerate([site.journal, copy] * 2):
        stores, days = {"shop": shop.store()}, 0 if journal == copy else 2
        config = {"retention": {"marker_days": days}}
        async with CoordinationService(stores, journal=journal, config=config) as service:
            await shop.pay(service, f"payment {number}")
            assert await service.stuck() == []


@durable.transaction
async def move(tx):
    tx.on("shop").put("payment", "paid")
    tx.add("late", "put", key="key", value=1)


@durable.workflow
async def moving():
    await move()


@pytest.mark.parametrize("shop", ["files"], indirect=True)
async def test_a_commit_finishes_after_a_failover_has_lost_its_run(site, shop):
    primary, standby, late = PostgresCluster(), PostgresCluster(), Late("late")
    standby.follow(primary)
    hosts = f"127.0.0.1:{primary.port},127.0.0.1:{standby.port}"
    site.journal = f"postgresql://postgres@{hosts}/postgres"
    late.commit_answer = ConnectionError("down")
    stores = {"shop": shop.store(), "late": late}
    with primary, standby:
        async with site.service(stores, workflows=[moving]) as service:
            await shop.pay(service, "replicated")
            ((position,),) = primary.query("postgres", "SELECT pg_current_wal_lsn()")
            arrived = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
            await until(lambda: standby.query("postgres", arrived) == [["t"]])
            standby.query("postgres", "ALTER SYSTEM SET primary_conninfo = ''")
            standby.query("postgres", "SELECT pg_reload_conf()")
            senders = "SELECT count(*) FROM pg_stat_replication"
            await until(lambda: primary.query("postgres", senders) == [["0"]])
            await service.start_workflow(moving, id="run")
            await until(lambda: stores["shop"].get("payment"))
            await asyncio.to_thread(primary.kill)
            await asyncio.to_thread(standby.query, "postgres", "SELECT pg_promote()")
            noted = "SELECT count(*) FROM journal_meta WHERE starts_with(key, 'rewind unfinished')"
            await until(lambda: standby.query("postgres", noted) != [["0"]])
            late.commit_answer = None
            await until(lambda: late.values == {"key": 1})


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
    mail, is_sending, may_send = Participant("mail"), asyncio.Event(), asyncio.Event()

    @mail.operation("send")
    async def send(request):
        is_sending.set()
        await may_send.wait()

    steps = [{"store": "mail", "type": "send", "compensation": None}]
    letter = CoordinationRequest("letter", "saga_orchestration", ["mail"], steps, 60, "session")
    stores = {"shop": shop.store(), "late": late, "mail": mail}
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
            sent = asyncio.ensure_future(service.coordinate_transaction(letter))
            await is_sending.wait()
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
            may_send.set()
            for result in (await sent, await service.wait_for("letter")):
                assert result.outcome.name == ("UNKNOWN" if lags else "COMMITTED")
            assert found["unfinished"] == [{"coordination_id": "letter", "stores": ["mail"]}] * lags
            await site.command("reconcile", "--apply")
            assert (await site.command("reconcile"))["unfinished"] == []


@pytest.mark.long
async def test_no_orphan_is_rolled_back_within_a_lease_after_a_reconnect():
    late, recovery = (
        Late("late"),
        {"orphan_interval_seconds": 0.1, "recovery_interval_seconds": 0.1},
    )
    with PostgresCluster() as server:
        options = {"journal": server.dsn(), "config": {"recovery": recovery}}
        async with CoordinationService({"late": late}, **options) as service:
            await asyncio.to_thread(server.kill)
            began = time.monotonic()
            await asyncio.to_thread(server.start)
            operations = [{"store": "late", "type": "put", "key": "key", "value": 1}]
            ids = (f"probe-{number}" for number in itertools.count())

            async def commits():
                work = CoordinationRequest(next(ids), "two_phase_commit", ["late"], operations)
                return (await service.coordinate_transaction(work)).success

            await until(commits)
            late.staged["decided-elsewhere"] = {}
            await until(lambda: "decided-elsewhere" not in late.staged)
            assert time.monotonic() - began >= 10
