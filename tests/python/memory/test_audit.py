"""Comparing and repairing stores while they are in use, and erasing a person from them."""

from __future__ import annotations

import asyncio
import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from operating.cli_journals import run
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer
from servers.sql_databases import KINDS, Database
from unanimity import (
    CoordinationService,
    CoordinationType,
    IKeyListing,
    InvalidRequest,
    PrepareResult,
    StoreError,
)
from unanimity._governance.facts.marks import NOTED_IDS
from unanimity._governance.keys.store_keys import _is_upsert
from unanimity.staged import StagedStore
from unanimity.stores import (
    FileStore,
    MemoryStore,
    MySqlStore,
    PostgresStore,
    RedisStore,
    SqliteStore,
)
from waiting import until

PERSON = "Augusta Ada Byron"
KEYS = {"rows": "facts.id", "files": "facts/{}.txt", "cache": "fact:{}"}


class Shelf(StagedStore):
    """A user-defined store."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "staging.db", "shelf")
        self.things: dict[str, Any] = {}

    def read(self, key: str) -> Any:
        return self.things.get(key)

    def write(self, key: str, value: Any) -> None:
        self.things[key] = value

    def delete(self, key: str) -> None:
        self.things.pop(key, None)

    def read_keys(self, prefix: str) -> Iterator[str]:
        yield from list(self.things)


def stores_in(folder: Path, is_text: bool = True) -> dict[str, Any]:
    with closing(sqlite3.connect(folder / "rows.db")) as rows:
        kind = "TEXT" if is_text else "INTEGER"
        rows.execute(f"CREATE TABLE IF NOT EXISTS facts (id {kind} PRIMARY KEY, text, subject)")
    return {
        "rows": SqliteStore(folder / "rows.db"),
        "files": FileStore(folder / "files"),
        "cache": MemoryStore("cache"),
    }


def add_fact(tx: Any, id: Any, text: str, subject: str = "") -> None:
    insert = "INSERT INTO facts VALUES (?, ?, ?)"
    tx.add("rows", "execute", statement=insert, parameters=[id, text, subject])
    tx.add("files", "put", key=f"facts/{id}.txt", value=text)
    tx.add("cache", "put", key=f"fact:{id}", value=text)


async def break_some(service: CoordinationService) -> None:
    """Introduce differences, as code that writes one store at a time does."""
    async with service.transaction() as tx:
        tx.add("cache", "put", key="fact:9", value="an orphan")
        tx.add("files", "delete", key="facts/2.txt")
        tx.add("cache", "put", key="fact:3", value="another text")
        # This key does not match the pattern.
        tx.add("files", "put", key="letter.txt", value="dear friend")


@pytest.mark.parametrize("is_text", [True, False])
def test_a_comparison_names_each_difference_and_a_repair_ends_it(tmp_path: Path, is_text: bool):
    async def main() -> None:
        stores = stores_in(tmp_path, is_text)
        async with CoordinationService(stores, journal=tmp_path / "j.db") as service:
            async with service.transaction() as tx:
                for number in range(1, 5):
                    add_fact(tx, str(number) if is_text else number, f"text {number}")
            assert (await service.compare(KEYS)).is_same
            await break_some(service)
            contents = {"rows": "text", "files": "value", "cache": "value"}
            found = await service.compare(KEYS, contents=contents)
            assert {(one.id, one.store, one.kind, one.repair) for one in found.differences} == {
                ("2", "files", "missing", "copy it from rows"),
                ("3", "cache", "different", "copy it from rows"),
                ("9", "cache", "orphaned", "delete it"),
            }
            assert found.keys == {"rows": 4, "files": 3, "cache": 5}
            assert not found.is_same and "orphaned" in found.to_text()
            # Nothing was changed, and without contents a missing text cannot be copied.
            dry = await service.compare(KEYS)
            assert dry.total == 2 and dry.differences[0].repair.startswith("rewrite it manually")
            repaired = await service.compare(KEYS, truth="rows", contents=contents, repair=True)
            assert (repaired.total, repaired.repaired, repaired.is_same) == (3, 3, True)
            assert (await service.compare(KEYS, contents=contents)).total == 0
            assert await stores["files"].get_text("facts/2.txt") == "text 2"
            assert await stores["files"].get_text("letter.txt") == "dear friend"
            # 01 is not the id 1, and must not be treated as a number.
            async with service.transaction() as tx:
                tx.add("files", "put", key="facts/01.txt", value="text 1")
            assert (await service.compare(KEYS, truth="rows", repair=True)).repaired == 1
            assert await stores["files"].get_text("facts/1.txt") == "text 1"
            assert (await service.compare(KEYS)).total == 0

    asyncio.run(main())


def test_a_repair_rebuilds_values_that_it_cannot_copy(tmp_path: Path):
    async def main() -> None:
        shelf, cache = Shelf(tmp_path), MemoryStore("cache")
        service = CoordinationService({"cache": cache, "shelf": shelf}, journal="memory:")
        async with service:
            async with service.transaction() as tx:
                tx.add("cache", "put", key="sea", value="salt")
                tx.add("cache", "put", key="none", value="the function does not know it")

            async def vector(id: str) -> dict[str, Any]:
                if id == "none":
                    raise LookupError("no vector of none")
                return {"type": "put", "key": id, "value": [len(id)]}

            keys = {"cache": "{}", "shelf": "{}"}
            rebuild = {"shelf": vector}
            assert (await service.compare(keys, rebuild=rebuild)).differences[0].repair
            repaired = await service.compare(keys, truth="cache", rebuild=rebuild, repair=True)
            assert (repaired.repaired, shelf.things) == (1, {"sea": [3]})
            [failed] = [one for one in repaired.differences if not one.is_repaired]
            assert failed.id == "none" and "LookupError: no vector of none" in failed.repair

    asyncio.run(main())


class Slow(Shelf):
    """Commits only after `may_commit` is set."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.may_commit = asyncio.Event()
        self.is_asked = asyncio.Event()

    async def commit_transaction(self, transaction_id: str) -> Any:
        self.is_asked.set()
        await self.may_commit.wait()
        return await super().commit_transaction(transaction_id)


def test_a_transaction_in_progress_is_not_a_difference(tmp_path: Path):
    async def main() -> None:
        slow, cache = Slow(tmp_path), MemoryStore("cache")
        keys = {"cache": "{}", "slow": "{}"}
        service = CoordinationService({"cache": cache, "slow": slow}, journal=tmp_path / "j.db")

        async def put() -> None:
            async with service.transaction() as tx:
                tx.add("cache", "put", key="sea", value="salt")
                tx.add("slow", "put", key="sea", value="salt")

        async with service:
            writing = asyncio.ensure_future(put())
            await slow.is_asked.wait()
            while await cache.get("sea") is None:
                await asyncio.sleep(0)
            # The transaction stays open for longer than we wait, so the id is skipped.
            left_out = await service.compare(keys, patience=0)
            assert (left_out.total, left_out.under_way) == (0, 1)
            assert len(left_out.still_open) == 1
            # The transaction finishes while we wait, so there is no difference.
            comparing = asyncio.ensure_future(service.compare(keys, patience=60))
            asyncio.get_running_loop().call_later(0.1, slow.may_commit.set)
            assert ((await comparing).total, (await comparing).under_way) == (0, 0)
            await writing

    asyncio.run(main())


def test_a_repair_does_not_delete_what_was_written_again_meanwhile(tmp_path: Path):
    """The fact is written to both stores between the comparison and the repair."""

    async def main() -> None:
        stores = stores_in(tmp_path)
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                add_fact(tx, "1", "text")
                tx.add("cache", "put", key="fact:7", value="old")
            real = service.coordinate_transaction

            async def after_a_new_fact(request: Any) -> Any:
                service.coordinate_transaction = real  # type: ignore[method-assign]
                async with service.transaction() as tx:
                    add_fact(tx, "7", "new")
                return await real(request)

            service.coordinate_transaction = after_a_new_fact  # type: ignore[method-assign]
            found = await service.compare(KEYS, truth="rows", repair=True)
            [difference] = found.differences
            assert difference.is_repaired is False and difference.repair.startswith("failed")
            assert await stores["cache"].get("fact:7") == "new"

    asyncio.run(main())


@pytest.mark.parametrize("kind", KINDS)
async def test_a_repair_does_not_overwrite_a_concurrent_update(kind: str, request):
    databases = {"truth": Database(kind, request), "copy": Database(kind, request)}
    make = {"postgres": PostgresStore, "mysql": MySqlStore, "sqlite": SqliteStore}[kind]
    stores = {name: make(it.address, name) for name, it in databases.items()}
    keys, contents = dict.fromkeys(stores, "facts.id"), dict.fromkeys(stores, "body")
    for database in databases.values():
        database.sql("CREATE TABLE facts (id int PRIMARY KEY, body text)")

    def bodies() -> list[str]:
        return [it.sql("SELECT body FROM facts")[0]["body"] for it in databases.values()]

    async with CoordinationService(stores, journal="memory:") as service:
        real = service.coordinate_transaction
        # The default collation of MySQL ignores the case, and trailing spaces.
        for old, changed, new in ("b", "copy", "B "), (None, "copy", ""), ("b", "truth", "A"):
            for database, body in zip(databases.values(), ("a", old), strict=True):
                database.sql("DELETE FROM facts")
                database.sql("INSERT INTO facts VALUES (1, ?)", [body])

            async def after_an_update(request: Any, changed=changed, new=new) -> Any:
                service.coordinate_transaction = real  # type: ignore[method-assign]
                databases[changed].sql("UPDATE facts SET body = ?", [new])
                return await real(request)

            service.coordinate_transaction = after_an_update  # type: ignore[method-assign]
            found = await service.compare(keys, truth="truth", contents=contents, repair=True)
            assert bodies() == (["a", new] if changed == "copy" else [new, old])
            assert found.repaired == 0
            found = await service.compare(keys, truth="truth", contents=contents, repair=True)
            assert (found.repaired, len(set(bodies()))) == (1, 1)


async def test_a_rebuild_does_not_overwrite_a_concurrent_insert(request):
    copy, truth = Database("postgres", request), MemoryStore("truth")
    copy.sql("CREATE TABLE facts (id text PRIMARY KEY, body text)")
    upsert = "INSERT INTO facts VALUES ('a', 'old') ON CONFLICT (id) DO UPDATE SET body = 'old'"
    rebuild = {"copy": lambda _: {"type": "execute", "statement": upsert}}
    stores = {"truth": truth, "copy": PostgresStore(copy.address, "copy")}
    async with CoordinationService(stores, journal="memory:") as service:
        async with service.transaction() as tx:
            tx.on(truth).put("a", "old")
        copy.sql("BEGIN")
        copy.sql("INSERT INTO facts VALUES ('a', 'new')")
        keys = {"truth": "{}", "copy": "facts.id"}
        repair = service.compare(keys, truth="truth", rebuild=rebuild, repair=True)
        repairing = asyncio.ensure_future(repair)
        await until(lambda: copy.sql("SELECT 1 FROM pg_locks WHERE NOT granted"), "it waits")
        copy.sql("COMMIT")
        assert (await repairing).repaired == 0
    assert copy.sql("SELECT body FROM facts") == [{"body": "new"}]


@pytest.mark.parametrize("level", ["REPEATABLE READ", "READ COMMITTED"])
async def test_a_rebuild_in_mysql_does_not_overwrite_a_concurrent_insert(request, level):
    copy, truth = Database("mysql", request), MemoryStore("truth")
    copy.sql("CREATE TABLE facts (id varchar(9) PRIMARY KEY, body text)")
    copy.sql(f"SET GLOBAL TRANSACTION ISOLATION LEVEL {level}")
    request.addfinalizer(lambda: copy.sql("SET GLOBAL TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
    upsert = "INSERT INTO facts VALUES (?, 'old') ON DUPLICATE KEY UPDATE body = 'old'"
    rebuild = {"copy": lambda id: {"type": "execute", "statement": upsert, "parameters": [id]}}
    stores = {"truth": truth, "copy": MySqlStore(copy.address, "copy")}
    waits = "SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'"
    async with CoordinationService(stores, journal="memory:") as service:
        async with service.transaction() as tx:
            for id in "abcdef":
                tx.on(truth).put(id, "old")
        copy.sql("BEGIN")
        copy.sql("INSERT INTO facts VALUES ('a', 'new')")
        keys = {"truth": "{}", "copy": "facts.id"}
        repair = service.compare(keys, truth="truth", rebuild=rebuild, repair=True)
        repairing = asyncio.ensure_future(repair)
        await until(lambda: copy.sql(waits)[0]["Value"] != "0", "it waits")
        copy.sql("COMMIT")
        assert (await repairing).repaired == 5
    assert copy.sql("SELECT id FROM facts WHERE body = 'new'") == [{"id": "a"}]


@pytest.mark.parametrize(
    ("statement", "is_upsert"),
    [
        ("/* a */ replace t VALUES (1)", True),
        ("SET STATEMENT max_statement_time = 1 FOR REPLACE INTO t VALUES (1)", True),
        ("INSERT t VALUES (1) ON DUPLICATE -- a\n KEY UPDATE a = 1", True),
        ("INSERT t VALUES ('on duplicate key'), ('replace it')", False),
        ("INSERT t (`replace`) VALUES (REPLACE /**/ ('a', 'b', 'c')) # REPLACE INTO", False),
    ],
)
def test_comments_and_literals_neither_hide_nor_imitate_an_upsert(statement, is_upsert):
    assert _is_upsert({"type": "execute", "statement": statement}) is is_upsert


def test_bad_places_are_named(tmp_path: Path):
    async def main() -> None:
        stores = {**stores_in(tmp_path), "own": object()}
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                tx.add("cache", "put", key="fact:1", value="text")
            for keys, more, words in (
                ({"rows": "facts.id"}, {}, "at least two"),
                ({"rows": "facts", "files": "{}"}, {}, "TABLE.COLUMN"),
                ({"rows": "facts.id", "files": "facts"}, {}, "exactly once as the placeholder"),
                ({"rows": "facts.id", "books": "{}"}, {}, "unknown store 'books'"),
                ({"rows": "facts.id", "own": "{}"}, {}, "cannot list its keys"),
                (KEYS, {"truth": "books"}, "truth must be one of rows"),
                (KEYS, {"repair": True}, "requires truth="),
                (
                    KEYS,
                    {"truth": "rows", "repair": True},
                    "has no ids, so a repair would delete everything",
                ),
                (KEYS, {"contents": {"cache": "text"}}, "must be 'value'"),
                (None, {}, "name_keys"),
            ):
                with pytest.raises(InvalidRequest, match=words.replace("{}", r"\{\}")):
                    await service.compare(keys, **more)

    asyncio.run(main())


async def all_keys(store: IKeyListing, prefix: str = "") -> list[str]:
    return sorted([key async for page in store.list_keys(prefix) for key in page])


def test_servers_list_their_keys_too(postgres: PostgresCluster, redis: RedisServer):
    """Uses keys that could be mistaken for a pattern or another type."""
    ids = ["0b1f7a52-0f0a-4dd5-a2c1-2c4b1c5d3e01", "0b1f7a52-0f0a-4dd5-a2c1-2c4b1c5d3e02"]

    async def main() -> None:
        rows = PostgresStore(postgres.dsn(postgres.create_database()), "rows")
        cache = RedisStore(redis.fresh_url(), "cache", prefix="a*:")
        async with CoordinationService(
            {"rows": rows, "cache": cache}, journal="memory:"
        ) as service:
            async with service.transaction() as tx:
                create = 'CREATE TABLE "Facts" (id uuid PRIMARY KEY, text text)'
                tx.add("rows", "execute", statement=create)
                for id in ids:
                    insert = 'INSERT INTO "Facts" VALUES ($1, $2)'
                    tx.add("rows", "execute", statement=insert, parameters=[id, "salt"])
                    tx.add("cache", "put", key=id, value="salt")
            assert await all_keys(cache) == ids
            assert await all_keys(cache, ids[0]) == ids[:1]
            keys, contents = {"rows": "Facts.id", "cache": "{}"}, {"rows": "text", "cache": "value"}
            assert (await service.compare(keys, contents=contents)).keys == {"rows": 2, "cache": 2}
            async with service.transaction() as tx:
                tx.add("cache", "delete", key=ids[0])
                tx.add("rows", "execute", statement='DELETE FROM "Facts" WHERE id = $1',
                       parameters=[ids[1]])  # fmt: skip
            repaired = await service.compare(keys, truth="rows", contents=contents, repair=True)
            assert (repaired.total, repaired.is_same) == (2, True)
            assert await all_keys(cache) == ids[:1]

    asyncio.run(main())


@pytest.mark.long
def test_memory_and_files_list_more_than_a_page(tmp_path: Path):
    async def main() -> None:
        stores = {"cache": MemoryStore("cache"), "files": FileStore(tmp_path / "files")}
        names = [f"k{number:05}" for number in range(10_001)]
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                for name in names:
                    tx.add("cache", "put", key=name, value=1)
                tx.add("files", "put", key="a/b/c", value="1")
                tx.add("files", "put", key="a/d", value="1")
            assert await all_keys(stores["cache"]) == names
            assert await all_keys(stores["cache"], "k1") == names[10_000:]
            (tmp_path / "files" / "link").symlink_to("a/d")
            assert await all_keys(stores["files"]) == ["a/b/c", "a/d"]
            assert await all_keys(stores["files"], "a/b/") == ["a/b/c"]
            assert await all_keys(stores["files"], "none/") == []

    asyncio.run(main())


def test_the_command_line_compares_and_repairs(tmp_path: Path):
    async def main() -> None:
        stores = stores_in(tmp_path)
        service = CoordinationService(stores, journal=tmp_path / "j.db")
        async with service, service.transaction() as tx:
            add_fact(tx, "1", "salt")
            tx.add("files", "put", key="facts/2.txt", value="left behind")

    asyncio.run(main())
    command = [
        "compare",
        "rows=facts.id",
        "files=facts/{}.txt",
        "--journal",
        str(tmp_path / "j.db"),
    ]
    command += ["--store", f"rows=sqlite:{tmp_path / 'rows.db'}"]
    command += ["--store", f"files=files:{tmp_path / 'files'}"]
    dry = run(*command)
    assert (dry.returncode, dry.stderr) == (1, "")
    assert "delete it" in dry.stdout and "nothing was changed" in dry.stdout
    asked = run(*command, "--repair")
    assert asked.returncode == 2 and "--truth" in asked.stderr
    done = run(*command, "--truth", "rows", "--repair", "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["repaired"] == 1
    assert run(*command).returncode == 0


# ---- erasure -------------------------------------------------------------------------------------


def files_with(text: str, folder: Path) -> list[str]:
    """Return the names of the files under a folder that contain the text."""
    files = [path for path in folder.rglob("*") if path.is_file()]
    return sorted(path.name for path in files if text.encode() in path.read_bytes())


class Ledger:
    """Accepts events, and discards them."""

    def apply_event(self, event: Any) -> None:
        pass


def test_an_erased_person_is_in_no_file(tmp_path: Path):
    letter = f"{PERSON} wrote this letter"

    async def main() -> None:
        with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
            rows.execute("CREATE TABLE facts (id TEXT PRIMARY KEY, text, subject) WITHOUT ROWID")
        stores = {**stores_in(tmp_path), "shelf": Shelf(tmp_path), "ledger": Ledger()}
        async with CoordinationService(stores, journal=tmp_path / "j.db") as service:
            async with service.transaction() as tx:
                add_fact(tx, "1", letter, PERSON)
                tx.add("shelf", "put", key="1", value=letter)
            async with service.transaction(coordination_id="others") as tx:
                add_fact(tx, "2", "a letter of Charles", "Charles")
            async with service.transaction() as tx:
                tx.add("files", "put", key="facts/2.txt", value="a letter of Charles")
                tx.add("cache", "put", key="fact:4", value=PERSON)
            # An overwritten value and a deleted one remain only in the journal.
            async with service.transaction() as tx:
                tx.add("files", "put", key="facts/1.txt", value=f"{letter} again")
            async with service.transaction() as tx:
                tx.add("cache", "put", key="fact:3", value={"by": PERSON})
            async with service.transaction() as tx:
                tx.add("cache", "delete", key="fact:3")
            async with service.transaction(coordination_type=CoordinationType.EVENT_SOURCING) as tx:
                tx.add(
                    "ledger",
                    "wrote",
                    stream="letters",
                    data={"by": PERSON},
                    metadata={"subject": PERSON},
                )
                tx.add("ledger", "wrote", stream="letters", data={"by": "Charles"})
            assert files_with(PERSON, tmp_path) != []
            keys = {"rows": "facts.id", "files": "facts/{}.txt", "cache": "fact:{}", "shelf": "{}"}
            receipt = await service.erase(PERSON, keys)
            # No row says whose `fact:4` is, so it is kept and reported.
            left = ["store/cache/fact:4", "store/ledger/projection", "events/letters/2"]
            assert receipt.locations == left and not receipt.is_complete
            assert {one.store: one.deleted for one in receipt.stores} == dict.fromkeys(keys, 1)
            assert receipt.events == 1
            assert receipt.journal >= 6
            assert PERSON not in receipt.to_json() + receipt.to_text() + repr(receipt)
            assert files_with(PERSON, tmp_path) == []
            # Other subjects keep their data, including their journal records.
            assert await service.describe("others") is not None
            assert await stores["files"].get_text("facts/2.txt") == "a letter of Charles"
            events = await service.read_stream("letters")
            assert [event.data for event in events] == [{}, {"by": "Charles"}]
            assert (await service.erase(PERSON, keys)).locations == left
            again = await service.erase(PERSON, keys, checked=left)
            assert again.journal == 0 and again.is_complete
        assert files_with(PERSON, tmp_path) == []

    asyncio.run(main())


def test_an_erasure_reports_data_that_it_cannot_remove(tmp_path: Path):
    """The record of a saga is kept if its store is missing, which would remember the id."""

    async def main() -> None:
        mail, journal = {"mail": MemoryStore("mail")}, tmp_path / "j.db"
        async with CoordinationService(mail, journal=journal) as other:
            kind = CoordinationType.EVENTUAL_CONSISTENCY
            async with other.transaction(coordination_id="mail-1", coordination_type=kind) as tx:
                tx.add("mail", "put", key="letter", value=PERSON)
            await other.wait_for("mail-1", 60)
        async with CoordinationService(stores_in(tmp_path), journal=journal) as service:
            receipt = await service.erase(PERSON, KEYS)
            [journal_words, _] = receipt.left
            assert receipt.locations == ["journal/mail-1", "store/mail/letter"]
            assert "1 coordination with steps" in journal_words
            assert await service.describe("mail-1") is not None

    asyncio.run(main())


def test_a_store_that_refuses_keeps_all_of_a_person(tmp_path: Path):
    class Refusing(Shelf):
        async def prepare_transaction(self, request: Any) -> PrepareResult:
            if any(operation["type"] == "delete" for operation in request.operations):
                return PrepareResult("shelf", "ABORT", "the disk is full")
            return await super().prepare_transaction(request)

    async def main() -> None:
        stores = {**stores_in(tmp_path), "shelf": Refusing(tmp_path)}
        keys = {"rows": "facts.id", "shelf": "{}"}
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                add_fact(tx, "1", "a letter", PERSON)
                tx.add("shelf", "put", key="1", value="a letter")
            with pytest.raises(Exception, match="the disk is full"):
                await service.erase(PERSON, keys)
            assert await stores["rows"].fetch("SELECT id FROM facts") == [{"id": "1"}]

    asyncio.run(main())


def test_an_unavailable_store_is_reported_with_the_progress_so_far(tmp_path: Path):
    class Away(Shelf):
        is_away = False

        def read(self, key: str) -> Any:
            if self.is_away:
                raise ConnectionError("no route to the shelf")
            return super().read(key)

        def delete(self, key: str) -> None:
            super().delete(key)
            self.is_away = True

    async def main() -> None:
        shelf = Away(tmp_path)
        stores = {**stores_in(tmp_path), "shelf": shelf}
        keys = {"rows": "facts.id", "shelf": "{}"}
        async with CoordinationService(stores, journal=tmp_path / "j.db") as service:
            async with service.transaction(metadata={NOTED_IDS: [["1", PERSON]]}) as tx:
                add_fact(tx, "1", "a letter", PERSON)
                tx.add("shelf", "put", key="1", value="a letter")
            for is_away, words in ((True, "nothing was deleted"), (False, "not verified")):
                shelf.is_away = is_away
                with pytest.raises(StoreError, match=f"{words}, because store 'shelf'.*shelf"):
                    await service.erase(PERSON, keys)
                left = await stores["rows"].fetch("SELECT id FROM facts")
                assert len(left) == len(shelf.things) == is_away
            # Data that reappeared without its row is found through the journal.
            shelf.is_away, shelf.things["1"] = False, "a letter"
            shelf.delete = shelf.things.pop  # type: ignore[method-assign]
            (tmp_path / "j.db-replaced-20300101T111123Z").mkdir()
            receipt = await service.erase(PERSON, keys)
            assert ([one.deleted for one in receipt.stores], shelf.things) == ([0, 1], {})
            [cache, files, replaced] = receipt.left
            assert "data in store 'cache'" in cache and "data in store 'files'" in files
            assert replaced == (
                f"{tmp_path}/j.db-replaced-20300101T111123Z, the journal from before a restore; "
                "delete it when you no longer need it"
            )
            nobody = await service.erase("somebody else", keys)
            assert "nothing; check that the subject is spelled exactly as it was stored" in str(
                nobody
            )

    asyncio.run(main())


def test_data_changed_together_with_a_persons_facts_is_reported(tmp_path: Path):
    """Only the journal links these other stores, tables and keys to the subject."""

    async def main() -> None:
        stores = {**stores_in(tmp_path), "shelf": Shelf(tmp_path), "notes": MemoryStore("notes")}
        keys = {"rows": "facts.id", "files": "facts/{}.txt"}
        async with CoordinationService(stores, journal=tmp_path / "j.db") as service:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement="CREATE TABLE profiles (name, likes)")
            async with service.transaction() as tx:
                # The values are literals in the statements.
                insert = f"INSERT INTO facts VALUES ('tea', 'a letter', '{PERSON}')"
                tx.add("rows", "execute", statement=insert)
                tx.add("shelf", "put", key="augusta", value="likes tea")
                tx.add("notes", "put", key="gone", value="for a moment")
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement="UPDATE facts SET text = '' WHERE id = 'tea'")
                tx.add("rows", "execute", statement="INSERT INTO profiles VALUES ('Ada', 'tea')")
                tx.add("files", "put", key="letters/ada.txt", value="tea")
                tx.add("notes", "delete", key="gone")
            async with service.transaction() as tx:
                tx.add("notes", "put", key="of somebody else", value="tea")
            receipt = await service.erase(PERSON, keys)
            *left, uncertain = [text.partition(":")[0] for text in receipt.left]
            # The last value equals the id.
            assert uncertain.startswith("1 coordination that may be about the person")
            assert left == [
                "other data in store 'files'",
                "other data in store 'rows'",
                "data in store 'shelf'",
            ]
            # Includes the deletion itself.
            assert receipt.journal == 3
            assert PERSON not in receipt.to_json() and "augusta" not in receipt.to_json()

    asyncio.run(main())


def test_a_repair_counts_only_verified_writes(tmp_path: Path):
    class Late(Shelf):
        """Acknowledges writes without applying them."""

        def write(self, key: str, value: Any) -> None:
            pass

    async def main() -> None:
        stores = {**stores_in(tmp_path), "shelf": Late(tmp_path)}
        async with CoordinationService(stores, journal="memory:") as service:
            async with service.transaction() as tx:
                insert = "INSERT INTO facts VALUES ('1', 'a letter', 'ann')"
                tx.add("rows", "execute", statement=insert)

            def again(id: str) -> dict[str, Any]:
                return {"type": "put", "key": id, "value": "a letter"}

            keys = {"rows": "facts.id", "shelf": "{}"}
            rebuild = {"shelf": again}
            report = await service.compare(keys, truth="rows", repair=True, rebuild=rebuild)
            [difference] = report.differences
            assert (report.repaired, difference.is_repaired, report.is_same) == (0, False, False)
            assert "shelf has not applied it yet" in difference.repair

    asyncio.run(main())
