"""`unanimity.contrib.celery` and its example: idempotent tasks are sent after the commit."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from contextvars import ContextVar
from datetime import datetime, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pytest
from celery import Celery, chain
from celery.signals import before_task_publish
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import EncodeError

from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from suite import ROOT
from unanimity import CoordinationType, InvalidUse, TransactionAborted
from unanimity.contrib.celery import TaskStore, attempt_id, send_after_commit, task_request
from unanimity.sync import CoordinationService, SqliteStore
from user_code.web_orders import workers_of
from waiting import eventually

RECEIPT = "celery_orders.send_receipt"
app = Celery("tests", broker="memory://", set_as_current=False)


@app.task
def mail(*arguments: Any) -> None: ...


@pytest.fixture
def connection(postgres: PostgresCluster) -> Iterator[psycopg.Connection[Any]]:
    dsn = postgres.dsn(postgres.create_database())
    with psycopg.connect(dsn, autocommit=True) as connection:
        yield connection


@pytest.mark.long
@pytest.mark.skipif(sys.version_info < (3, 11), reason="platform: redis-py needs Python 3.11")
def test_tasks_follow_their_orders_despite_broker_and_worker_failures(
    connection: psycopg.Connection[Any], tmp_path: Path
) -> None:
    redis = RedisServer()
    place = {"ORDERS": str(tmp_path), "DATABASE": connection.info.dsn, "BROKER": redis.url()}
    environment = {**os.environ, **place}
    example = ROOT / "examples" / "celery_orders.py"
    celery = [sys.executable, "-m", "celery", "--workdir", str(example.parent)]
    options = ["--concurrency", "2", "--loglevel", "INFO", "--without-gossip", "--without-mingle"]
    log = tmp_path / "worker.log"
    options += ["--logfile", str(log)]
    worker = subprocess.Popen(
        [*celery, "--app", "celery_orders", "worker", *options], env=environment
    )

    def number(query: str) -> int:
        row = connection.execute(query).fetchone()
        assert row is not None
        return int(row[0])

    try:
        eventually(lambda: number("SELECT count(to_regclass('unanimity_outbox'))") == 1)
        taken = subprocess.run(
            [sys.executable, str(example), *map(str, range(5))], env=environment, check=False
        )
        assert taken.returncode == 0
        with redis:
            eventually(lambda: number("SELECT sum(receipts) FROM orders") > 0)
            for order in range(5, 25):
                with connection.transaction():
                    connection.execute("INSERT INTO orders VALUES (%s)", [order])
                    send_after_commit(connection, app.signature(RECEIPT, (order,)))
            os.kill(workers_of(worker)[0], signal.SIGKILL)
            eventually(lambda: number("SELECT count(*) FROM orders WHERE receipts > 0") == 25)
            # One more task, which is delivered three times.
            connection.execute("INSERT INTO orders VALUES (25)")
            with Celery(broker=redis.url(), set_as_current=False) as sender:
                for _ in range(3):
                    sender.send_task(RECEIPT, [25], task_id="again")
            # An empty broker proves nothing: a message may be in transit, or be sent again.
            eventually(lambda: log.read_text().count("[again] succeeded") == 3)
            worker.terminate()
            worker.wait(60)
    finally:
        worker.kill()
        worker.wait()
        redis.close()
    assert number("SELECT count(*) FROM orders WHERE receipts = 1") == 26
    assert len(list((tmp_path / "receipts").glob("*.txt"))) == 26


def test_a_task_that_cannot_be_sent_after_a_commit_is_rejected(
    connection: psycopg.Connection[Any],
) -> None:
    with pytest.raises(InvalidUse, match="no transaction is open"):
        send_after_commit(connection, mail.s(7))
    with pytest.raises(TypeError, match=r"send_receipt\.s"):
        task_request(mail)
    with pytest.raises(InvalidUse, match="chain consists of several tasks"):
        task_request(chain(mail.s(7), mail.s(8)))
    with pytest.raises(EncodeError):
        task_request(mail.s(object()))


def test_in_a_saga_a_task_follows_the_operation_that_decides_and_no_other(tmp_path: Path) -> None:
    """It needs no PostgreSQL."""
    rows = SqliteStore(tmp_path / "rows.db")
    stores = {"rows": rows, "tasks": TaskStore(app)}
    saga = CoordinationType.SAGA_ORCHESTRATION
    told = []
    with CoordinationService(stores, journal=tmp_path / "journal.db") as service:
        with service.transaction() as tx:
            tx.add("rows", "execute", statement="CREATE TABLE orders (number INT PRIMARY KEY)")
            with pytest.raises(InvalidUse, match="SAGA_ORCHESTRATION"):
                send_after_commit(tx, mail.s(0))
        insert = "INSERT INTO orders VALUES (?)"
        for number in (1, 1, 2):
            refused = pytest.raises(TransactionAborted) if number in told else nullcontext()
            with refused, service.transaction(coordination_type=saga) as tx:
                tx.add("rows", "execute", statement=insert, parameters=[number], pivot=True)
                sent = send_after_commit(tx, mail.s(number))
            told.append(number)
        with app.connection_for_read() as broker, closing(broker.SimpleQueue("celery")) as queue:
            received = [queue.get(timeout=60) for _ in range(2)]
            assert [one.payload[0] for one in received] == [[1], [2]]
            assert received[-1].headers["id"] == sent.id
            for one in received:
                one.ack()


# Deprecated in Celery 5.7, and supported until 6.0.
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_task_keeps_the_options_with_which_it_was_declared() -> None:
    # A shared task would be declared again, with the warning, in every later application.
    @app.task(shared=False, queue="mails", priority=7, expires=60, time_limit=30)
    def declared() -> None: ...

    (operation,) = task_request(declared.s()).operations
    options = operation["options"]
    assert (options["queue"], options["priority"], options["time_limit"]) == ("mails", 7, 30)
    # The expiry counts from the commit, however late the broker receives the task.
    seconds = (options["expires"] - datetime.now(timezone.utc)).total_seconds()
    assert 0 < seconds <= 60
    (operation,) = task_request(declared.s().set(queue="urgent")).operations
    assert operation["options"]["queue"] == "urgent"


class TenantTask(app.Task):
    def apply_async(self, args=None, kwargs=None, **options):
        return super().apply_async(args, kwargs, headers={"tenant": "acme"}, **options)


@app.task(base=TenantTask, shared=False)
def of_tenant(value) -> None: ...


@app.task(serializer="pickle", shared=False)
def pickled(value) -> None: ...


def test_the_messages_are_those_of_apply_async(tmp_path: Path) -> None:
    same = mail.s(1)
    signatures = [same, same, same.clone((2,)), of_tenant.s({1: (2, Decimal("0.5"))})]
    signatures += [mail.s(3).set(retry=True, retry_policy={"max_retries": 1}), pickled.s({(1, 2)})]
    saga = CoordinationType.SAGA_ORCHESTRATION
    with (
        CoordinationService({"tasks": TaskStore(app)}, journal=tmp_path / "journal.db") as service,
        app.connection_for_read() as broker,
        closing(broker.SimpleQueue("celery", accept=["json", "pickle"])) as queue,
    ):

        def received():
            (message := queue.get(timeout=60)).ack()
            return list(message.payload[0]), message.headers.get("tenant"), message.headers["id"]

        ids = set()
        for signature in signatures:
            signature.apply_async()
            with service.transaction(coordination_type=saga, timeout_seconds=5) as tx:
                tx.add(**task_request(signature).operations[0], pivot=True)
            expected, sent = received(), received()
            assert sent[:2] == expected[:2]
            ids.add(sent[2])
        assert len(ids) == len(signatures)


def test_arguments_that_the_worker_would_not_get_are_rejected() -> None:
    with pytest.raises(TypeError, match="positional argument"):
        task_request(pickled.s(1, 2))
    with pytest.raises(InvalidUse, match="would lose their classes"):
        task_request(pickled.s([urlsplit("https://example.org")]))


def test_a_queue_is_not_replaced_by_another_of_its_name() -> None:
    for queue in (Broadcast("flush"), Queue("mails", Exchange("topics", "topic"), "mail.#")):
        with pytest.raises(InvalidUse, match="task_queues"):
            task_request(mail.s().set(queue=queue))
    (operation,) = task_request(mail.s().set(queue=Queue("mails"), expires=None)).operations
    assert (operation["options"]["queue"], operation["options"]["expires"]) == ("mails", None)


def test_replacements_and_direct_calls_are_separate_attempts() -> None:
    @app.task(bind=True, shared=False)
    def hop(self):
        return attempt_id(self)

    ids = {hop(), hop()}
    for nesting in (0, 1, 1, 2):
        hop.push_request(id="same", replaced_task_nesting=nesting)
        ids.add(hop.run())
        hop.pop_request()
    assert len(ids) == 5 and "same-attempt-0" in ids


def test_a_message_is_built_in_the_callers_context_and_its_saga_can_be_repeated(tmp_path) -> None:
    tenant = ContextVar("tenant", default="public")

    class TenantCelery(Celery):
        def send_task(self, *args, **options):
            return super().send_task(*args, **{**options, "headers": {"tenant": tenant.get()}})

    def trace(headers, **_):
        headers["trace"] = f"{tenant.get()} {uuid4()}"

    shop = TenantCelery(broker="memory://", set_as_current=False)
    shop.conf.update(task_default_queue="shop", task_send_sent_event=True)
    signature = shop.signature("close", (7,), countdown=5, expires=600, compression="gzip")
    before_task_publish.connect(trace, sender="close")
    with (
        CoordinationService({"tasks": TaskStore(shop)}, journal=tmp_path / "j.db") as service,
        shop.connection_for_read() as broker,
        closing(broker.SimpleQueue("shop")) as queue,
    ):

        def place():
            tenant.set("acme")
            with service.transaction(
                "a", coordination_type=CoordinationType.SAGA_ORCHESTRATION
            ) as tx:
                legacy = {"task": "first", "args": [], "kwargs": {}, "options": {"queue": "other"}}
                tx.add("tasks", "send", pivot=True, **legacy)
                ids = [send_after_commit(tx, signature).id for _ in range(2)]
                tenant.set("public")
            return ids

        ids = place()
        with ThreadPoolExecutor(1) as other_thread:
            assert other_thread.submit(place).result() == ids and len(set(ids)) == 2
        tenant.set("acme")
        signature.apply_async()
        *sent, expected = (queue.get(timeout=60) for _ in range(3))
        assert queue.qsize() == 0 and [it.headers["id"] for it in sent] == ids
        for message in (*sent, expected):
            message.ack()
            assert message.headers["tenant"] == message.headers["trace"].split()[0] == "acme"
            assert (message.payload, set(message.headers)) == (
                expected.payload,
                set(expected.headers),
            )
    before_task_publish.disconnect(trace, sender="close")


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_a_worker_that_starts_before_its_database_serves_the_outbox(
    pool: str, tmp_path: Path
) -> None:
    with PostgresCluster() as server, (log := tmp_path / "log").open("w") as output:
        server.stop()
        place = {"ORDERS": str(tmp_path), "DATABASE": server.dsn(), "BROKER": "memory://"}
        command = f"-m celery -A celery_orders worker -c 1 -l info -P {pool}".split()
        worker = subprocess.Popen(
            [sys.executable, *command], cwd=ROOT / "examples", env=os.environ | place, stderr=output
        )
        try:
            eventually(lambda: "store=rows" in log.read_text(), "the report of the outage")
            server.start()
            query = "SELECT count(to_regclass('unanimity_outbox'))"
            eventually(lambda: server.query("postgres", query) == [["1"]])
            with psycopg.connect(server.dsn()) as connection:
                send_after_commit(connection, mail.s(7))
            eventually(lambda: not server.query("postgres", "SELECT id FROM unanimity_outbox"))
        finally:
            worker.terminate()
            worker.wait()


def test_a_routed_task_reaches_a_queue_that_no_worker_has_declared():
    name = uuid4().hex
    queue = Queue(name, Exchange(name, "topic"), routing_key="mail.urgent")
    routed = Celery(broker="memory://", set_as_current=False, task_queues=[queue])
    request = task_request(routed.signature("mail", [7], queue=name))
    with CoordinationService({"tasks": TaskStore(routed)}, journal="memory:") as service:
        service.coordinate_transaction(request)
        service.wait_for(request.coordination_id, 60).raise_for_state()
    with app.connection_for_read() as broker:
        assert queue(broker.default_channel).get(no_ack=True).payload[0] == [7]
