"""The store test kit passes the built-in stores, and fails each broken one for its defect."""

from __future__ import annotations

import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from dataclasses import dataclass, replace
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import broken_stores
from broken_stores import HonestStore
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from suite import SUPPORT
from unanimity import ConfigError, OperationRequest, Participant
from unanimity.barrier import Work, barrier
from unanimity.cli._demo.search_index import SearchIndex
from unanimity.stores import (
    FileStore,
    MemoryStore,
    MySqlStore,
    PostgresStore,
    RedisStore,
    SqliteStore,
    SqlStore,
)
from unanimity.testing import (
    DutyBroken,
    StoreReport,
    StoreWords,
    acheck_store,
    check_store,
    duty_names,
)

KEY_VALUE = StoreWords()


# --- our own stores ----------------------------------------------------------------------------


REPLACING = "ON CONFLICT (name) DO UPDATE SET value = excluded.value"


def sql_words(placeholders: tuple[str, str], replacing: str = REPLACING) -> StoreWords:
    """The operations for a SQL store with a table `facts (name, value)`."""
    first, second = placeholders

    def put(key: str, value: str) -> dict[str, Any]:
        text = f"INSERT INTO facts VALUES ({first}, {second}) {replacing}"
        return {"type": "execute", "statement": text, "parameters": [key, value]}

    def undo(key: str) -> dict[str, Any]:
        text = f"DELETE FROM facts WHERE name = {first}"
        return {"type": "execute", "statement": text, "parameters": [key]}

    def bad(key: str) -> dict[str, Any]:
        text = f"INSERT INTO no_such_table VALUES ({first})"
        return {"type": "execute", "statement": text, "parameters": [key]}

    async def read(store: SqlStore, key: str) -> str | None:
        rows = await store.fetch(f"SELECT value FROM facts WHERE name = {first}", [key])
        return str(rows[0]["value"]) if rows else None

    return StoreWords(put, undo, read, bad)


CREATE = "CREATE TABLE IF NOT EXISTS facts (name text PRIMARY KEY, value text)"
# MySQL can only index text that has a maximum length.
CREATE_IN_MYSQL = CREATE.replace("name text", "name varchar(200)")


def make_memory(_: str) -> MemoryStore:
    return MemoryStore()


def make_files(place: str) -> FileStore:
    return FileStore(f"{place}/files")


def make_sqlite(place: str) -> SqliteStore:
    path = f"{place}/facts.db"
    connection = sqlite3.connect(path, timeout=30)
    connection.execute(CREATE)
    connection.close()
    return SqliteStore(path)


def make_postgres(dsn: str) -> PostgresStore:
    return PostgresStore(dsn, max_connections=4)


def make_mysql(dsn: str) -> MySqlStore:
    return MySqlStore(dsn)


def make_redis(url: str) -> RedisStore:
    return RedisStore(url)


def make_index(place: str) -> SearchIndex:
    return SearchIndex(f"{place}/index.log")


def _index_put(key: str, value: str) -> dict[str, Any]:
    return {"type": "index", "key": key, "entry": {"words": [value]}}


def _index_read(store: SearchIndex, key: str) -> str | None:
    entry = store.entries().get(key)
    return None if entry is None else str(entry["words"][0])


@dataclass(frozen=True)
class Subject:
    """A built-in store: its factory, its operations, and the features that it lacks."""

    name: str
    make: Callable[[str], Any]
    words: StoreWords = KEY_VALUE
    is_volatile: bool = False
    has_steps: bool = True
    has_fences: bool = True
    server: str = ""
    """The fixture of the server that it needs."""


# Add a row for each new store.
SUBJECTS = (
    Subject("memory", make_memory, is_volatile=True),
    Subject("files", make_files),
    Subject("sqlite", make_sqlite, sql_words(("?", "?"))),
    Subject("postgres", make_postgres, sql_words(("$1", "$2")), server="postgres"),
    Subject(
        "mysql",
        make_mysql,
        sql_words(("?", "?"), "ON DUPLICATE KEY UPDATE value = VALUES(value)"),
        server="mariadb",
    ),
    Subject("redis", make_redis, server="redis"),
    Subject(
        "index",
        make_index,
        StoreWords(put=_index_put, read=_index_read),
        has_steps=False,
        has_fences=False,
    ),
)


def place_of(subject: Subject, folder: Path, request: pytest.FixtureRequest) -> str:
    """Return the store's location: a folder, or a new database on a real server."""
    if not subject.server:
        return str(folder)
    if subject.server == "redis":
        redis: RedisServer = request.getfixturevalue("redis")
        return redis.fresh_url()
    if subject.server == "mariadb":
        mariadb: MariaDbServer = request.getfixturevalue("mariadb")
        return mariadb.database_with(CREATE_IN_MYSQL)
    cluster: PostgresCluster = request.getfixturevalue("postgres")
    database = cluster.create_database()
    cluster.query(database, CREATE)
    return cluster.dsn(database)


@pytest.mark.sampled(every=7)
@pytest.mark.parametrize("subject", SUBJECTS, ids=lambda subject: subject.name)
def test_every_store_of_ours_keeps_its_duties(
    subject: Subject, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    place = place_of(subject, tmp_path, request)
    report = check_store(subject.make, place, words=subject.words)
    states = {result.duty: result.state for result in report.duties}
    assert list(states) == duty_names()
    for duty, state in states.items():
        is_step = "step" in duty or duty.startswith("undo")
        is_durable = duty.startswith(("kill", "close"))
        is_left_out = duty == "fences" and not subject.has_fences
        if is_left_out or (is_step and not subject.has_steps):
            assert state == "not there", report
        elif is_durable and subject.is_volatile:
            assert state == "volatile", report
        else:
            assert state == "kept", report


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    "subject",
    [subject for subject in SUBJECTS if subject.name not in ("memory", "index")],
    ids=lambda subject: subject.name,
)
def test_another_client_sees_a_commit_from_its_answer_on(
    subject: Subject, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    place = place_of(subject, tmp_path, request)
    other = subject.make(place)
    words = replace(subject.words, read=lambda _, key: subject.words.read(other, key))
    report = check_store(subject.make, place, words=words, only=["hidden", "seen"])
    assert {result.state for result in report.duties} == {"kept"}, report


# --- broken ones -------------------------------------------------------------------------------

BROKEN = {
    "Eager": ("hidden", "is prepared but not committed: expected .* to be None, got 'one'"),
    "Holding": ("abort", "vote for one valid operation, got ABORT"),
    "Listing": ("list", "was committed, but list_prepared_transactions still lists it"),
    "Repeating": ("commit-again", "repeated commit was applied twice: .* 'two', got 'one'"),
    "Startled": ("abort-unknown", "expected abort to return SUCCESS, got UNKNOWN"),
    "Silent": ("abort-unknown", "expected abort to return SUCCESS, got UNKNOWN"),
    "Resurrecting": ("commit-after-abort", "aborted before the commit arrived: .* 'one'"),
    "Undoing": ("abort-after-commit", "committed before the abort arrived: .* got None"),
    "YesSayer": ("bad-operation", "for an invalid operation, got COMMIT"),
    "Losing": ("many-at-once", "was committed concurrently with others: .* got None"),
    "ClosingAborts": ("close-keeps", "expected commit to return SUCCESS, got FAILED"),
    "InMemory": ("kill-then-commit", "listed as prepared before the kill, but not after it"),
    "LateToDisk": ("kill-after-commit", "acknowledged before the kill: .* got None"),
    "Torn": ("kill-anywhere", "was committed after the kill: .* to be 'two', got None"),
    "Doubling": ("step-again", "repeated operation was applied twice: .* 'two', got 'one'"),
    "UndoingBlindly": ("undo-first", "compensating an operation that never ran changed the data"),
    "TakingLate": ("undo-first", "after its own compensation returned SUCCESS"),
    "Trying": ("step-bad", r"returned FAILED \(retryable\)"),
    "HalfHearted": ("whole", "after commit: .* to be 'two', got None"),
    "Filing": ("any-id", "vote for one valid operation, got UNKNOWN"),
    "Impatient": ("abort-again", "expected abort to return SUCCESS, got FAILED"),
    "Puzzled": ("commit-unknown", "a commit of an unknown transaction must return"),
    "Stacking": ("prepare-twice", "has finished, but list_prepared_transactions still lists it"),
    "Denying": ("prepare-twice", "a repeated prepare must vote COMMIT or raise, got ABORT"),
    "Reviving": ("prepare-after-abort", "list_prepared_transactions still lists it"),
    "Racing": ("abort-while-preparing", "list_prepared_transactions still lists it"),
    "Smearing": ("same-key-at-once", "to be one of the committed values .*, got"),
    "Jealous": ("commit-at-once", "four concurrent calls for the same commit returned .*FAILED"),
    "Lagging": ("seen", "the commit of 'v[0-9]+' had returned"),
    "Idle": ("step", "was executed: .* to be 'one', got None"),
    "NotUndoing": ("undo", "was compensated: .* to be None, got 'one'"),
    "UndoingAgain": ("undo-again", "a repeated compensation was applied twice"),
    "LosingSteps": ("steps-at-once", "steps ran concurrently: .* got None"),
    "Leaking": ("kill-then-abort", "vote for one valid operation, got ABORT"),
    "StepsInMemory": ("kill-after-step", "repeated after the kill was applied twice"),
    "Truthy": ("commit", "vote for one valid operation, got no vote"),
}


def make_broken(name: str, path: str) -> HonestStore:
    made: HonestStore = getattr(broken_stores, name)(path)
    return made


@pytest.mark.long
def test_the_base_of_the_broken_stores_keeps_every_duty(tmp_path: Path) -> None:
    report = check_store(HonestStore, tmp_path / "store.json")
    states = {result.duty: result.state for result in report.duties}
    assert list(states) == duty_names()
    # Checking fencing tokens is optional.
    assert states.pop("fences") == "not there"
    assert set(states.values()) == {"kept"} and report.is_kept


def test_every_broken_store_is_tried() -> None:
    kinds = {
        name
        for name, kind in vars(broken_stores).items()
        if isinstance(kind, type) and issubclass(kind, HonestStore) and kind is not HonestStore
    }
    assert kinds == set(BROKEN)
    # Every duty needs a store that violates it, to show that its check works.
    assert {duty for duty, _ in BROKEN.values()} == set(duty_names()) - {"fences"}


@pytest.mark.sampled(every=12)
@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_store_is_caught_for_the_right_reason(name: str, tmp_path: Path) -> None:
    duty, words = BROKEN[name]
    # All earlier duties must pass. Later ones may fail for the same reason.
    tried = duty_names()[: duty_names().index(duty) + 1]
    seconds = 3 if name == "Silent" else 30
    with pytest.raises(DutyBroken) as caught:
        check_store(make_broken, name, tmp_path / "store.json", only=tried, call_seconds=seconds)
    first = caught.value.result
    assert first.duty == duty, caught.value
    assert re.search(words, first.note), first
    assert first.history
    assert f"violates the duty {duty}: {first.promise}" in str(caught.value)


def test_the_history_is_the_shortest_one_and_says_what_was_answered(tmp_path: Path) -> None:
    with pytest.raises(DutyBroken) as caught:
        check_store(make_broken, "Repeating", tmp_path / "store.json", only=["commit-again"])
    short = [re.sub(r"kit-\w+-", "", call) for call in caught.value.result.history]
    assert short == [
        """prepare t2 ["put key='k1' value='one'"] -> COMMIT""",
        "commit t2 -> SUCCESS",
        "commit t2 -> SUCCESS",
        """prepare t3 ["put key='k1' value='two'"] -> COMMIT""",
        "commit t3 -> SUCCESS",
        "commit t2 -> SUCCESS",
        "read k1 -> 'one'",
    ]


# --- a participant made of functions -----------------------------------------------------------


def make_bank(path: str, has_barrier: bool) -> Participant:
    """A participant on a SQLite file, with or without the barrier."""
    bank = Participant("bank")

    def change(request: OperationRequest, work: Work, statement: str) -> Decimal | None:
        key, value = request.operation["key"], request.operation["value"]
        connection = sqlite3.connect(path, timeout=30)
        with closing(connection), connection:
            connection.execute("BEGIN IMMEDIATE")
            done = barrier(connection, request, work) if has_barrier else nullcontext(True)
            with done as first:
                if first:
                    connection.execute(statement, {"key": key, "value": value})
                    if has_barrier:
                        first.result = Decimal("1.10")
            return first.result if has_barrier else None

    @bank.operation("put")
    def put(request: OperationRequest) -> Decimal | None:
        return change(request, "execute", "INSERT OR REPLACE INTO facts VALUES (:key, :value)")

    @put.compensation
    def undo(request: OperationRequest) -> None:
        change(request, "compensate", "DELETE FROM facts WHERE name = :key")

    return bank


def check_bank(path: Path, has_barrier: bool) -> StoreReport:
    connection = sqlite3.connect(path)
    connection.execute(CREATE)
    connection.close()

    def read(_: Participant, key: str) -> str | None:
        connection = sqlite3.connect(path, timeout=30)
        with closing(connection):
            select = "SELECT value FROM facts WHERE name = ?"
            row = connection.execute(select, (key,)).fetchone()
        return None if row is None else str(row[0])

    return check_store(make_bank, path, has_barrier, words=StoreWords(undo=None, read=read))


def test_functions_behind_the_barrier_keep_the_duties_of_steps(tmp_path: Path) -> None:
    report = check_bank(tmp_path / "bank.db", has_barrier=True)
    kept = [result.duty for result in report.duties if result.state == "kept"]
    assert kept == [name for name in duty_names() if "step" in name or "undo" in name]
    assert {result.state for result in report.duties} == {"kept", "not there"}


def test_functions_without_the_barrier_do_not(tmp_path: Path) -> None:
    with pytest.raises(DutyBroken) as caught:
        check_bank(tmp_path / "bank.db", has_barrier=False)
    broken = {result.duty for result in caught.value.report.broken}
    assert {"step-again", "undo-again", "undo-first", "kill-after-step"} <= broken


# --- how it is called --------------------------------------------------------------------------


@pytest.mark.long
def test_a_function_that_no_child_can_find_is_tried_without_kills(tmp_path: Path) -> None:
    def make() -> HonestStore:
        return HonestStore(str(tmp_path / "store.json"))

    report = check_store(make)
    not_run = [result.duty for result in report.duties if result.state == "not run"]
    assert not_run == [name for name in duty_names() if name.startswith("kill")]
    assert "pass a module-level function, or its name" in report.table()


def test_a_factory_can_be_named_by_its_file(tmp_path: Path) -> None:
    name = f"{SUPPORT / 'broken_stores.py'}:HonestStore"
    report = check_store(name, tmp_path / "store.json", only=["kill-then-commit"])
    assert [result.state for result in report.duties] == ["kept"]


async def _check_inside(path: Path) -> None:
    with pytest.raises(RuntimeError, match="await acheck_store"):
        check_store(HonestStore, path)
    report = await acheck_store(HonestStore, path, only=["commit", "undo"], seed=7)
    assert (report.seed, len(report.duties)) == (7, 2)


def test_inside_of_a_loop_it_is_awaited(tmp_path: Path) -> None:
    import asyncio

    asyncio.run(_check_inside(tmp_path / "store.json"))


def test_an_unknown_duty_is_refused_by_name(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"unknown duties \['courage'\]; valid duties are commit, hidden"
    ):
        check_store(HonestStore, tmp_path / "store.json", only=["courage"])


def test_arguments_that_cannot_reach_a_child_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="JSON values or paths"):
        check_store(HonestStore, object())


# --- the plugin --------------------------------------------------------------------------------

SESSION = """
import pytest

@pytest.mark.unanimity_store("broken_stores:{kind}", "{{tmp_path}}/store.json")
def test_it(store_duty):
    store_duty.check()

def test_all_at_once(check_store, tmp_path):
    check_store("broken_stores:HonestStore", tmp_path / "s.json", only=["commit"])
"""


@pytest.fixture
def run_session(tmp_path: Path) -> Iterator[Callable[..., tuple[int, str]]]:
    """Run a separate pytest session for one store."""

    def run(kind: str, *options: str) -> tuple[int, str]:
        (tmp_path / "test_it.py").write_text(SESSION.format(kind=kind))
        command = [sys.executable, "-W", "error", "-m", "pytest", "-p", "no:cacheprovider", "-rA"]
        done = subprocess.run(
            [
                *command,
                "--disable-plugin-autoload",
                "-punanimity",
                "--strict-markers",
                f"--basetemp={tmp_path / 'temp'}",
                "test_it.py",
                *options,
            ],
            cwd=tmp_path,
            env={"PYTHONPATH": str(SUPPORT), "PATH": "/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=300,
        )
        return done.returncode, done.stdout + done.stderr

    yield run


@pytest.mark.long
def test_the_plugin_runs_the_selected_duties(run_session: Callable[..., tuple[int, str]]) -> None:
    code, said = run_session("HonestStore", "-k", "hidden or fences or all_at_once")
    assert code == 0, said
    assert f"2 passed, 1 skipped, {len(duty_names()) - 2} deselected" in said


@pytest.mark.long
def test_the_plugin_makes_a_test_of_each_duty(
    run_session: Callable[[str], tuple[int, str]],
) -> None:
    code, said = run_session("HonestStore")
    assert code == 0, said
    assert f"{len(duty_names())} passed, 1 skipped" in said
    # The summary does not name a skipped test.
    assert all(f"test_it[{name}]" in said for name in duty_names() if name != "fences")


@pytest.mark.long
def test_the_plugin_fails_the_duty_that_is_broken(
    run_session: Callable[[str], tuple[int, str]],
) -> None:
    code, said = run_session("Undoing")
    assert code == 1, said
    assert "FAILED test_it.py::test_it[abort-after-commit]" in said
    assert said.count("FAILED test_it.py") == 1
