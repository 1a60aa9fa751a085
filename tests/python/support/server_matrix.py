"""Runs the contract tests against server and Python versions that the gate does not have.

    python tests/python/support/server_matrix.py FOLDER [ENTRY ...]

Each entry is installed once, from conda-forge with micromamba, into FOLDER. Users other than root
must be able to read FOLDER, because databases do not run as root. Prints a table of the versions,
and exits with 1 if an installation or a test fails.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock

from suite import ROOT, rotated

DUTIES = "testing_kit/test_testing_kit.py::test_every_store_of_ours_keeps_its_duties"
CONNECTIONS = "stores/test_clean_connections.py"
DIFFERENTIAL = "stores/test_differential.py"
HISTORY = "stores/test_statement_history.py"
SQL = (CONNECTIONS, DIFFERENTIAL, "stores/test_generated_statements.py", HISTORY)
EXPRESSIONS = "stores/test_expression_parameters.py"
RETURNING = "stores/test_returned_rows.py"
OUTBOX = (
    "transactions/test_outbox.py"
    "::test_what_was_committed_is_carried_out_and_what_was_rolled_back_is_not"
)

# All installations share micromamba's package cache.
_installing = Lock()


@dataclass(frozen=True)
class Entry:
    """The packages to install, and the tests to run against them."""

    packages: tuple[str, ...]
    """conda-forge packages. The version of the first is reported."""
    tests: tuple[str, ...]
    """Below `tests/python`."""
    variables: dict[str, str] = field(default_factory=dict)
    """The variables by which the launchers find the server, with paths below its installation."""
    keyword: str = ""
    """An expression for pytest's `-k`."""
    clients: tuple[str, ...] = ()
    """Python packages beyond those of `requirements/dev.txt`."""
    engine: str = ""
    """A filter of nextest for the engine's tests."""


def mysql(version: str) -> Entry:
    kit = f"{DUTIES}[mysql]"
    own = (f"stores/test_mysql{it}.py" for it in ("", "_values", "_settings"))
    return Entry(
        (f"mysql-server={version}",),
        (kit, *SQL, EXPRESSIONS, *own, OUTBOX),
        {"UNANIMITY_TEST_MYSQL": "bin/mysqld"},
        "mysql or maria",
    )


def postgres(version: int, is_thorough: bool = False, has_pgvector: bool = False) -> Entry:
    tests: tuple[str, ...] = (CONNECTIONS, DIFFERENTIAL, EXPRESSIONS, RETURNING, OUTBOX)
    if is_thorough:
        tests += (HISTORY, "journals/test_every_journal.py")
        tests += (f"{DUTIES}[postgres]", "locks/test_locks.py", "buses/test_event_bus.py")
        tests += ("stores/test_postgres_addresses.py::test_everything_speaks_tls",)
    if has_pgvector:
        tests += ("stores/test_client_stores.py",)
    return Entry(
        (f"postgresql={version}", *["pgvector"] * has_pgvector),
        tests,
        {"UNANIMITY_TEST_POSTGRES": "bin", "UNANIMITY_TEST_PGVECTOR": "bin"},
        "(postgres or every_journal or pgvector) and not mysql",
        (),
        "test(/^journal_duties::postgres::/)" * is_thorough,
    )


def python(version: str) -> Entry:
    tests = ("api/test_contract.py", "sagas/test_saga.py", "transactions/test_service.py")
    tests += (
        "workflows/test_workflows.py",
        f"{DIFFERENTIAL}::test_a_store_does_what_the_driver_does[sqlite]",
        # These have cases that depend on the version of Python.
        "journals/test_stored_runs.py::test_runs_continue_in_a_file",
        "runtime/test_context.py",
        "runtime/test_with_timeout.py",
        "transactions/test_enlist_cancel.py::test_cancellation_is_atomic_on_other_loops",
        "transactions/test_enlist_sqlite.py",
        "transactions/test_sqlite_modes.py",
        "transactions/test_store_life.py::test_coordinations_work_with_eager_tasks",
        "values/test_recorded_calls.py",
        "workflows/test_workflows_methods.py",
    )
    clients = ("pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "hypothesis")
    clients += ("numpy", "psycopg[binary]", "PyMySQL", "asyncpg", "aiosqlite")
    clients += ("anyio", "pydantic", "sqlalchemy[asyncio]", "uvloop")
    return Entry((f"python={version}",), tests, clients=clients)


ENTRIES = {
    "mysql-8.4": mysql("8.4"),
    "mysql-9": mysql("9"),
    "postgres-12": Entry(
        ("postgresql=12",),
        ("stores/test_postgres_addresses.py::test_an_older_server_is_refused_by_its_version",),
        {"UNANIMITY_TEST_POSTGRES": "bin"},
    ),
    # conda-forge has no pgvector for it.
    "postgres-13": postgres(13, is_thorough=True),
    **{f"postgres-{version}": postgres(version) for version in (14, 16, 17)},
    "postgres-18": postgres(18, is_thorough=True, has_pgvector=True),
    "minio": Entry(
        ("minio-server",),
        (
            "stores/test_s3_servers.py",
            "stores/test_client_stores.py::test_it_keeps_every_duty[boto3]",
            "stores/test_store_refusals.py::test_s3",
        ),
        {"UNANIMITY_TEST_MINIO": "bin/minio"},
    ),
    "valkey": Entry(
        ("valkey-server",),
        (f"{DUTIES}[redis]", "stores/test_redis.py", "stores/test_logins.py"),
        {"UNANIMITY_TEST_REDIS_SERVER": "bin/valkey-server"},
        "redis",
        engine="test(/^(participants::redis|redis_restart)::/)",
    ),
    "rabbitmq-4": Entry(
        ("rabbitmq-server=4",),
        ("buses/test_event_bus.py", "buses/test_event_bus_rabbitmq.py"),
        {"UNANIMITY_TEST_RABBITMQ": "bin/rabbitmq-server"},
        "rabbitmq",
        ("aiormq",),
    ),
    "mongodb": Entry(
        ("mongodb",),
        ("docs/test_store_recipes_page.py",),
        {"UNANIMITY_TEST_MONGODB": "bin/mongod"},
        "mongodb",
        ("pymongo",),
    ),
    "opensearch": Entry(
        ("opensearch",),
        ("docs/test_store_recipes_page.py",),
        {"UNANIMITY_TEST_OPENSEARCH": "."},
        "opensearch",
        ("opensearch-py",),
    ),
    "python-3.10": python("3.10"),
    "python-3.14": python("3.14"),
}


def install(entry: Entry, prefix: Path) -> str:
    """Install what is missing. Returns the version of the first package."""
    name = entry.packages[0].partition("=")[0]
    records = f"conda-meta/{name}-[0-9]*.json"
    if not any(prefix.glob(records)):
        channel = ["--override-channels", "--channel", "conda-forge"]
        create = ["micromamba", "create", "--quiet", "--yes", "--prefix", str(prefix), *channel]
        subprocess.run([*create, *entry.packages], check=True)
    if entry.clients:
        pins = [f"--constraints={ROOT}/requirements/{of}.txt" for of in ("dev", "clients")]
        if interpreter(entry, prefix) != sys.executable:
            # Not all pinned versions exist for every Python.
            pins = []
        place = [f"--python={interpreter(entry, prefix)}", f"--target={prefix / 'clients'}"]
        pip = [sys.executable, "-m", "uv", "pip", "install", "--quiet"]
        subprocess.run([*pip, *place, *pins, *entry.clients], check=True)
    return str(json.loads(next(prefix.glob(records)).read_text())["version"])


def interpreter(entry: Entry, prefix: Path) -> str:
    """Return the Python that runs the tests."""
    return str(prefix / "bin/python") if entry.packages[0].startswith("python=") else sys.executable


def check(entry: Entry, prefix: Path) -> int:
    """Run the tests, and return how many passed. Raises CalledProcessError."""
    paths = [str(ROOT / "python"), str(prefix / "clients")]
    environment = {
        **os.environ,
        **{name: str(prefix / path) for name, path in entry.variables.items()},
        "AWS_EC2_METADATA_DISABLED": "true",
        "PYTHONPATH": os.pathsep.join(paths),
    }
    pytest = [interpreter(entry, prefix), "-m", "pytest", "-q", "--tb=short", "--part=all"]
    pytest += ["-k", entry.keyword]
    commands = [[*pytest, *(f"tests/python/{test}" for test in entry.tests)]]
    if entry.engine:
        nextest = ["cargo", "nextest", "run", "--workspace", "--exclude=unanimity-python"]
        commands.append([*nextest, "--all-features", "-E", entry.engine])
    passed = 0
    for command in commands:
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=environment,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        counts = re.findall(r"(\d+) passed", done.stdout)
        if done.returncode != 0 or not counts:
            print(done.stdout)
            raise subprocess.CalledProcessError(done.returncode, command[:3])
        passed += int(counts[-1])
    return passed


def run(name: str, folder: Path) -> bool:
    """Install and test an entry, and print its line. Returns whether it passed."""
    entry, prefix, version, began = ENTRIES[name], folder / name, "-", time.monotonic()
    try:
        with _installing:
            version = install(entry, prefix)
        result, has_passed = f"{check(entry, prefix)} passed", True
    except (subprocess.CalledProcessError, FileNotFoundError) as error:
        result, has_passed = f"FAILED: {error}", False
    print(f"{name:<14}{version:<24}{time.monotonic() - began:4.0f} s  {result}", flush=True)
    return has_passed


def main() -> int:
    """Run the chosen entries, and print a line for each."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path, help="where the servers are installed")
    parser.add_argument("entries", nargs="*", help=f"default: a quarter of {' '.join(ENTRIES)}")
    parser.add_argument("--jobs", type=int, default=1, help="how many entries run concurrently")
    arguments = parser.parse_args()
    if unknown := set(arguments.entries) - set(ENTRIES):
        parser.error(f"unknown entries {sorted(unknown)}; choose from {', '.join(ENTRIES)}")
    names, folder = arguments.entries or rotated(list(ENTRIES), every=4), arguments.folder.resolve()
    with ThreadPoolExecutor(arguments.jobs) as pool:
        runs = {name: pool.submit(run, name, folder) for name in names}
    failed = [name for name, passed in runs.items() if not passed.result()]
    if failed:
        print(f"failed: {', '.join(failed)}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
