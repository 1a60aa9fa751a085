"""A receipt is complete only if nothing is left, and its advice leads to a complete one."""

from __future__ import annotations

import asyncio
import json
import sqlite3
import subprocess
from contextlib import closing, suppress
from datetime import datetime, timezone
from hashlib import sha256
from uuid import UUID

import pytest

from operating.cli_journals import run as run_command
from suite import sized
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    FileStore,
    InvalidRequest,
    MySqlStore,
    PostgresLockManager,
    PostgresStore,
    SqliteStore,
    durable,
)
from unanimity._governance.erasure import eraser
from unanimity._operate.console import page_cache
from unanimity._operate.console.router import Console
from unanimity._operate.control.deployment import Deployment
from unanimity._runtime.http_server import Request
from unanimity.cli.journal import open_reader
from unanimity.memory import Memory
from unanimity.testing import skip_time

KEYS = {"rows": "customer.id"}
USER = UUID("0f8fad5b-d9cb-469f-a165-70867728950e")
TABLES = [
    "CREATE TABLE customer (id INTEGER PRIMARY KEY, subject, user_id)",
    "CREATE TABLE customer_address (id INTEGER PRIMARY KEY, owner, street)",
    "CREATE TABLE card (n INTEGER PRIMARY KEY, holder REFERENCES customer ON DELETE SET NULL, pin)",
    "CREATE TABLE stock (id INTEGER PRIMARY KEY, count)",
    "INSERT INTO stock VALUES (100, 50)",
    "INSERT INTO customer_address VALUES (100, 'bob', 'a square')",
]


@durable.step(max_retries=0)
async def fail(text: str) -> None:
    raise LookupError(f"no account for {text[::-1]}")


@durable.workflow
async def onboard(user: object = None, quantity: int = 0, failure: str = "") -> None:
    if failure:
        with suppress(LookupError):
            await fail(failure)


async def write_letter(tx, text: str) -> None:
    tx.on("files").put("letter", text)


@durable.workflow
async def propose(user: str, text: str) -> None:
    draft = durable.Draft("A letter")
    await draft.add(write_letter, text)
    await draft.apply()


@durable.workflow(debounce_seconds=30)
async def digest(user: str) -> None:
    pass


class Ledger:
    def apply_event(self, event) -> None:
        pass


# Most rules do not depend on the journal, so only the long suite gives all tests a file.
in_full = pytest.mark.parametrize("service", ["file"], indirect=True)


@pytest.fixture
async def service(request, tmp_path):
    with closing(sqlite3.connect(tmp_path / "rows.db")) as rows, rows:
        rows.execute("BEGIN")
        for statement in TABLES:
            rows.execute(statement)
    stores = {"rows": SqliteStore(tmp_path / "rows.db"), "files": FileStore(tmp_path / "files")}
    options = {"journal": "memory:"}
    if hasattr(request, "param") or sized(gate=False, long=True):
        options = {"journal": tmp_path / "j.db", "workflows": [onboard, propose, digest]}
    async with CoordinationService(stores, **options) as it:
        yield it


async def execute(service, *statements, store="rows"):
    async with service.transaction() as tx:
        for statement, *parameters in statements:
            tx.on(store).execute(statement, parameters)


async def run(service, id, **arguments):
    await (await service.start_workflow(onboard, id=id, **arguments)).result()


async def add_ann(service, *statements):
    await execute(service, ("INSERT INTO customer VALUES (7, ?, NULL)", "ann"), *statements)


@pytest.mark.parametrize("owner", ["ann", 7])
async def test_a_table_is_listed_until_the_persons_rows_are_deleted(service, owner):
    await add_ann(service, ("INSERT INTO customer_address VALUES (1, ?, 'Elm Road')", owner))
    for _ in range(2):
        receipt = await service.erase("ann", KEYS)
        assert receipt.locations == ["store/rows/customer_address"] and not receipt.is_complete
        assert "Elm Road" not in (await service.history()).to_json()
    await execute(service, ("DELETE FROM customer_address WHERE id = 1",))
    assert (await service.erase("ann", KEYS)).is_complete
    assert "unanimity_erasure" not in (await service.history()).to_json()


async def test_rows_that_were_deleted_before_the_erasure_are_not_listed(service):
    await add_ann(service, ("INSERT INTO customer_address VALUES (1, 'ann', 'Elm Road')",))
    await execute(service, ("DELETE FROM customer_address WHERE id = 1",))
    assert (await service.erase("ann", KEYS)).is_complete


@pytest.mark.parametrize(
    ("statement", "table"),
    [("UPDATE stock SET count = 49", "stock"), ("INSERT INTO card VALUES (1, 7, 'abcd')", "card")],
    ids=["never linked", "link cleared"],
)
async def test_a_table_whose_rows_cannot_be_traced_is_listed_until_checked(
    service, statement, table
):
    await add_ann(service, (statement,))
    await execute(service, ("UPDATE card SET holder = NULL",))
    for _ in range(2):
        assert (await service.erase("ann", KEYS)).locations == [f"store/rows/{table}"]
    assert (await service.erase("ann", KEYS, checked=[f"store/rows/{table}"])).is_complete
    assert (await service.erase("ann", KEYS)).is_complete


async def test_a_key_is_listed_without_the_subject_until_it_is_deleted(service):
    async with service.transaction(metadata={"by": "annabelle"}) as tx:
        tx.on("files").put("people/annabelle.txt", "a letter")
    for _ in range(2):
        receipt = await service.erase("annabelle", KEYS)
        assert receipt.locations == ["store/files/people/{subject}.txt"]
        assert "annabelle" not in receipt.to_json() + (await service.history()).to_json()
    async with service.transaction() as tx:
        tx.on("files").delete("people/annabelle.txt")
    receipt = await service.erase("annabelle", KEYS)
    assert (await service.erase("annabelle", KEYS, confirmed=receipt.locations)).is_complete


async def test_a_row_without_a_subject_is_listed(service):
    await add_ann(service, ("INSERT INTO customer VALUES (8, NULL, NULL)",))
    assert (await service.erase("ann", KEYS)).locations == ["store/rows/8"]
    await execute(service, ("UPDATE customer SET subject = 'bob'",))
    assert (await service.erase("ann", KEYS)).is_complete


async def test_statements_on_an_enlisted_connection_are_listed(tmp_path, service):
    stores = {"rows": SqliteStore(tmp_path / "rows.db", last_resource=True)}
    async with CoordinationService(stores, journal="memory:") as other:
        with closing(sqlite3.connect(tmp_path / "rows.db", check_same_thread=False)) as connection:
            async with other.transaction(metadata={"by": "ann"}) as tx:
                await tx.enlist(connection)
                connection.execute("INSERT INTO stock VALUES (1, 1)")
        assert (await other.erase("ann", KEYS)).locations == ["store/rows/unknown"]


async def test_postgres_resolves_the_names_of_tables_and_hides_what_functions_write(postgres):
    database = postgres.database_with(
        "CREATE TABLE customer (id uuid PRIMARY KEY, subject uuid); CREATE SCHEMA old; "
        "CREATE TABLE old.customer (LIKE customer); "
        "CREATE FUNCTION greet(uuid) RETURNS int LANGUAGE sql AS 'SELECT 1'"
    )
    stores = {"rows": PostgresStore(database)}
    async with CoordinationService(stores, journal="memory:") as service:
        insert = "INSERT INTO {} SELECT $1, $2 WHERE 'not a uuid' <> ''"
        await execute(
            service,
            (insert.format("public.CUSTOMER"), UUID(int=1), USER),
            (insert.format("old.customer"), UUID(int=2), USER),
            ("SELECT greet($1)", USER),
            ("INSERT INTO customer VALUES ($1, $2)", UUID(int=3), UUID(int=4)),
        )
        receipt = await service.erase(USER, KEYS)
        assert receipt.locations == ["store/rows/old.customer", "store/rows/unknown"]
        assert "could not be checked" not in str(receipt)
        await execute(service, ("DELETE FROM old.customer",))
        assert (await service.erase(USER, KEYS, checked=["store/rows/unknown"])).is_complete


@pytest.mark.parametrize("subject", [USER, str(USER), USER.hex], ids=["UUID", "str", "hex"])
@in_full
async def test_a_uuid_is_found_in_every_form(service, subject):
    forms = [USER, USER.hex, USER.bytes, str(USER).upper()]
    for number, form in enumerate(forms):
        await execute(service, ("INSERT INTO customer VALUES (?, ?, NULL)", number, form))
    for number, form in enumerate([*forms, {"to": [USER]}, f"users/{USER}.json"]):
        await run(service, f"run-{number}", user=form)
    draft = service.draft("A new address")
    insert = "INSERT INTO customer_address VALUES (1, ?, 'Elm Road')"
    await draft.add(lambda tx: tx.on("rows").execute(insert, [USER]))
    proposal = await draft.propose("editors")
    receipt = await service.erase(subject, KEYS)
    assert (receipt.stores[0].deleted, receipt.locations) == (len(forms), [f"drafts/{proposal.id}"])
    assert (await service.erase(subject, KEYS, confirmed=receipt.locations)).is_complete
    assert [it async for it in service.list_workflows()] == []
    assert not await service.drafts("editors")
    assert not await proposal.approve(by="bob")


@in_full
async def test_a_small_number_is_the_subject_only_in_a_field_named_like_the_column(service):
    await execute(service, ("INSERT INTO customer VALUES (?, NULL, ?)", 1000, 77))
    await run(service, "own", user=77)
    await run(service, "other", user=78, quantity=77)
    receipt = await service.erase(77, KEYS, column="user_id")
    assert (receipt.stores[0].deleted, receipt.locations) == (1, ["journal/other"])
    assert (await service.erase(77, KEYS, column="user_id", checked=["journal"])).is_complete
    assert [it.id async for it in service.list_workflows()] == ["other"]


@in_full
async def test_a_name_in_an_error_is_listed_until_it_is_confirmed(service):
    await run(service, "own", failure="nna")
    await run(service, "other", failure="eiram-nna")
    await run(service, "unrelated", failure="annaoj")
    receipt = await service.erase("ann", KEYS)
    assert sorted(receipt.locations) == ["journal/other", "journal/own"]
    receipt = await service.erase("ann", KEYS, checked=["journal"], confirmed=["journal/own"])
    assert receipt.is_complete
    assert {it.id async for it in service.list_workflows()} == {"other", "unrelated"}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"subject": True}, "a UUID or an int"),
        ({"subject": ""}, "non-empty"),
        ({"checked": "journal"}, "must be a list"),
        ({"confirmed": ["store/rows/stock"]}, "delete the person's data there yourself"),
        ({"checked": ["journal"], "confirmed": ["journal"]}, "both checked and confirmed"),
    ],
)
async def test_invalid_arguments_delete_nothing(service, arguments, message):
    await add_ann(service)
    with pytest.raises(InvalidRequest, match=message):
        await service.erase(**{"subject": "ann", "keys": KEYS, **arguments})
    assert await service.stores["rows"].fetch("SELECT 1 FROM customer")


@pytest.mark.parametrize("advice", ["revise", "forget", "revise and prune"])
async def test_a_stale_fact_is_listed_until_its_old_text_is_gone(tmp_path, advice):
    def memory():
        # The journal does not survive, so the memory's own tables must remember the fact.
        return Memory(SqliteStore(tmp_path / "m.db"), journal="memory:", graph=True, history=True)

    async with memory() as it:
        await it.remember("a", "Has diabetes", subject="ann")
        await it.remember("b", "Is a vegan", subject="bob")
        await it.remember("menu", "Has diabetes; is a vegan", derived_from=["a", "b"])
        await it.erase("ann")
    async with memory() as it:
        assert (await it.erase("ann")).locations == ["store/rows/menu"]
        if advice == "forget":
            await it.forget("menu")
        else:
            await it.revise("menu", "Is a vegan", derived_from=["b"])
        if "prune" in advice:
            await it.prune_changes(before=datetime.now(timezone.utc))
        assert (await it.erase("ann")).is_complete
        assert "diabetes" not in (await it.service.history()).to_json()
        texts = [version.text for version in await it.history("menu")]
        assert texts == ["Is a vegan"] * (advice != "forget")
    assert b"diabetes" not in (tmp_path / "m.db").read_bytes()


async def test_a_draft_of_an_earlier_release_is_searched_by_its_content(service):
    draft = service.draft("A new address")
    insert = "INSERT INTO customer_address VALUES (1, ?, 'Elm Road')"
    await draft.add(lambda tx: tx.on("rows").execute(insert, [USER]))
    await draft.propose("editors")
    await execute(service, ("UPDATE unanimity_draft_parts SET names = '[]'",))
    [location] = (await service.erase(USER, KEYS, checked=["drafts"])).locations
    assert (await service.erase(USER, KEYS, confirmed=[location])).is_complete
    assert await service.stores["rows"].fetch("SELECT * FROM unanimity_draft_parts") == []


async def test_a_note_of_format_1_stays_readable(service):
    mark = sha256(f"{sha256(b'ann').hexdigest()}50".encode()).hexdigest()[:16]
    note = {
        "format": 1,
        "subject": sha256(b"ann").hexdigest(),
        "deleted_ids": [["7"]],
        "journal_ids": [],
        "locations": [
            ["key", "files", ["people/", 0, ".txt"], [], [], []],
            ["table", "rows", ["stock"], [["stock"]], [["7"]], [["count", mark, 0]]],
        ],
    }
    async with service.transaction(metadata={"unanimity_erasure": note}) as tx:
        tx.on("files").put("people/ann.txt", "a letter")
    locations = (await service.erase("ann", KEYS)).locations
    assert locations == ["store/files/people/{subject}.txt", "store/rows/stock"]


@in_full
async def test_a_console_page_that_refreshes_itself_loses_erased_data(
    service, tmp_path, monkeypatch
):
    monkeypatch.setattr(page_cache, "_FRESH_SECONDS", 30)
    async with service.transaction("of-ann") as tx:
        tx.on("rows").execute("INSERT INTO customer VALUES (7, ?, 'a secret')", ["ann"])
    request = Request("GET", "/coordination", "id=of-ann", {"x-renew": "1"})
    with open_reader(str(tmp_path / "j.db")) as reader:
        pages = Console(Deployment(None, opened=reader))
        assert "a secret" in (await asyncio.to_thread(pages, request)).body
        await service.erase("ann", KEYS)
        assert "a secret" not in (await asyncio.to_thread(pages, request)).body


@pytest.mark.long
async def test_a_subject_is_found_in_mysql(mariadb):
    url = mariadb.database_with("CREATE TABLE customer (id int PRIMARY KEY, subject binary(16))")
    mariadb.query(url.rpartition("/")[2], "CREATE TABLE address (owner text, street text)")
    async with CoordinationService({"rows": MySqlStore(url)}, journal="memory:") as service:
        await execute(
            service,
            ("INSERT INTO customer VALUES (7, ?)", USER.bytes),
            ('INSERT `address` SET owner = ?, street = "Elm Road"', USER),
        )
        receipt = await service.erase(USER, KEYS)
        assert (receipt.stores[0].deleted, receipt.locations) == (1, ["store/rows/address"])
        await execute(service, ("UPDATE address SET owner = NULL",))
        receipt = await service.erase(USER, KEYS)
        assert receipt.locations == ["store/rows/address"] and "could not" not in str(receipt)
        await execute(service, ("UPDATE address SET street = NULL",))
        assert (await service.erase(USER, KEYS)).is_complete


@in_full
async def test_a_large_journal_is_listed_until_it_is_rewritten(service, monkeypatch):
    monkeypatch.setattr(eraser, "_REWRITE_BYTES_MAX", 0)
    await add_ann(service)
    for _ in range(2):
        assert (await service.erase("ann", KEYS)).locations == ["space"]
    assert (await service.erase("ann", KEYS, confirmed=["space"])).is_complete
    assert (await service.erase("ann", KEYS)).is_complete


@pytest.mark.parametrize(
    ("statement", "table"),
    [
        ("INSERT INTO card (pin) VALUES (json_object('by', ?, 'pin', ?))", "card"),
        ("INSERT INTO customer (user_id) VALUES (? || ?)", "customer"),
    ],
    ids=["in another table", "with a generated id"],
)
@in_full
async def test_a_computed_value_is_listed_even_after_gc(service, tmp_path, statement, table):
    await execute(service, (statement, "ann", "a secret"))
    gc = "gc", "--older-than", "0s", "--journal", str(tmp_path / "j.db")
    for more in ([], ["--store", f"rows=sqlite:{tmp_path / 'rows.db'}"], []):
        assert (await service.erase("ann", KEYS)).locations == [f"store/rows/{table}"]
        done = await asyncio.to_thread(run_command, *gc, *more)
        assert done.returncode == 0 and "kept 1 note of an incomplete erasure" in done.stdout
        assert "were not specified" not in done.stdout


async def test_a_row_that_a_compensation_has_only_marked_is_listed(service):
    step = {"store": "rows", "type": "execute"}
    mark = {"type": "execute", "statement": "UPDATE card SET pin = pin || ' cancelled'"}
    operations = [
        {**step, "statement": "INSERT INTO card VALUES (1, 'ann', 'abcd')", "compensation": mark},
        {**step, "statement": "INSERT INTO stock VALUES (100, 1)", "compensation": None},
    ]
    kind = CoordinationType.SAGA_ORCHESTRATION
    await service.coordinate_transaction(CoordinationRequest("saga", kind, ["rows"], operations))
    assert (await service.erase("ann", KEYS)).locations == ["store/rows/card"]


async def test_a_later_write_with_only_the_persons_id_is_listed(service):
    await add_ann(service)
    await execute(service, ("CREATE TABLE visit (n INTEGER PRIMARY KEY, customer_id, text)",))
    async with service.transaction("visit") as tx:
        tx.on("rows").execute("INSERT INTO visit (customer_id, text) VALUES (?, 'a secret')", [7])
    for _ in range(2):
        assert (await service.erase("ann", KEYS)).locations == ["store/rows/visit", "journal/visit"]
    receipt = await service.erase("ann", KEYS, confirmed=["journal/visit"])
    assert receipt.locations == ["store/rows/visit"]


@in_full
async def test_a_draft_of_the_persons_run_is_listed(service):
    await (await service.start_workflow(propose, "ann", "a secret")).result()
    for _ in range(2):
        [location] = (await service.erase("ann", KEYS)).locations
    receipt = await service.erase("ann", KEYS, confirmed=[location])
    assert receipt.locations == ["store/files/letter"]
    assert "a secret" not in (await service.history()).to_json()


@in_full
async def test_names_that_are_masked_alike_can_be_confirmed_separately(service):
    for id in ("ann-1", "lee-1"):
        await run(service, id, user="a letter to ann lee")
    first, _ = (await service.erase("ann lee", KEYS)).locations
    await service.erase("ann lee", KEYS, confirmed=[first])
    assert len([it async for it in service.list_workflows()]) == 1


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
@pytest.mark.parametrize("key", ["n int PRIMARY KEY", "n int"])
async def test_a_row_is_still_listed_after_its_link_is_cleared(request, tmp_path, kind, key):
    if kind == "postgres":
        rows = PostgresStore(request.getfixturevalue("postgres").database_with("SELECT 1"))
    else:
        rows = SqliteStore(tmp_path / "rows.db")
    async with CoordinationService({"rows": rows}, journal="memory:") as service:
        await execute(
            service,
            ("CREATE TABLE customer (id integer PRIMARY KEY, subject text)",),
            (f"CREATE TABLE address ({key}, owner text, street text)",),
            ("INSERT INTO address VALUES (1, 'bob', 'Elm Road')",),
        )
        number = 2 if "KEY" in key else 1
        await execute(service, (f"INSERT INTO address VALUES ({number}, 'ann', 'Elm Road')",))
        for change in ("UPDATE address SET owner = NULL WHERE owner <> 'bob'", "SELECT 1"):
            for _ in range(2):
                receipt = await service.erase("ann", KEYS)
                assert receipt.locations == ["store/rows/address"], receipt
                assert "could not be checked" not in str(receipt)
            await execute(service, (change,))
        await execute(service, ("DELETE FROM address WHERE owner IS NULL",))
        assert (await service.erase("ann", KEYS)).locations == []


async def test_a_row_that_lost_its_link_is_not_hidden_by_one_that_has_it(service):
    insert = "INSERT INTO customer_address VALUES (?, 'ann', ?)"
    await add_ann(service, (insert, 1, "Elm Road"), (insert, 2, "Oak Road"))
    await execute(service, ("UPDATE customer_address SET owner = NULL WHERE id = 2",))
    await service.erase("ann", KEYS)
    await execute(service, ("DELETE FROM customer_address WHERE id = 1",))
    assert (await service.erase("ann", KEYS)).locations == ["store/rows/customer_address"]


@pytest.fixture
async def ledger(service, tmp_path):
    stores = {"rows": SqliteStore(tmp_path / "rows.db"), "ledger": Ledger()}
    async with CoordinationService(stores, journal=tmp_path / "events.db") as it:
        yield it


async def append(service, stream, id=None, **data):
    async with service.transaction(id, coordination_type=CoordinationType.EVENT_SOURCING) as tx:
        tx.add("ledger", "noted", stream=stream, data=data)


@pytest.mark.parametrize("version", [0, 1])
async def test_a_snapshot_that_alone_names_the_person_is_removed(ledger, tmp_path, version):
    if version:
        await append(ledger, "cart", item="lamp")
    assert await ledger.save_snapshot("cart", version, {"owner": "ann", "note": "a secret"})
    for _ in range(2):
        assert (await ledger.erase("ann", KEYS)).locations == ["events/cart/1"] * version
    assert await ledger.load_snapshot("cart") is None
    assert (await ledger.erase("ann", KEYS, checked=["events"])).is_complete
    assert [it.data for it in await ledger.read_stream("cart")] == [{"item": "lamp"}] * version
    assert await ledger.save_snapshot("cart", version, {"items": 1})
    assert (await ledger.load_snapshot("cart")).state == {"items": 1}
    await ledger.close()
    assert b"a secret" not in (tmp_path / "events.db").read_bytes()


@pytest.mark.parametrize(("stream", "id"), [(f"user-{USER}", None), ("cart", f"buy-{USER}")])
async def test_the_subject_in_the_names_of_an_event_is_listed(ledger, stream, id):
    await append(ledger, stream, id, owner=str(USER))
    receipt = await ledger.erase(USER, KEYS, checked=["events"])
    assert ("events/cart/1" in receipt.locations, receipt.events) == (bool(id), not id)
    checked = ["store/ledger", "events/cart"]
    for _ in range(2):
        [location] = (await ledger.erase(USER, KEYS, checked=checked)).locations
        assert location == f"streams/{stream.replace(str(USER), '{subject}')}"
    assert (await ledger.erase(USER, KEYS, checked=[*checked, location])).is_complete


@in_full
async def test_the_runs_that_a_debounced_run_has_joined_are_listed(service):
    runs = [await service.start_workflow(digest, it, id=f"run-{n}") for n, it in enumerate("xyz")]
    await runs[0].send("news", "a secret")
    await skip_time(service, 60)
    await runs[0].result()
    for _ in range(2):
        locations = (await service.erase("x", KEYS)).locations
        assert sorted(locations) == ["journal/run-1", "journal/run-2"]
    assert (await service.erase("x", KEYS, confirmed=locations)).is_complete


@pytest.mark.parametrize("key", ["ann/diagnosis", "ann/2030/diagnosis"])
async def test_deleted_keys_leave_the_log_and_the_folders_of_a_file_store(service, tmp_path, key):
    async with service.transaction() as tx:
        tx.on("rows").execute("CREATE TABLE doc (id TEXT PRIMARY KEY, subject) WITHOUT ROWID")
        tx.on("rows").execute("INSERT INTO doc VALUES (?, 'ann')", [key])
        tx.on("files").put(f"docs/{key}", "a text")
    assert (await service.erase("ann", {"rows": "doc.id", "files": "docs/{}"})).is_complete
    files = list((tmp_path / "files").rglob("*"))
    assert not any(it.name == "ann" for it in files)
    assert not any(b"diagnosis" in it.read_bytes() for it in files if it.is_file())


async def test_the_subject_in_the_fencing_tokens_of_a_file_store_is_listed(service, postgres):
    locks = PostgresLockManager(postgres.database_with("SELECT 1"))
    stores = {name: type(it)(it._path) for name, it in service.stores.items()}
    async with locks, CoordinationService(stores, journal="memory:", lock_manager=locks) as other:
        async with other.transaction(consistency_level="strong") as tx:
            tx.on("files").delete("people/ann")
        receipt = await other.erase("ann", KEYS, confirmed=["journal"])
    assert receipt.locations == ["store/files/fencing_tokens.log"]


@pytest.mark.parametrize("id", [7, 7_000_000_000])
@in_full
async def test_a_record_that_has_only_the_persons_id_is_listed(service, id):
    await execute(service, ("INSERT INTO customer VALUES (?, 'ann', NULL)", id))
    async with service.transaction("metadata", metadata={"customerId": id}) as tx:
        tx.on("files").put("letter", "a secret")
    await run(service, "arguments", user={"customer": str(id)})
    await run(service, "quantity", quantity=id)
    expected = {"journal/metadata", "journal/arguments", *["journal/quantity"] * (id > 7)}
    for _ in range(2):
        assert set((await service.erase("ann", KEYS)).locations) == expected


async def test_a_function_in_a_writing_statement_is_listed(postgres):
    database = postgres.database_with(
        "CREATE TABLE customer (id serial PRIMARY KEY, subject text); CREATE TABLE log (t text); "
        "CREATE FUNCTION keep(text) RETURNS text LANGUAGE sql AS "
        "'INSERT INTO log VALUES ($1) RETURNING t'"
    )
    async with CoordinationService({"rows": PostgresStore(database)}, journal="memory:") as service:
        await execute(service, ("INSERT INTO customer (subject) VALUES (keep($1))", "ann"))
        await execute(service, ("INSERT INTO customer (subject) VALUES (lower($1))", "bob"))
        locations = ["store/rows/log", "store/rows/unknown"]
        assert (await service.erase("ann", KEYS)).locations == locations
        assert (await service.erase("bob", KEYS)).is_complete
        distinct = "SELECT DISTINCT ON (id) keep($1) FROM customer"
        await execute(service, (distinct, "carl"))
        assert (await service.erase("carl", KEYS)).locations == ["store/rows/unknown"]


@pytest.mark.parametrize(
    ("statement", "locations"),
    [
        ("INSERT INTO customer VALUES (8, 'bob', ?)", []),
        ("INSERT INTO customer (user_id, subject, id) VALUES (?, 'bob', 8)", []),
        ("UPDATE customer SET user_id = user_id + ? WHERE id = 8", []),
        (
            "UPDATE stock SET count = (SELECT count(*) FROM customer) WHERE id = ?",
            ["journal/other"],
        ),
        ("INSERT OR IGNORE INTO customer VALUES (?, 'bob', NULL)", ["journal/other"]),
    ],
)
async def test_a_number_that_equals_the_persons_id_removes_nothing(service, statement, locations):
    await add_ann(service)
    async with service.transaction("own") as tx:
        tx.on("rows").executemany("UPDATE customer SET user_id = ? WHERE id = ?", [[1, 7]])
    async with service.transaction("other") as tx:
        tx.on("rows").execute(statement, [7])
    assert (await service.erase("ann", KEYS)).locations == locations
    assert await service.describe("other") and not await service.describe("own")


async def test_a_draft_with_a_number_that_equals_the_persons_id_is_kept(service):
    await add_ann(service)
    for title, values in (("other", [7, 8]), ("own", [8, 7])):
        draft, update = service.draft(title), "UPDATE customer SET user_id = ? WHERE id = ?"
        await draft.add(lambda tx, values=values: tx.on("rows").execute(update, values))  # noqa: B023
        await draft.propose("editors")
    await service.erase("ann", KEYS)
    assert [it.title for it in await service.drafts("editors")] == ["other"]


@pytest.mark.parametrize("subject", [77, "77"])
@in_full
async def test_a_short_number_is_as_ambiguous_in_a_string(service, subject):
    await run(service, "other", user={"room": "77"})
    assert (await service.erase(subject, KEYS)).locations == ["journal/other"]


async def test_an_operation_id_that_starts_with_the_requests_id_is_searched(service):
    async with service.transaction("order") as tx:
        tx.on("files").put("letter", "a secret", operation_id="order-for-ann")
    assert (await service.erase("ann", KEYS)).locations == ["journal/order"]


@pytest.mark.parametrize("is_deleted", [False, True])
@in_full
async def test_a_draft_of_a_confirmed_run_is_listed(service, is_deleted):
    await (await service.start_workflow(propose, "for ann", "a secret", id="run")).result()
    if is_deleted:
        await execute(
            service, *[(f"DELETE FROM unanimity_{it}",) for it in ("drafts", "draft_parts")]
        )
    [location] = (await service.erase("ann", KEYS, confirmed=["journal/run"])).locations
    receipt = await service.erase("ann", KEYS, confirmed=[location])
    assert receipt.locations == ["store/files/letter"]
    assert "a secret" not in (await service.history()).to_json()


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("json(?)", '{"pin":   "abcd"}'),
        ("trim(?)", " abcd"),
        ("hex(?)", "abcd"),
        ("?", "abcd " * 300),
        ("?", "4155550123"),
        ("?", b"abcd"),
        ("?", 0.5),
    ],
    ids=["json", "trimmed", "encoded", "long", "digits", "bytes", "float"],
)
@pytest.mark.sampled(every=4)
async def test_a_row_that_was_never_seen_by_its_link_is_listed(service, expression, value):
    await execute(service, ("CREATE TABLE note (n INTEGER PRIMARY KEY, owner, state, body)",))
    await add_ann(service, (f"INSERT INTO note VALUES (1, 'ann', 'open', {expression})", value))
    await execute(service, ("UPDATE note SET owner = NULL, state = 'done'",))
    assert (await service.erase("ann", KEYS)).locations == ["store/rows/note"]


@pytest.mark.parametrize("action", ["SET NULL", "CASCADE"])
@pytest.mark.sampled(every=2)
async def test_rows_are_found_before_a_foreign_key_changes_them(postgres, action):
    database = postgres.database_with(
        "CREATE TABLE customer (id int PRIMARY KEY, subject text); "
        f"CREATE TABLE card (holder int REFERENCES customer ON DELETE {action}, data jsonb); "
        "INSERT INTO card VALUES (NULL, '1')"
    )
    async with CoordinationService({"rows": PostgresStore(database)}, journal="memory:") as service:
        await execute(
            service,
            ("INSERT INTO customer VALUES (7, 'ann')",),
            ("INSERT INTO card VALUES (7, $1::text::jsonb)", '{"pin":"abcd","n":1}'),
        )
        if action == "SET NULL":
            assert (await service.erase("ann", KEYS)).locations == ["store/rows/card"]
            await execute(service, ("DELETE FROM card WHERE data <> '1'",))
        assert (await service.erase("ann", KEYS)).is_complete


async def test_a_deleted_row_without_ascii_text_is_not_listed(service):
    await add_ann(service, ("INSERT INTO customer_address VALUES (1, 'ann', ?)", "東京 Ж"))
    await service.erase("ann", KEYS)
    await execute(service, ("DELETE FROM customer_address WHERE id = 1",))
    await execute(service, ("INSERT INTO customer_address VALUES (2, 'ann', ?)", "大阪"))
    await execute(service, ("DELETE FROM customer_address WHERE id = 2",))
    assert (await service.erase("ann", KEYS)).is_complete


async def test_a_renamed_table_is_listed(service):
    await add_ann(service, ("INSERT INTO card VALUES (1, 'ann', 'abcd')",))
    await execute(service, ("ALTER TABLE card RENAME TO old",), (TABLES[2],))
    assert (await service.erase("ann", KEYS)).locations == ["store/rows/old"]


@pytest.mark.parametrize("answer", ["checked", "confirmed"])
@pytest.mark.sampled(every=2)
async def test_free_space_is_listed_only_if_vacuum_may_change_rowids(service, tmp_path, answer):
    await execute(
        service,
        ("CREATE TABLE tag (name TEXT PRIMARY KEY)",),
        ("INSERT INTO tag (rowid, name) VALUES (5, 'tea')",),
        ("CREATE TABLE log (line)",),
        ("INSERT INTO log VALUES ('first'), ('second')",),
    )
    assert (await service.erase("ann", KEYS)).is_complete
    rowids = "SELECT rowid FROM tag UNION ALL SELECT rowid FROM log"
    assert [it["rowid"] for it in await service.stores["rows"].fetch(rowids)] == [5, 1, 2]
    await execute(service, ("DELETE FROM log WHERE rowid = 1",))
    assert (await service.erase("ann", KEYS)).locations == ["vacuum/rows"]
    assert (await service.erase("ann", KEYS, **{answer: ["vacuum/rows"]})).is_complete


async def test_the_key_of_a_row_without_a_subject_is_listed_once_the_row_is_gone(service):
    keys = KEYS | {"files": "customers/{}.txt"}
    async with service.transaction() as tx:
        tx.on("rows").execute("INSERT INTO customer VALUES (7, 'ann', NULL)")
        tx.on("files").put("customers/7.txt", "a secret")
    await execute(service, ("UPDATE customer SET subject = NULL",))
    assert "store/rows/7" in (await service.erase("ann", keys)).locations
    await execute(service, ("DELETE FROM customer",))
    assert (await service.erase("ann", keys)).locations == ["store/files/customers/7.txt"]


@pytest.mark.parametrize(
    ("id", "key", "value", "is_listed"),
    [
        ("tea", "thumbs/tea.png", "", True),
        ("tea", "thumbs/teapot.png", "green tea", False),
        ("c-1234", "letter", "about c-1234.", True),
        ("7", "customers/7/photo.png", "", True),
        ("7", "orders/7/photo.png", "7", False),
        (USER.hex, "letter", f"?next=%2F{USER}", True),
    ],
)
@pytest.mark.sampled(every=3)
async def test_an_id_in_a_key_or_a_text_is_listed(service, id, key, value, is_listed):
    await execute(service, ("CREATE TABLE customers (id TEXT PRIMARY KEY, subject)",))
    await execute(service, ("INSERT INTO customers VALUES (?, 'ann')", id))
    async with service.transaction("other") as tx:
        tx.on("files").put(key, value)
    receipt = await service.erase("ann", {"rows": "customers.id"})
    assert receipt.locations == ["journal/other"] * is_listed


@pytest.mark.parametrize(
    ("table", "column"),
    [
        ("addresses", "address_id"),
        ("shop_entries", "entry_id"),
        ("people", "payer REFERENCES people"),
    ],
)
@pytest.mark.sampled(every=2)
async def test_a_column_that_refers_to_the_table_is_recognized(service, table, column):
    await execute(
        service,
        (f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, subject)",),
        (f"CREATE TABLE visit (n INTEGER PRIMARY KEY, {column})",),
    )
    await execute(service, (f"INSERT INTO {table} VALUES (7, 'ann')",))
    async with service.transaction("visit") as tx:
        tx.on("rows").execute("INSERT INTO visit VALUES (1, ?)", [7])
    assert (await service.erase("ann", {"rows": f"{table}.id"})).locations == [
        "store/rows/visit",
        "journal/visit",
    ]


@pytest.mark.parametrize("condition", ["NOT id = ?", "id <> ?", "NOT (id IN (?) OR 0)"])
@pytest.mark.parametrize("id", [7, 7_000_000_000])
@pytest.mark.sampled(every=5)
async def test_a_statement_that_excludes_the_persons_row_is_kept(service, condition, id):
    await execute(service, ("INSERT INTO customer VALUES (?, 'ann', NULL)", id))
    async with service.transaction("other") as tx:
        tx.on("rows").execute(f"UPDATE customer SET user_id = 1 WHERE {condition}", [id])
    await service.erase("ann", KEYS)
    assert await service.describe("other")


async def test_a_short_number_in_a_column_named_like_the_subjects_is_certain(service):
    await execute(service, ("INSERT INTO customer (id, user_id) VALUES (1, ?)", 7))
    await execute(service, ("UPDATE customer SET subject = 'x' WHERE user_id = 7",))
    receipt = await service.erase(7, KEYS, column="user_id")
    assert receipt.is_complete and receipt.journal >= 2


async def test_what_a_compensation_has_written_is_listed(service):
    step = {"store": "rows", "type": "execute"}
    undo = {"type": "execute", "statement": "INSERT INTO card (pin) VALUES ('abcd')"}
    operations = [
        {**step, "statement": "INSERT INTO customer VALUES (7, 'ann', 0)", "compensation": undo},
        {**step, "statement": "INSERT INTO stock VALUES (100, 1)", "compensation": None},
    ]
    kind = CoordinationType.SAGA_ORCHESTRATION
    await service.coordinate_transaction(CoordinationRequest("saga", kind, ["rows"], operations))
    assert (await service.erase("ann", KEYS)).locations == ["store/rows/card"]


@pytest.mark.parametrize("subject", ["ann", USER])
@pytest.mark.parametrize("text", ['{{"to": "dear\\n{}"}}\n{{}}', "?next=%2Fusers%2F{}"])
@pytest.mark.sampled(every=3)
@in_full
async def test_a_subject_after_an_escape_is_found(service, subject, text):
    async with service.transaction() as tx:
        tx.on("files").put("letter", text.format(subject))
    receipt = await service.erase(subject, KEYS, confirmed=["journal"])
    assert receipt.locations == ["store/files/letter"]


@pytest.mark.parametrize("subject", ["Zoë O'Neil", 'Ann "A" Lee'])
@in_full
async def test_a_subject_in_nested_json_is_found(service, subject):
    text = json.dumps({"by": subject})
    for depth in (2, 3):
        text = json.dumps({"by": text})
        async with service.transaction() as tx:
            tx.on("files").put(f"depth-{depth}", text)
    locations = (await service.erase(subject, KEYS)).locations
    assert sorted(locations) == ["store/files/depth-2", "store/files/depth-3"]


async def test_an_empty_folder_that_is_named_after_an_id_is_removed(service, tmp_path):
    await add_ann(service)
    async with service.transaction() as tx:
        tx.on("files").put("customers/7/name.txt", "a secret")
    await service.erase("ann", KEYS | {"files": "customers/{}/name.txt"})
    assert list((tmp_path / "files" / "customers").iterdir()) == []


@pytest.fixture(params=[True, False], ids=["history", "no history"])
async def memory(request, tmp_path):
    rows, journal = SqliteStore(tmp_path / "facts.db"), tmp_path / "memory.db"
    async with Memory(rows, journal=journal, history=request.param, graph=True) as memory:
        yield memory


def has_secret(folder):
    # Closing a database's file in this process would release SQLite's locks on it.
    return subprocess.run(["grep", "-rqs", "-D", "skip", "a secret", folder]).returncode == 0


@pytest.mark.sampled(every=2)
async def test_a_fact_that_has_lost_its_subject_is_listed(memory):
    await memory.remember("home", "a secret", subject="ann")
    await memory.put("home", "a newer secret")
    assert (await memory.erase("ann")).locations == ["store/rows/home"]


@pytest.mark.parametrize("forgotten", ["home", "summary"])
@pytest.mark.sampled(every=3)
async def test_a_forgotten_derived_fact_leaves_the_journal(memory, tmp_path, forgotten):
    await memory.remember("home", "Rome", subject="ann")
    await memory.remember("summary", "Italy", derived_from=["home"])
    await memory.remember("digest", "a secret", derived_from=["summary"])
    await memory.forget(forgotten)
    assert (await memory.erase("ann")).is_complete
    assert not has_secret(tmp_path)


@pytest.mark.sampled(every=2)
async def test_a_forgotten_fact_with_the_subject_in_its_metadata_is_erased(memory, tmp_path):
    await memory.remember("note", "a secret", metadata={"by": "ann"})
    assert (await memory.erase("ann")).locations == ["store/rows/note"]
    await memory.forget("note")
    assert (await memory.erase("ann")).is_complete
    assert not has_secret(tmp_path)


@pytest.mark.parametrize("memory", [True], indirect=True)
async def test_the_history_of_someone_who_reuses_an_id_is_kept(memory, tmp_path):
    for subject, text in ("carl", "Bern"), ("ann", "a secret"):
        await memory.remember("home", text, subject=subject)
        await memory.forget("home")
    await memory.remember("home", "Oslo", subject="bob")
    await memory.revise("home", "Bergen")
    await memory.remember("summary", "Norway", derived_from=["home"])
    assert (await memory.erase("ann")).is_complete
    assert [it.text for it in await memory.history("home")] == ["Oslo", "Bergen"]
    assert [len(await memory.changes(id)) for id in ("home", "summary")] == [4, 1]
    assert not has_secret(tmp_path)


@pytest.mark.parametrize("memory", [True], indirect=True)
async def test_versions_that_a_revert_has_restored_are_erased(memory, tmp_path):
    await memory.remember("home", "a secret", subject="ann")
    await memory.put("home", "Bern")
    await memory.put("home", "Oslo", subject="bob")
    await memory.forget("home")
    await memory.revert((await memory.changes("home", limit=1))[0].id)
    assert (await memory.erase("ann")).is_complete
    assert not has_secret(tmp_path)


@pytest.mark.parametrize("history", [False, True])
@pytest.mark.parametrize("is_listed", [False, True])
async def test_the_new_chunks_of_a_persons_document_are_erased(tmp_path, history, is_listed):
    store = SqliteStore(tmp_path / "m.db")
    async with Memory(store, journal=tmp_path / "j.db", history=history) as memory:
        await memory.put_document("cv.pdf", ["passport 111"], subject="ann")
        await memory.put_document("cv.pdf", ["passport 222"])
        if is_listed:
            assert (await memory.erase("ann")).locations[0].startswith("store/rows/cv.pdf")
        await memory.put_document("cv.pdf", [])
        assert (await memory.erase("ann")).is_complete
    files = [it for it in tmp_path.iterdir() if it.is_file()]
    assert [it.name for it in files if b"passport" in it.read_bytes()] == []


async def test_a_history_loses_the_chunks_that_a_persons_document_replaced(tmp_path):
    store = SqliteStore(tmp_path / "m.db")
    async with Memory(store, journal=tmp_path / "j.db", history=True) as memory:
        await memory.put_document("cv.pdf", ["passport 111"])
        await memory.put_document("cv.pdf", ["passport 222"], subject="ann")
        assert (await memory.erase("ann")).is_complete
    files = [it for it in tmp_path.iterdir() if it.is_file()]
    assert [it.name for it in files if b"passport" in it.read_bytes()] == []


async def test_a_deleted_derived_fact_leaves_the_journal_after_the_log_was_pruned(tmp_path):
    store = SqliteStore(tmp_path / "m.db")
    async with Memory(store, journal=tmp_path / "j.db", graph=True, history=True) as memory:
        await memory.remember("a", "Saw a doctor", subject="ann")
        await memory.remember("summary", "Has diabetes", derived_from=["a"])
        await memory.forget("a")
        await memory.prune_changes(before=datetime.now(timezone.utc))
        assert (await memory.erase("ann")).is_complete
        assert "diabetes" not in (await memory.service.history()).to_json()


@pytest.mark.parametrize("owners", [("ann", "bob"), ("bob", "ann")])
async def test_another_owner_of_a_documents_name_keeps_their_history(tmp_path, owners):
    store = SqliteStore(tmp_path / "m.db")
    async with Memory(store, journal="memory:", graph=True, history=True) as memory:
        await memory.remember("other", "A fact")
        for owner in owners:
            await memory.put_document("cv.md", ["A heading", f"About {owner}"], subject=owner)
            await memory.remember(owner[::-1], "first", derived_from=["cv.md", "other"])
            await memory.put_document("cv.md", [])
            await memory.revise(owner[::-1], "second", derived_from=["other"])
        assert (await memory.erase("ann")).is_complete
        assert [it.text for it in await memory.history("bob")] == ["first", "second"]
        assert [it.text for it in await memory.history("nna")] == ["second"]


async def test_a_fact_that_loses_its_source_in_its_own_transaction_is_listed(tmp_path):
    store = SqliteStore(tmp_path / "m.db")
    async with Memory(store, journal="memory:", graph=True, history=True) as memory:
        await memory.remember("a", "Saw a doctor", subject="ann")
        await memory.remember("b", "Is a vegan", subject="bob")
        async with memory.service.transaction() as tx:
            await memory.remember("menu", "Has diabetes", derived_from=["a", "b"], tx=tx)
            await memory.forget("a", tx=tx)
        assert (await memory.erase("ann")).locations == ["store/rows/menu"]
