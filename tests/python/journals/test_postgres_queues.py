"""What runs and queues cost a journal in PostgreSQL, and what their shortcuts must not change."""

import asyncio
import json
from collections import Counter, defaultdict
from functools import partial
from itertools import pairwise
from time import monotonic

import psycopg
import pytest

from faulty.commit_counts import MESSAGES, counting_server, on_server
from operating.cli_process import run as command
from servers.journal_databases import journal_database, journal_dsn
from servers.postgres_cluster import PostgresCluster
from unanimity import CoordinationService, InvalidRequest, PostgresLockManager, durable
from unanimity._engine import COMPACT_TOPIC
from unanimity._workflows.worker.service_workflows import SETTINGS
from waiting import PATIENCE, until

QUEUE = "unanimity.queue/work"
calls = Counter()


@durable.step
async def step(n: int) -> int:
    return n


async def three_steps(key: str) -> str:
    calls[key] += 1
    for n in range(3):
        await step(n)
    return key


work = durable.Queue("work", max_running=8, max_per_key=8, max_starts=10**6, per_seconds=1)
plain = durable.workflow(name="plain")(three_steps)
queued = durable.workflow(name="queued", queue=work, key="key")(three_steps)


@pytest.fixture
def database(postgres):
    calls.clear()
    return journal_database(postgres)


def service_on(server, database):
    return CoordinationService({}, journal=server.dsn(database), workflows=[plain, queued])


async def repeat(service, workflow, runs):
    for _ in range(runs):
        assert await (await service.start_workflow(workflow, "a")).result() == "a"


@pytest.fixture(scope="module")
def counted():
    with counting_server() as server:
        yield server


def tail_of(server, database):
    """The numbers of the queue's batches and messages that its row does not count."""
    ((summary, batches, messages),) = server.query(
        database,
        "SELECT steps_summary, max(number + 1) FILTER (WHERE kind = 'history'), "
        "max(number + 1) FILTER (WHERE kind = 'message') "
        f"FROM coordination_transactions, workflow_records WHERE coordination_id = '{QUEUE}' "
        "AND run_id = coordination_id GROUP BY coordination_id",
    )
    counted = json.loads(summary)["run"]
    return int(batches) - counted["batches"], int(messages) - counted["messages"]


@pytest.mark.parametrize(
    ("workflow", "commits"), [(plain, 4), (queued, 6)], ids=["plain", "queued"]
)
async def test_commits_per_run_of_three_steps(counted, workflow, commits):
    # A record that need not be durable waits for the next commit, however late that comes.
    config, dsn = {"performance": {"batch_timeout_ms": 60_000}}, journal_dsn(counted)
    async with CoordinationService({}, journal=dsn, workflows=[workflow], config=config) as service:
        await repeat(service, workflow, 3)
        before = on_server(counted)
        await repeat(service, workflow, 15)
        # The last records of a run may be written after its caller has continued.
        assert round((on_server(counted) - before)["commits"] / 15) == commits


@pytest.mark.parametrize(
    ("is_apart", "most", "fixed"), [(False, 12, 11), (True, 22, 13)], ids=["worker", "caller"]
)
async def test_write_transactions_per_message_to_a_joined_run(
    counted, postgres, is_apart, most, fixed
):
    """No records share a commit, and each message is finished before the next one is sent."""
    database, has_joined, counts = journal_database(counted), defaultdict(asyncio.Event), []

    @durable.step
    async def reply(number: int) -> None:
        # Otherwise the step's result races with the receipt of its message.
        await has_joined[number].wait()

    @durable.workflow(key="user", join=True)
    async def chat(user: str) -> None:
        while True:
            await reply(await durable.receive("says"))

    def is_finished(number):
        step = f'"completed":{{"call":{number},'
        ticket = f'"member":[["m{number}",0],null]' if number else step
        sql = "SELECT count(*) FROM workflow_records WHERE strpos(body, %s) > 0"
        return all(admin.execute(sql, [it]).fetchone()[0] for it in (step, ticket))

    # No timer writes a record that can wait for the next one.
    config = {"performance": {"batch_size": 1, "batch_timeout_ms": 60_000}}
    # The writes for kept locks depend on timers, so they go to another server.
    locks = PostgresLockManager(journal_dsn(postgres))
    options = {"journal": counted.dsn(database), "config": config, "lock_manager": locks}
    with psycopg.connect(counted.dsn(database), autocommit=True) as admin:
        async with (
            locks,
            CoordinationService({}, workflows=[chat], **options) as worker,
            CoordinationService({}, workflows=[], **options) as caller,
        ):
            service = caller if is_apart else worker
            for number in range(25):
                counts.append(on_server(counted))
                async with service.transaction() as tx:
                    tx.start_workflow(chat, "ann", id=f"m{number}")
                    tx.send(f"m{number}", "says", number)
                if number:
                    await service.wait_for(f"m{number}", PATIENCE)
                has_joined[number].set()
                await until(partial(is_finished, number))
    costs = [after - before for before, after in pairwise(counts[2:])]
    assert min(it["commits"] for it in costs) <= most, costs
    # A message needs a separate commit if its receiver is busy, and notifications merge if the
    # server is. The protocol alone limits the number of the other commits.
    total = counts[-1] - counts[2]
    others = total["commits"] - sum(total[it] for it in (*MESSAGES, "count(pg_notify"))
    assert round(others / len(costs)) <= fixed, total
    sql = "SELECT body FROM workflow_records WHERE kind = 'history' AND body ~ '\"settled\"'"
    batches = [json.loads(body) for (body,) in counted.query(database, sql)]
    assert len(batches) == 24
    for batch in batches:
        is_last = batch["status"]["state"] != "queued"
        assert is_last or any("handled" not in it for it in batch["entries"]), "only a receipt"


@pytest.mark.long
async def test_a_queued_run_reads_at_most_twice_the_pages_behind_an_old_snapshot():
    with (
        PostgresCluster(shared_preload_libraries="pg_stat_statements") as server,
        psycopg.connect(server.dsn(), autocommit=True) as admin,
    ):
        admin.execute("CREATE EXTENSION pg_stat_statements")

        async def pages_per_run():
            admin.execute("SELECT pg_stat_statements_reset()")
            await repeat(service, queued, 200)
            # The periodic polls cost per second, not per run.
            sql = "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements "
            return admin.execute(sql + "WHERE query !~ 'completed_at IS NULL'").fetchone()[0] / 200

        async with service_on(server, "postgres") as service:
            await repeat(service, queued, 10)
            usual = await pages_per_run()
            with psycopg.connect(server.dsn(), autocommit=True) as report:
                report.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
                await asyncio.gather(*(repeat(service, queued, 150) for _ in range(4)))
                assert await pages_per_run() <= 2 * usual


@pytest.mark.long
async def test_the_announcements_of_one_commit_share_their_polls():
    with (
        PostgresCluster(shared_preload_libraries="pg_stat_statements") as server,
        psycopg.connect(server.dsn(), autocommit=True) as admin,
    ):
        admin.execute("CREATE EXTENSION pg_stat_statements")
        dsn = server.dsn("postgres")

        def polled(column):
            sql = f"SELECT sum({column})::int FROM pg_stat_statements WHERE query ~ 'THEN epoch'"
            return admin.execute(sql).fetchone()[0] or 0

        async with CoordinationService({}, journal=dsn, workflows=[]) as client:
            runs = await asyncio.gather(*(client.start_workflow(plain, "a") for _ in range(100)))
            results = asyncio.gather(*(run.result() for run in runs))
            await until(lambda: polled("rows") >= 300, "the runs are followed")
            began = monotonic()
            admin.execute("SELECT pg_stat_statements_reset()")
            admin.execute(
                "SELECT pg_notify('unanimity_runs', 'published:' || run_id) FROM workflow_runs"
            )
            await until(lambda: polled("rows") >= 300, "the runs are polled")
            # Ten polls per second are periodic.
            assert polled("calls") - 10 * (monotonic() - began) < 30
            async with service_on(server, "postgres"):
                assert await results == ["a"] * 100


@pytest.mark.parametrize("workflow", [plain, queued], ids=["plain", "queued"])
async def test_a_repeated_start_neither_calls_the_function_nor_writes(postgres, database, workflow):
    def records():
        sql = f"SELECT count(*) FROM workflow_records WHERE run_id IN ('once', '{QUEUE}')"
        return postgres.query(database, sql + " AND (kind = 'message' OR run_id = 'once')")

    async with service_on(postgres, database) as one, service_on(postgres, database) as two:
        await (await one.start_workflow(workflow, "a", id="once")).result()
        before = records()
        for service in (one, two):
            assert await (await service.start_workflow(workflow, "a", id="once")).result() == "a"
            with pytest.raises(InvalidRequest, match="already used"):
                await service.start_workflow(workflow, "b", id="once")
        assert (calls, records()) == ({"a": 1}, before)


async def test_a_message_follows_a_start_that_has_not_returned(postgres, database):
    @durable.workflow
    async def listener():
        return await durable.receive("word")

    async with CoordinationService({}, journal=postgres.dsn(database), workflows=[listener]) as it:
        await it.ready()
        run, _ = await asyncio.gather(it.start_workflow(listener, id="a"), it.send("a", "word", 7))
        assert await run.result() == 7


async def test_a_replaced_owner_returns_the_recorded_result(postgres, database):
    gate, attempts = asyncio.Event(), []

    @durable.step
    async def attempt() -> int:
        attempts.append(number := len(attempts))
        if not number:
            await gate.wait()
        return number

    @durable.workflow
    async def job():
        return await attempt()

    journal = postgres.dsn(database)
    async with CoordinationService({}, journal=journal, workflows=[job]) as service:
        result = asyncio.ensure_future((await service.start_workflow(job, id="job")).result())
        await until(lambda: attempts)
        postgres.query(
            database,
            "UPDATE coordination_transactions SET owner = 'nobody', epoch = epoch + 1, "
            "version = version + 1 WHERE coordination_id = 'job'",
        )
        gate.set()
        assert await result == 1


async def test_other_processes_and_backups_see_the_tail_of_a_queue(
    postgres, database, tmp_path, monkeypatch
):
    # A suspended queue has no tail.
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 3600)

    @durable.workflow(queue=durable.Queue("work", max_per_key=1), key="key")
    async def held(key: str, is_first: bool):
        return await durable.receive("go") if is_first else key

    journal, restored = postgres.dsn(database), postgres.create_database()
    async with (
        CoordinationService({}, journal=journal, workflows=[held]) as worker,
        CoordinationService({}, journal=journal, workflows=[]) as web,
    ):
        for id in "abc":
            await worker.start_workflow(held, "key", id == "a", id=id)

        async def is_listed():
            return [it.waiting for it in await web.queues()] == [2]

        await until(is_listed)
        made = await asyncio.to_thread(
            command, "backup", str(tmp_path / "copy"), "--journal", journal
        )
        assert made.returncode == 0, made.stderr
    assert not command(
        "restore", str(tmp_path / "copy"), "--journal", postgres.dsn(restored)
    ).returncode
    assert min(tail_of(postgres, restored)) > 0
    async with CoordinationService({}, journal=postgres.dsn(restored), workflows=[held]) as service:
        await service.send("a", "go")
        assert [await service.get_workflow(id).result() for id in "bc"] == ["key", "key"]


async def test_a_queue_is_adopted_although_senders_keep_its_row_locked(postgres, database):
    async with service_on(postgres, database) as old:
        await repeat(old, queued, 1)
    waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'picked'"
    with psycopg.connect(postgres.dsn(database)) as sender:
        sender.execute(
            "SELECT FROM coordination_transactions WHERE coordination_id = %s FOR NO KEY UPDATE",
            [QUEUE],
        )
        # A service with a queue would wait for the lock in order to declare it.
        new = CoordinationService({}, journal=postgres.dsn(database), workflows=[plain])
        started = asyncio.ensure_future(new.ready())
        await until(lambda: postgres.query(database, waits))
    await started
    await new.close()


async def test_doctor_reports_a_snapshot_whose_age_its_role_cannot_see(postgres):
    database = postgres.create_database()
    postgres.query(database, f"CREATE ROLE {database} LOGIN")
    postgres.query(database, f"ALTER DATABASE {database} OWNER TO {database}")
    journal = postgres.dsn(database).replace("//postgres", f"//{database}")
    async with CoordinationService({}, journal=journal):
        pass
    with psycopg.connect(postgres.dsn(database), autocommit=True) as backup:
        backup.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        postgres.query(
            database,
            "DO $$ BEGIN FOR i IN 1..10000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$",
        )
        doctor = await asyncio.to_thread(command, "doctor", "--json", "--journal", journal)
        assert f"pg_terminate_backend({backup.info.backend_pid})" in doctor.stdout


async def test_processes_share_a_queue_across_its_snapshots(postgres, database):
    async with service_on(postgres, database) as one, service_on(postgres, database) as two:

        async def caller(service):
            for _ in range(4):
                await repeat(service, queued, 1)
                await service.send(QUEUE, COMPACT_TOPIC)

        await asyncio.gather(*map(caller, [one, two] * 4))

        async def is_empty():
            return [(it.waiting, it.running) for it in await two.queues()] == [(0, 0)]

        await until(is_empty)
    first = (
        f"SELECT min(number) FROM workflow_records WHERE run_id = '{QUEUE}' AND kind = 'history'"
    )
    assert int(postgres.query(database, first)[0][0]) > 0


@pytest.mark.long
@pytest.mark.parametrize("holder", ["snapshot", "unanimity:a:b:c", "unanimity_of_mine"])
async def test_a_transaction_that_holds_back_vacuum_is_reported(holder, caplog):
    with PostgresCluster() as server, psycopg.connect(server.dsn(), autocommit=True) as other:
        database = "postgres" if holder == "snapshot" else server.create_database()
        async with service_on(server, database) as service:
            if holder == "snapshot":
                other.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
                expected = f"pg_terminate_backend({other.info.backend_pid})"
            else:
                other.execute(f"BEGIN; SELECT txid_current(); PREPARE TRANSACTION '{holder}'")
                expected = f"the prepared transaction '{holder}' in the database postgres"
            await repeat(service, plain, 260)
            await until(lambda: "vacuum" in caplog.text)
            assert expected in caplog.text
            assert ("do not end it by hand" in caplog.text) == (holder == "unanimity:a:b:c")
            doctor = await asyncio.to_thread(
                command, "doctor", "--json", "--journal", server.dsn(database)
            )
            assert expected in doctor.stdout
