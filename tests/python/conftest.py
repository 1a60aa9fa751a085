"""Fixtures shared by all Python tests. None of them mocks a part of the package."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from ledger import Ledger
from servers.mariadb_server import MariaDbServer
from servers.nats_server import NatsServer
from servers.postgres_cluster import PostgresCluster, SharedCluster
from servers.rabbitmq_server import RabbitMqServer
from servers.redis_server import RedisServer
from servers.server_places import keep_folders_in_memory
from servers.zookeeper_server import ZooKeeperServer
from suite import LONG, python_path, sized
from unanimity import CoordinationService

pytest_plugins = ["costs", "forked_workers", "suite_rules"]

# The slowest files start first, so that no worker is still busy with one when the others are done.
_LONGEST = (
    *sized(gate=(), long=("test_erase_canary", "test_workflows_random")),
    *sized(gate=(), long=("test_memory_model", "test_langgraph_random")),
    *("test_guarantees", "test_crash_matrix", "test_workflows_processes", "test_move"),
    *("test_every_journal", "test_crash_steps", "test_refusals", "test_config_keys"),
    *("test_testing_kit", "test_workflows_reruns", "test_workflows_workers", "test_agreement"),
    *("test_suite_rules", "test_sync", "test_alerting", "test_tracing"),
)
# The other files of these subjects are short.
_LAST = ("monitoring", "configuration", "api")


def pytest_configure() -> None:
    """Set up signals, the folders of servers, and Hypothesis."""
    # A shell ignores SIGINT in the processes that it runs in the background.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    keep_folders_in_memory()
    # A program in a folder of the support code imports from the other folders.
    os.environ["PYTHONPATH"] = python_path()
    # Otherwise idle threads spin in each process that imports numpy.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Otherwise argparse searches for a translation of each message.
    os.environ["LANGUAGE"] = "C"
    # A deadline would assert speed.
    settings.register_profile(
        "suite",
        derandomize=not LONG,
        database=None,
        deadline=None,
        print_blob=True,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("suite")


def pytest_sessionstart() -> None:
    """Shorten the collection."""
    # JupyterLab installs this optional module of jsonschema, which compiles a grammar for seconds.
    sys.modules.setdefault("rfc3987_syntax", None)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Do not search for garbage among the objects that imports create."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Put the longest files first, and short ones last."""
    rank = {name: number for number, name in enumerate(_LONGEST)}
    items.sort(key=lambda it: (rank.get(it.path.stem, len(rank)), it.path.parent.name in _LAST))


def pytest_collection_finish(session: pytest.Session) -> None:
    """Hide imported objects from the garbage collector, whose pauses would cause timeouts."""
    config = session.config
    if config.args_source == config.ArgsSource.TESTPATHS and not config.getoption("--part"):
        # Each worker of the gate would spend over a second on this import.
        import_module("qdrant_client")
    gc.freeze()
    # The long suite keeps the default, as most programs do.
    if not LONG:
        gc.set_threshold(20_000)


@pytest.fixture(scope="session", autouse=True)
def _isolate_nested_runs(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Otherwise a pytest started by a test deletes earlier runs' files, which can take minutes."""
    os.environ["PYTEST_DEBUG_TEMPROOT"] = str(tmp_path_factory.getbasetemp())


@pytest.fixture
def ledgers() -> dict[str, Ledger]:
    """Two Python stores."""
    return {"left": Ledger("left"), "right": Ledger("right")}


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgresCluster]:
    """A real server shared by tests that do not stop it; each creates its own database."""
    with SharedCluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def unprepared() -> Iterator[PostgresCluster]:
    """A real server without prepared transactions, shared by tests that do not stop it."""
    with SharedCluster(max_prepared_transactions=0) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def zookeeper() -> Iterator[ZooKeeperServer]:
    """One real server for all tests that do not stop it."""
    with ZooKeeperServer() as server:
        yield server


@pytest.fixture(scope="session")
def nats() -> Iterator[NatsServer]:
    """A real server shared by tests that do not kill it; each has its own stream."""
    with NatsServer() as server:
        yield server


@pytest.fixture(scope="session")
def rabbitmq() -> Iterator[RabbitMqServer]:
    """A real server shared by tests that do not kill it; each has its own exchange."""
    with RabbitMqServer() as server:
        yield server


@pytest.fixture(scope="session")
def redis() -> Iterator[RedisServer]:
    """A real server shared by tests that do not kill it; each has its own database."""
    with RedisServer() as server:
        yield server


@pytest.fixture(scope="session")
def mariadb() -> Iterator[MariaDbServer]:
    """A real server shared by tests that do not kill it; each creates its own database."""
    with MariaDbServer() as server:
        yield server


@pytest.fixture
def make_service(tmp_path: Path) -> Callable[..., CoordinationService]:
    """Make services on one journal in this test's folder."""

    def make(stores: dict[str, Any], **more: Any) -> CoordinationService:
        more.setdefault("journal", tmp_path / "journal.db")
        return CoordinationService(stores, **more)

    return make
