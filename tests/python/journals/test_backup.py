"""`unanimity backup` and `restore`, with a running service, for every kind of journal.

The commands in backup.md run as written, on a file and on PostgreSQL. The page's statements about
work that continued after a backup are also tested.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import sqlite3
import subprocess
import zlib
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import numpy
import pytest

from ledger import Ledger, request
from operating.cli_journals import run, wait_until_recorded
from servers.postgres_cluster import PostgresCluster
from servers.server_places import free_port
from suite import ROOT
from unanimity import (
    CoordinationService,
    CoordinationType,
    Event,
    IStorageStore,
    JournalError,
    Participant,
    RaftConsensusService,
    Saga,
    TransactionState,
    UnanimityError,
    durable,
)
from unanimity.stores import SqliteStore
from waiting import until

PAGE = (ROOT / "docs" / "operate" / "backup.md").read_text()
BLOCKS = re.findall(r"```sh\n(.*?)\n```\n\n```text\n(.*?)```", PAGE, re.S)


def ledgers() -> dict[str, Any]:
    return {"left": Ledger("left"), "right": Ledger("right")}


async def commit(service: CoordinationService, *names: str) -> None:
    for name in names:
        assert (await service.coordinate_transaction(request(name))).success


def ids(journal: Path | str) -> set[str]:
    """Return the ids that the command line lists for a journal."""
    told = run("list", "--json", "--journal", str(journal))
    assert told.returncode == 0, told.stderr
    return {row["coordination_id"] for row in json.loads(told.stdout)}


def follow(blocks: list[tuple[str, str]], places: dict[str, str]) -> None:
    """Run commands from the page, and compare the first word of each output line."""
    for command, shown in blocks:
        for name, place in places.items():
            command = command.replace(name, place)
        told = run(*command.split()[1:])
        assert told.returncode == 0, f"{command}\n{told.stdout}{told.stderr}"
        words = [line.split()[0] for line in told.stdout.splitlines() if line]
        assert words == [line.split()[0] for line in shown.splitlines() if line], told.stdout


def test_the_documented_commands_work_on_a_file(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "backups").mkdir()
    places = {
        "/var/lib/shop": str(tmp_path / "data"),
        "/var/backups/shop": str(tmp_path / "backups"),
    }
    journal = tmp_path / "data" / "shop.db"
    back_up, restore = BLOCKS[:2], BLOCKS[2:4]

    async def work() -> None:
        async with CoordinationService(ledgers(), journal=journal) as service:
            await commit(service, *(f"c{number}" for number in range(7)))
            await asyncio.to_thread(wait_until_recorded, "--journal", str(journal))
            await asyncio.to_thread(follow, back_up, places)
            await commit(service, "later")
            backup = str(tmp_path / "backups" / "monday.db")
            early = await asyncio.to_thread(run, "restore", backup, "--journal", str(journal))
            assert early.returncode == 1 and "stop it first" in early.stderr

    asyncio.run(work())
    for number in (1, 2):
        follow(restore, places)
        assert ids(journal) == {f"c{number}" for number in range(7)}, "no copy inside of another"
        assert len(list(journal.parent.glob("shop.db-replaced-*"))) == number
    replaced = sorted(journal.parent.glob("shop.db-replaced-*/shop.db"))
    assert "later" in ids(replaced[0])


def test_the_documented_commands_work_on_postgresql(
    postgres: PostgresCluster, tmp_path: Path
) -> None:
    old, new = (postgres.dsn(postgres.create_database()) for _ in range(2))
    places = {
        "/var/backups/shop": str(tmp_path),
        "postgresql://unanimity:secret@db:5432/coordination": old,
        "postgresql://unanimity:secret@db:5432/restored": new,
    }

    async def work(journal: str, *names: str) -> None:
        async with CoordinationService(ledgers(), journal=journal) as service:
            await commit(service, *names)
            if journal == old:
                await asyncio.to_thread(wait_until_recorded, "--journal", journal)
                await asyncio.to_thread(follow, BLOCKS[4:5], places)

    asyncio.run(work(old, *(f"c{number}" for number in range(7))))
    follow(BLOCKS[5:6], places)
    assert ids(new) == {f"c{number}" for number in range(7)}
    asyncio.run(work(new, "later"))
    assert "later" in ids(new)
    refused = run("restore", str(tmp_path / "monday.copy"), "--journal", new)
    assert refused.returncode == 1 and "will not be overwritten" in refused.stderr


def test_copies_without_the_log_say_what_they_lack_and_can_be_restored(tmp_path: Path) -> None:
    journal, by_sqlite, by_cp = (tmp_path / f"{name}.db" for name in ("journal", "sqlite", "cp"))

    async def work() -> None:
        async with CoordinationService(ledgers(), journal=journal) as service:
            await commit(service, "one", "two")
            assert await asyncio.to_thread(ids, journal) == {"one", "two"}
            with sqlite3.connect(journal) as source, sqlite3.connect(by_sqlite) as target:
                # The journal updates its tables in the background.
                count = "SELECT count(*) FROM coordination_transactions"
                await until(lambda: source.execute(count).fetchall() == [(2,)])
                source.backup(target)
            source.close()
            target.close()
            shutil.copy(journal, by_cp)

    async def open_copy(copy: Path) -> None:
        async with CoordinationService(ledgers(), journal=copy):
            pass

    asyncio.run(work())
    assert ids(by_sqlite) == {"one", "two"}
    for copy in (by_sqlite, by_cp):
        for _ in range(2):
            told = run("status", "--journal", str(copy))
            assert told.returncode == 0 and f"without the folder {copy}-log" in told.stderr
        with pytest.raises(JournalError, match="unanimity restore"):
            asyncio.run(open_copy(copy))
        restored = tmp_path / f"restored-{copy.name}"
        told = run("restore", str(copy), "--journal", str(restored))
        assert told.returncode == 0 and "cannot be restored" in told.stdout, told.stderr
        asyncio.run(open_copy(restored))
    assert ids(tmp_path / "restored-sqlite.db") == {"one", "two"}


def test_a_whole_copy_of_a_journal_in_use_is_only_read(tmp_path: Path) -> None:
    journal, copies = tmp_path / "shop.db", tmp_path / "copies"

    async def use(file: Path) -> None:
        async with CoordinationService(ledgers(), journal=file) as service:
            await commit(service, f"in-{file.parent.name}")
            if not copies.exists():
                copies.mkdir()
                subprocess.run(["cp", "-r", *tmp_path.glob("shop.db*"), copies], check=True)

    asyncio.run(use(journal))
    copy = copies / "shop.db"
    assert run("status", "--journal", str(copy)).returncode == 0
    with pytest.raises(JournalError, match=f"a copy of {journal}, .*unanimity restore {copy}"):
        asyncio.run(use(copy))
    restored = tmp_path / "restored.db"
    assert run("restore", str(copy), "--journal", str(restored)).returncode == 0
    asyncio.run(use(restored))
    # A journal that is not in use can be moved or copied.
    moved = shutil.copy(journal, copies / "moved.db")
    asyncio.run(use(Path(moved)))


@pytest.mark.parametrize("is_exclusive", [False, True])
async def test_only_an_exclusive_store_is_rolled_back_after_a_restore(is_exclusive, tmp_path):
    journal, backup = str(tmp_path / "journal.db"), str(tmp_path / "backup.db")
    async with CoordinationService(ledgers(), journal=journal) as service:
        await commit(service, "early")
    for verb in ("backup", "restore"):
        assert run(verb, backup, "--journal", journal).returncode == 0
    assert run("show", "late", "--journal", journal).returncode == 1
    store = Ledger("left")
    store.prepared_list_is_exclusive, store.staged["late"] = is_exclusive, []
    async with CoordinationService(ledgers() | {"left": store}, journal=journal) as service:
        await commit(service, "next")
    assert list(store.staged) == ([] if is_exclusive else ["late"])


async def test_a_service_warns_of_a_prepared_transaction_that_it_leaves(tmp_path, caplog):
    store = Ledger("left")
    store.staged["late"] = []
    config = {"recovery": {"orphan_interval_seconds": 0.05, "recovery_interval_seconds": 0.05}}
    async with CoordinationService({"left": store}, journal=tmp_path / "j.db", config=config):
        await until(lambda: "this journal does not know" in caplog.text, "the warning")
    assert list(store.staged) == ["late"]


@pytest.mark.parametrize("keeps_node", [True, False])
async def test_a_restored_journal_follows_the_later_decisions_of_its_nodes(
    keeps_node, postgres, tmp_path
):
    old, new = (postgres.dsn(postgres.create_database()) for _ in range(2))
    backup, folder = str(tmp_path / "backup"), tmp_path / "node"
    peers = [f"a=127.0.0.1:{free_port()}"]

    class BackedUp(Ledger):
        async def prepare_transaction(self, request: Any) -> Any:
            await asyncio.to_thread(run, "backup", backup, "--journal", old)
            return await super().prepare_transaction(request)

    stores = ledgers() | {"left": BackedUp("left")}
    async with (
        RaftConsensusService("a", peers, data_dir=folder) as node,
        CoordinationService(stores, journal=old, consensus_service=node) as service,
    ):
        await commit(service, "open")
    assert json.loads(run("restore", backup, "--journal", new, "--json").stdout)["open"] == ["open"]
    if not keeps_node:
        shutil.rmtree(folder)
    async with (
        RaftConsensusService("a", peers, data_dir=folder) as node,
        CoordinationService(stores, journal=new, consensus_service=node) as service,
    ):
        assert (await service.wait_for("open", timeout=30)).success is keeps_node


async def test_a_restored_run_does_not_repeat_a_later_transaction(tmp_path):
    journal, backup = str(tmp_path / "journal.db"), str(tmp_path / "backup.db")

    @durable.workflow
    async def pay() -> None:
        await durable.receive("go")
        async with durable.transaction() as tx:
            tx.add("rows", "execute", statement="INSERT INTO payments VALUES (1)")

    def make_service():
        rows = SqliteStore(tmp_path / "rows.db")
        return CoordinationService({"rows": rows}, journal=journal, workflows=[pay])

    def count(table):
        with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
            return rows.execute(f"SELECT count(*) FROM {table}").fetchone()[0]

    async def has_stopped():
        return (await service.get_workflow("pay").describe()).state in ("completed", "parked")

    with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
        rows.execute("CREATE TABLE payments (amount)")
    async with make_service() as service:
        payment = await service.start_workflow(pay, id="pay")
        assert (
            await asyncio.to_thread(run, "backup", backup, "--journal", journal)
        ).returncode == 0
        await service.send("pay", "go", None)
        await payment.result(timeout=30)
    assert run("restore", backup, "--journal", journal).returncode == 0
    async with make_service() as service:
        await service.send("pay", "go", None)
        await until(has_stopped, "the run")
    assert count("payments") == 1, "applied twice"


def test_what_a_restored_journal_does_to_later_work(tmp_path: Path) -> None:
    journal, backup = tmp_path / "journal.db", tmp_path / "backup.db"
    insert = "INSERT INTO facts (name) VALUES (?)"

    async def put(service: CoordinationService, name: str) -> None:
        async with service.transaction(coordination_id=name) as tx:
            tx.add("rows", "execute", statement=insert, parameters=[name])
            tx.add("ledger", "put", key=name, value=1)

    def stores() -> tuple[SqliteStore, Ledger]:
        return SqliteStore(tmp_path / "rows.db", name="rows"), Ledger("ledger")

    async def before() -> None:
        rows, ledger = stores()
        async with CoordinationService(
            {"rows": rows, "ledger": ledger}, journal=journal
        ) as service:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement="CREATE TABLE facts (name TEXT)")
            await put(service, "finished")
            # The commit is decided, but one store does not accept it yet.
            ledger.commit_answer = RuntimeError("the network is away")
            open_one = asyncio.ensure_future(put(service, "open"))
            while ledger.asked("commit") < 2:
                await asyncio.sleep(0.01)
            done = await asyncio.to_thread(run, "backup", str(backup), "--journal", str(journal))
            assert done.returncode == 0, done.stderr
            # A service on the backup would take its open work for that of a dead process.
            [row] = json.loads(run("stuck", "--json", "--journal", str(backup)).stdout)
            assert "no action is needed here" in row["next_step"]
            rows_at = f"rows=sqlite:{tmp_path / 'rows.db'}"
            refused = run("recover", "--journal", str(backup), "--store", rows_at)
            assert refused.returncode == 1 and "is a backup" in refused.stderr, refused
            # A store forgets a coordination once a record after its end is synced, so the later
            # one is decided first.
            later = asyncio.ensure_future(put(service, "later"))
            await until(lambda: rows.fetch("SELECT * FROM facts WHERE name = 'later'"))
            ledger.commit_answer = None
            await asyncio.gather(open_one, later)

    async def after() -> None:
        rows, ledger = stores()
        async with CoordinationService(
            {"rows": rows, "ledger": ledger}, journal=journal
        ) as service:
            ended = await service.wait_for("open", timeout=30)
            assert ended.final_state is TransactionState.COMMITTED, "delivered again"
            found = [row["name"] for row in await rows.fetch("SELECT name FROM facts")]
            assert sorted(found) == ["finished", "later", "open"], "nothing is changed twice"
            assert await service.get_coordination_status("later") is None

    asyncio.run(before())
    told = run("restore", str(backup), "--journal", str(journal), "--json")
    assert json.loads(told.stdout)["open"] == ["open"], told.stderr
    asyncio.run(after())


@pytest.mark.parametrize("kind", ["file", "postgresql"])
def test_a_saga_that_went_on_after_the_backup_goes_forward(
    kind: str, postgres: PostgresCluster, tmp_path: Path
) -> None:
    """Its timeout has expired by the restore, but compensating would miss the later steps."""
    databases = [postgres.create_database(), postgres.create_database()]
    old, new = str(tmp_path / "old.db"), str(tmp_path / "new.db")
    if kind == "postgresql":
        old, new = map(postgres.dsn, databases)
    backup, reserved, charged = tmp_path / "backup", set[str](), set[str]()
    begun, goes_on = asyncio.Event(), asyncio.Event()

    def stores() -> dict[str, Any]:
        stock, payments = Participant("stock"), Participant("payments")

        @stock.operation("reserve")
        async def reserve(request: Any) -> None:
            begun.set()
            await goes_on.wait()
            reserved.add(request.transaction_id)

        @reserve.compensation
        async def release(request: Any) -> None:
            reserved.discard(request.transaction_id)

        @payments.operation("charge")
        async def charge(request: Any) -> None:
            charged.add(request.transaction_id)

        @charge.compensation
        async def refund(request: Any) -> None:
            charged.discard(request.transaction_id)

        return {"stock": stock, "payments": payments}

    async def before() -> None:
        async with CoordinationService(stores(), journal=old) as service:
            saga = Saga("order")
            # The journal keeps arrays next to a record's JSON.
            shape = numpy.zeros(100, numpy.float32)
            saga.step("stock", "reserve", {"shape": shape}, id="lamp")
            saga.step("payments", "charge", {}, id="payment")
            running = asyncio.ensure_future(saga.run(service, timeout_seconds=60))
            await begun.wait()
            # As if it had begun an hour ago.
            if kind == "postgresql":
                sql = "UPDATE coordination_transactions SET created_at = created_at - interval '1h'"
                await asyncio.to_thread(postgres.query, databases[0], sql)
            saved = await asyncio.to_thread(run, "backup", str(backup), "--journal", old)
            assert saved.returncode == 0, saved.stderr
            goes_on.set()
            assert (await running).success

    async def after() -> None:
        # An asyncio event belongs to one loop.
        nonlocal begun, goes_on
        begun, goes_on = asyncio.Event(), asyncio.Event()
        async with CoordinationService(stores(), journal=new) as service:
            await asyncio.wait_for(begun.wait(), 30)
            # An expired timeout would abort the saga now.
            with suppress(asyncio.TimeoutError, UnanimityError):
                await service.wait_for("order", timeout=0.5)
            goes_on.set()
            assert (await service.wait_for("order", timeout=30)).success

    asyncio.run(before())
    if kind == "file":
        with closing(sqlite3.connect(backup)) as connection, connection:
            sql = "UPDATE journal_log SET recorded_at = recorded_at - 3600000000"
            connection.execute(sql)
    restored = run("restore", str(backup), "--journal", new)
    assert restored.returncode == 0, restored.stderr
    asyncio.run(after())
    assert reserved == charged == {"order"}


def set_rules(backup: Path, rules: int) -> None:
    """Give a cluster's backup the rules of an earlier release."""
    line, rest = backup.read_bytes().split(b"\n", 1)
    head = json.loads(line)
    state, count = re.subn(rb'"rules":\d+', b'"rules":%d' % rules, rest[: head["bytes"]])
    assert count == 1
    rest = rest[head["bytes"] :]
    head.update(bytes=len(state), checksum=zlib.crc32(state))
    line = json.dumps(head, separators=(",", ":")).encode()
    backup.write_bytes(line + b"\n" + state + rest)


async def across_restores(kind: str, postgres: PostgresCluster, folder: Path, stores, work) -> None:
    """Do `work` six times: around a backup, and after each of two restores of two backups."""
    consensus = {"cluster_nodes": [f"a=127.0.0.1:{free_port()}"], "election_timeout_ms": 2000}
    node = {"node_id": "a", "data_dir": str(folder / "node"), "consensus": consensus}
    (folder / "node.yaml").write_text(json.dumps({"coordination_service": node}))

    async def command(*words: str) -> None:
        done = await asyncio.to_thread(run, *words)
        assert done.returncode == 0, done.stderr

    for restored, saved in (None, "a"), ("a", None), ("a", "b"), ("b", None), ("b", None):
        journal = str(folder / "journal.db")
        if kind == "postgresql":
            journal = postgres.dsn(postgres.create_database())
        flags, options = ["--journal", journal], {"journal": journal}
        if kind == "cluster":
            flags, options = ["--config", str(folder / "node.yaml")], {"config": node}
        if restored:
            await command("restore", str(folder / restored), *flags)
        async with CoordinationService(stores(), **options) as service:
            await work(service)
            if saved:
                await command("backup", str(folder / saved), *flags)
            if (kind, saved) == ("cluster", "a"):
                set_rules(folder / saved, 7)
            if not restored:
                await work(service)


@pytest.mark.long
@pytest.mark.parametrize(
    "kind",
    [
        "cluster",
        pytest.param(
            "postgresql",
            marks=pytest.mark.xfail(
                strict=True,
                raises=pytest.RaisesExc(AssertionError, match="a token has not increased"),
                reason="tokens encode the server's timeline, so they cannot follow the clock",
            ),
        ),
    ],
)
async def test_fencing_tokens_increase_across_restores(kind, postgres, tmp_path) -> None:
    async def lock(service: CoordinationService) -> None:
        async with service.lock("job") as held:
            tokens.append(held.fencing_token)

    tokens: list[int] = []
    await across_restores(kind, postgres, tmp_path, dict, lock)
    assert tokens == sorted(set(tokens)), "a token has not increased"


@pytest.mark.parametrize(
    "kind", ["file", "postgresql", pytest.param("cluster", marks=pytest.mark.long)]
)
async def test_events_after_a_restore_are_new_to_every_projection(kind, postgres, tmp_path) -> None:
    """Projections skip an event whose position they have seen."""
    names = iter("abcdef")
    seen, applied = 0, list[str]()

    class View(IStorageStore):
        store_name = "view"

        async def apply_event(self, event: Event) -> None:
            nonlocal seen
            if event.global_position > seen:
                seen = event.global_position
                applied.append(event.event_type)

    async def append(service: CoordinationService) -> None:
        async with service.transaction(
            coordination_type=CoordinationType.EVENT_SOURCING, consistency_level="session"
        ) as tx:
            tx.add("view", next(names), stream="ada")

    await across_restores(kind, postgres, tmp_path, lambda: {"view": View()}, append)
    assert applied == list("abcdef")


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["backup", "{folder}", "--journal", "{journal}"], "is a folder"),
        (["backup", "{journal}", "--journal", "{journal}"], "will not be overwritten"),
        (["backup", "{folder}/new", "--journal", "{folder}/none.db"], "there is no journal"),
        (["backup", "{folder}/no/new", "--journal", "{journal}"], "no/new"),
        (["restore", "{folder}/none", "--journal", "{journal}"], "none"),
        (["restore", "{text}", "--journal", "{journal}"], "is not a unanimity backup"),
        (["restore", "{journal}", "--journal", "{journal}"], "the journal itself"),
        (["restore", "{journal}", "--journal", "{database}"], "--journal PATH"),
    ],
)
def test_what_cannot_be_saved_or_restored_changes_nothing(
    arguments: list[str], words: str, tmp_path: Path
) -> None:
    journal, text = tmp_path / "journal.db", tmp_path / "text"
    text.write_text("a letter")

    async def work() -> None:
        async with CoordinationService(ledgers(), journal=journal) as service:
            await commit(service, "one")

    asyncio.run(work())
    names = {"folder": str(tmp_path), "journal": str(journal), "text": str(text)}
    names["database"] = f"postgresql://127.0.0.1:{free_port()}/x"
    before = sorted(path.name for path in tmp_path.iterdir())
    told = run(*(argument.format(**names) for argument in arguments))
    assert told.returncode == 1 and words in told.stderr, told.stderr
    assert told.stderr.count("\n") == 1 and "report it" not in told.stderr
    assert sorted(path.name for path in tmp_path.iterdir()) == before
    assert ids(journal) == {"one"}
