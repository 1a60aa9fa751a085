"""`unanimity.contrib.django` with SQLite and PostgreSQL, its page, and its example."""

from __future__ import annotations

import os
import re
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from io import StringIO
from pathlib import Path
from typing import Any

import django
import psycopg
import pytest
from celery import Celery
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import IntegrityError, connections, models, transaction
from django.test import TestCase, override_settings

from servers.pgbouncer_server import PgBouncer
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import ROOT
from unanimity import ConfigError, InvalidUse, TransactionAborted, durable, sync
from unanimity.contrib.celery import TaskStore, send_after_commit
from unanimity.contrib.django import atomic, close_service, database_store, get_service
from unanimity.contrib.django.testing import keep_no_journal
from user_code.web_orders import ask, order_while_killing
from waiting import PATIENCE, eventually

if not settings.configured:
    sqlite = {"ENGINE": "django.db.backends.sqlite3"}
    settings.configure(
        DATABASES={
            "default": sqlite,
            "postgres": {"ENGINE": "django.db.backends.postgresql", "USER": "postgres"},
            "memory": {**sqlite, "NAME": ":memory:"},
        },
        INSTALLED_APPS=["unanimity.contrib.django"],
        UNANIMITY_SERVICE=f"{__name__}.make_service",
    )
    django.setup()


class Item(models.Model):
    name = models.CharField(max_length=20, unique=True)

    class Meta:
        app_label = "items"


class Place:
    folder: Path


tasks = Celery("tests", broker="memory://", set_as_current=False)


def make_service() -> sync.CoordinationService:
    stores = {
        "default": database_store(serves_outbox=True),
        "postgres": database_store("postgres", serves_outbox=True),
        "tasks": TaskStore(tasks),
        "files": sync.FileStore(Place.folder / "files"),
    }
    return sync.CoordinationService(stores, journal=Place.folder / "journal.db")


@pytest.fixture(scope="module", autouse=True)
def databases(
    tmp_path_factory: pytest.TempPathFactory, postgres: PostgresCluster
) -> Iterator[None]:
    Place.folder = tmp_path_factory.mktemp("django")
    connections["default"].settings_dict["NAME"] = Place.folder / "rows.db"
    where = {"HOST": "127.0.0.1", "PORT": str(postgres.port), "NAME": postgres.create_database()}
    connections["postgres"].settings_dict.update(where)
    for alias in ("default", "postgres"):
        with connections[alias].schema_editor() as editor:
            editor.create_model(Item)
    yield
    close_service()
    connections.close_all()


@pytest.fixture(params=["default", "postgres"])
def using(request: pytest.FixtureRequest) -> Iterator[str]:
    alias: str = request.param
    yield alias
    assert connections[alias].get_autocommit() and not connections[alias].in_atomic_block
    Item.objects.using(alias).all().delete()


def names(using: str) -> list[str]:
    return sorted(Item.objects.using(using).values_list("name", flat=True))


@pytest.mark.parametrize("is_async", [False, True])
def test_a_step_replaces_a_broken_connection(postgres: PostgresCluster, is_async: bool) -> None:
    items = Item.objects.using("postgres")

    async def acount() -> int:
        return await items.acount()

    @durable.workflow
    async def count() -> int:
        return await durable.call("count", acount if is_async else items.count, max_retries=0)

    name = connections["postgres"].settings_dict["NAME"]
    connections["postgres"].close()
    with sync.CoordinationService({}, journal="memory:", workflows=[count]) as service:
        for _ in range(2):
            assert service.start_workflow(count).result(PATIENCE) == 0
            sessions = f"pg_stat_activity WHERE datname = '{name}' AND query LIKE '%COUNT(%'"
            postgres.query("postgres", f"SELECT pg_terminate_backend(pid) FROM {sessions}")


def test_the_orm_commits_with_the_others_and_its_own_rules_hold(using: str) -> None:
    """Savepoints, on_commit and set_rollback, with both a commit and a rollback."""
    items, files, told = Item.objects.using(using), get_service().stores["files"], []
    with atomic(using=using) as tx:
        items.create(name="a")
        with pytest.raises(IntegrityError), transaction.atomic(using):
            transaction.on_commit(lambda: told.append("lost"), using)
            items.create(name="b")
            items.create(name="b")
        with transaction.atomic(using):
            items.create(name="c")
        transaction.on_commit(lambda: told.append(files.get("1")), using)
        tx.add("files", "put", key="1", value="x")
        assert told == []
    # By the time the callback runs, the other stores have committed too.
    assert (names(using), told) == (["a", "c"], [b"x"])

    def change(number: str) -> None:
        items.create(name=number)
        transaction.on_commit(lambda: told.append("lost"), using)
        tx.add("files", "put", key=number, value="x")

    with pytest.raises(ZeroDivisionError), atomic(using=using) as tx:
        change("2")
        raise ZeroDivisionError
    with atomic(using=using) as tx:
        change("3")
        transaction.set_rollback(True, using)
    with pytest.raises(TransactionAborted), atomic(using=using) as tx:
        change("4")
        tx.add("files", "check", key="1", value="another")
    assert (names(using), told) == (["a", "c"], [b"x"])
    assert [files.get(number) for number in "234"] == [None] * 3


def test_it_is_written_as_djangos_own_is(using: str) -> None:
    def create(name: str) -> str:
        Item.objects.using(using).create(name=name)
        return name

    assert atomic(using)(create)("first") == "first"
    assert atomic(using=using)(create)("second") == "second"
    if using == "default":
        assert atomic(create)("bare") == "bare"
    with pytest.raises(InvalidUse, match="two databases"):
        atomic(using, using)
    with pytest.raises(InvalidUse, match="expects a service, got int"):
        atomic(7)
    assert names(using) == sorted(["first", "second"] + ["bare"] * (using == "default"))


def test_enlist_takes_the_alias_of_a_database(using: str) -> None:
    told = []
    for database in (using, connections[using]):
        with get_service().transaction() as tx:
            tx.add("files", "put", key="alias", value="x")
            tx.enlist(database)
            Item.objects.using(using).create(name=f"{len(told)}")
            transaction.on_commit(lambda: told.append(len(names(using))), using)
            with pytest.raises(InvalidUse, match="transaction the outermost block"):
                tx.enlist(database)
    assert (names(using), told) == (["0", "1"], [1, 2])


def test_a_repeated_request_has_the_standing_result(using: str) -> None:
    told = []
    for name in ("first", "second"):
        with atomic(using=using, coordination_id=f"repeated-{using}") as tx:
            Item.objects.using(using).create(name=name)
            transaction.on_commit(lambda name=name: told.append(name), using)
        assert tx.result is not None and tx.result.success
    assert names(using) == told == ["first"]


def test_a_block_that_could_not_roll_back_is_rejected(using: str) -> None:
    with (
        transaction.atomic(using),
        pytest.raises(InvalidUse, match=r"ATOMIC_REQUESTS.*non_atomic_requests"),
        atomic(using=using),
    ):
        pass
    transaction.set_autocommit(False, using)
    with pytest.raises(InvalidUse, match="autocommit is off"), atomic(using=using):
        pass
    transaction.set_autocommit(True, using)
    with pytest.raises(ConfigError, match="memory"), atomic(using="memory"):
        pass
    with pytest.raises(Exception, match=r'"TEST".*"NAME"'):
        database_store("memory")


def test_a_task_of_celery_follows_the_commit_alone(using: str) -> None:
    """Both in Django's atomic block and in ours."""
    get_service().start()
    sent = []
    for number, block in enumerate((transaction.atomic, atomic)):
        with block(using=using):
            sent.append(send_after_commit(using, tasks.signature("mail", (number,))).id)
        with block(using=using):
            send_after_commit(connections[using], tasks.signature("mail", ("lost",)))
            transaction.set_rollback(True, using)
    with tasks.connection_for_read() as broker, closing(broker.SimpleQueue("celery")) as queue:
        received = [queue.get(timeout=60) for _ in sent]
        assert sorted(one.headers["id"] for one in received) == sorted(sent)
        assert sorted(one.payload[0] for one in received) == [[0], [1]]
        for one in received:
            one.ack()


def test_its_store_has_the_role_that_django_assumes(postgres: PostgresCluster) -> None:
    postgres.query("postgres", 'CREATE ROLE "the app" SUPERUSER')
    options = connections["postgres"].settings_dict["OPTIONS"]
    options["assume_role"] = "the app"
    store = database_store("postgres")
    try:
        assert store.fetch("SELECT current_user AS name") == [{"name": "the app"}]
    finally:
        del options["assume_role"]
        store.close()


def test_its_store_has_djangos_time_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(vars(connections["postgres"]), "timezone_name", "Asia/Tokyo")
    monkeypatch.setenv("PGOPTIONS", "-c work_mem=5MB")
    query = "SELECT current_setting('TimeZone') AS zone, current_setting('work_mem') AS memory"
    with closing(database_store("postgres")) as store:
        assert store.fetch(query) == [{"zone": "Asia/Tokyo", "memory": "5MB"}]


def test_its_store_works_through_a_pooler_that_rejects_options(
    postgres: PostgresCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with PgBouncer(postgres.port, 2) as pooler:
        monkeypatch.setitem(connections["postgres"].settings_dict, "PORT", str(pooler.port))
        with closing(database_store("postgres")) as store:
            assert store.fetch("SELECT 1 AS n") == [{"n": 1}]


def test_its_sqlite_store_opens_a_uri_and_enforces_foreign_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, database = tmp_path / "my rows.db", connections["default"].settings_dict
    with closing(sqlite3.connect(path)) as own:
        own.executescript("CREATE TABLE p (n INT PRIMARY KEY); CREATE TABLE c (n REFERENCES p)")
    for name in (path, f"{path.as_uri()}?mode=rwc"):
        monkeypatch.setitem(database, "NAME", name)
        with (
            sync.CoordinationService({"rows": database_store()}, journal="memory:") as service,
            pytest.raises(TransactionAborted, match="FOREIGN KEY"),
            service.transaction() as tx,
        ):
            tx.add("rows", "execute", statement="INSERT INTO c VALUES (1)")
    for name, reason in ((f"{path.as_uri()}?mode=ro", "mode=ro"), ("file::memory:", "in memory")):
        monkeypatch.setitem(database, "NAME", name)
        with pytest.raises(ImproperlyConfigured, match=reason):
            database_store()


def make_test_service() -> sync.CoordinationService:
    return sync.CoordinationService({"files": sync.MemoryStore()}, journal="memory:")


@override_settings(UNANIMITY_SERVICE=f"{__name__}.make_test_service")
class TestInTestCase(TestCase):
    """Each test's rows are rolled back, so that both can have the same ones."""

    def change(self) -> None:
        with self.captureOnCommitCallbacks(execute=True) as told, atomic() as tx:
            Item.objects.create(name="tested")
            transaction.on_commit(lambda: None)
            tx.add("files", "put", key="1", value="x")
        assert len(told) == 1 and get_service().stores["files"].get("1") == "x"
        with pytest.raises(TransactionAborted), atomic() as tx:
            Item.objects.create(name="aborted")
            tx.add("files", "check", key="1", value="another")
        assert names("default") == ["tested"]

    def test_once(self) -> None:
        self.change()

    def test_twice(self) -> None:
        self.change()


def test_manage_py_has_the_command_line_of_the_projects_journal(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with atomic(coordination_id="shown"):
        pass
    call_command("unanimity", "show", "shown", stdout=StringIO())
    assert "shown" in capsys.readouterr().out
    with pytest.raises(SystemExit) as ended:
        call_command("unanimity", "show", "nothing")
    assert ended.value.code == 1


def test_manage_py_recovers_and_serves_until_it_is_stopped() -> None:
    """The command also delivers what a transaction without the service has put into the outbox."""
    close_service()
    told = StringIO()
    call_command("unanimity", "recover", stdout=told)
    assert "in_doubt     0" in told.getvalue()
    with transaction.atomic("postgres"):
        sent = send_after_commit("postgres", tasks.signature("served"))

    def stop_when_sent() -> None:
        try:
            with (
                tasks.connection_for_read() as broker,
                closing(broker.SimpleQueue("celery")) as one,
            ):
                received.append(one.get(timeout=60))
                received[0].ack()
        finally:
            # The task can arrive before the command has installed its signal handler.
            eventually(lambda: "serving" in told.getvalue())
            os.kill(os.getpid(), signal.SIGTERM)

    received: list[Any] = []
    before = signal.getsignal(signal.SIGTERM)
    watcher = threading.Thread(target=stop_when_sent)
    watcher.start()
    call_command("unanimity", "serve", stdout=told)
    watcher.join()
    assert received[0].headers["id"] == sent.id
    assert "serving" in told.getvalue() and signal.getsignal(signal.SIGTERM) is before


PROJECT = {
    "settings.py": """
from pathlib import Path

BASE_DIR = Path(__file__).parent
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "USER": "postgres",
                         "HOST": "127.0.0.1", "PORT": "%s", "NAME": "page"}}
""",
    "urls.py": """
from django.urls import path
from shop.views import create

urlpatterns = [path("orders", create)]
""",
    "shop/__init__.py": "",
    # The page promises that tests can reuse ids and send tasks.
    "shop/test_more.py": """
from celery import Celery
from django.test import TestCase, TransactionTestCase, override_settings
from unanimity.contrib.celery import send_after_commit
from unanimity.contrib.django import atomic, get_service
from unanimity.sync import CoordinationService

from .models import Order
from .workflows import report

tasks = Celery(broker="memory://", set_as_current=False)


class SameOrder:
    def place(self):
        with atomic(coordination_id="order-7") as tx:
            Order.objects.create(what="a lamp")
            tx.add("receipts", "put", key="7.txt", value=self.id())
            send_after_commit("default", tasks.signature("mail", (7,)))
        self.assertEqual(Order.objects.count(), 1)
        receipt = get_service().stores["receipts"].get("7.txt")
        self.assertIn(receipt, (self.id(), self.id().encode()))

    def test_once(self):
        self.place()

    def test_twice(self):
        self.place()


@override_settings(UNANIMITY_SERVICE="shop.tests.make_service")
class InTestCase(SameOrder, TestCase):
    pass


class InTransactionTestCase(SameOrder, TransactionTestCase):
    def test_workflow(self):
        self.place()
        with CoordinationService({}, journal="memory:", workflows=[report]) as service:
            self.assertEqual(service.start_workflow(report).result(), "1 orders")
""",
    # The last TestCase before the TransactionTestCase, which Django runs after all of them.
    "shop/tests_with_the_projects_service.py": """
from django.test import TestCase

from .test_more import SameOrder


class WithTheProjectsService(SameOrder, TestCase):
    pass
""",
    "shop/models.py": """
from django.db import models


class Order(models.Model):
    what = models.TextField()
""",
}


@pytest.mark.long
def test_the_files_of_the_page_pass_their_tests_in_djangos_own_runner(
    tmp_path: Path, unprepared: PostgresCluster
) -> None:
    (tmp_path / "shop").mkdir()
    for name, text in PROJECT.items():
        (tmp_path / name).write_text(text.replace("%s", str(unprepared.port)))
    page = (ROOT / "docs/extensions/integrations/django.md").read_text(encoding="utf-8")
    for name, text in re.findall(r"```python\n# (\S+)\n(.*?)```", page, re.S):
        with (tmp_path / name).open("a") as file:
            file.write(text)
    done = subprocess.run(
        [sys.executable, "-m", "django", "test", "--settings", "settings", "--pythonpath", "."],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0 and "Ran 9 tests" in done.stderr, done.stdout + done.stderr
    assert list((tmp_path / "receipts").glob("*.txt"))
    assert not list(tmp_path.glob("journal.db*")), "real orders would be taken for those of tests"
    with (tmp_path / "settings.py").open("a") as file:
        file.write('DATABASES["default"]["NAME"] = "postgres"\n')
    for command in re.findall(r"^python manage.py (.*)", page, re.M):
        subprocess.run(
            [
                "env",
                "DJANGO_SETTINGS_MODULE=settings",
                sys.executable,
                "-m",
                "django",
                *command.split(),
            ],
            cwd=tmp_path,
            check=True,
        )


@pytest.mark.long
def test_orders_are_atomic_when_a_gunicorn_worker_is_killed(tmp_path: Path) -> None:
    port = free_port()
    command = [sys.executable, "-m", "gunicorn", "--chdir", str(ROOT / "examples"), "--preload"]
    command += ["--workers", "2", "--threads", "2", "--bind", f"127.0.0.1:{port}"]
    url = f"http://127.0.0.1:{port}"
    server = subprocess.Popen(
        [*command, "--log-level", "warning", "django_orders:application"],
        env={**os.environ, "ORDERS": str(tmp_path)},
    )
    try:
        assert ask(f"{url}/orders/none")[0] == 404
        told = order_while_killing(server, url, 40)
        assert set(told.values()) <= {201, 409}
        placed = sorted(key for key, status in told.items() if status == 201)
        assert len(placed) >= 30
        assert ask(f"{url}/orders/{placed[0]}?what=another", "PUT")[0] == 409
    finally:
        server.terminate()
        server.wait(60)
    with closing(sqlite3.connect(tmp_path / "orders.db")) as rows:
        found = sorted(key for (key,) in rows.execute("SELECT key FROM orders_order"))
    assert found == placed == sorted(path.stem for path in (tmp_path / "receipts").glob("*.txt"))


def test_a_test_uses_neither_the_bus_nor_the_locks_of_the_configuration(postgres) -> None:
    database = postgres.create_database()
    config = {
        "database": {"connection_string": postgres.dsn(database)},
        **{part: {"backend": "postgres"} for part in ("event_bus", "lock_manager")},
    }
    service = sync.CoordinationService.from_config(config, {"cache": sync.MemoryStore()})
    keep_no_journal(service)
    with service, service.transaction() as tx:
        tx.on("cache").put("a", 1)
    with psycopg.connect(postgres.dsn(database)) as connection:
        assert connection.execute("SELECT * FROM pg_stat_user_tables").fetchall() == []
