"""Generates people's histories with a unique marker in each piece of data, and finds the markers.

Many people share one journal, so that a history is cheap, and each is a bystander of the others'
erasures. Run as a program, this erases one person, for tests that kill the erasure.
"""

from __future__ import annotations

import asyncio
import json
import re
import sqlite3
import subprocess
import sys
from collections import defaultdict
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from random import Random
from typing import Any, TypedDict
from uuid import UUID

from clusters.cluster_service import ClusterService
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    FileStore,
    Participant,
    Saga,
    SqliteStore,
    durable,
)
from unanimity._coordination.internals import Internals
from unanimity._engine import schedule_id
from unanimity.aggregates import Aggregates, event
from unanimity.memory import Memory
from waiting import PATIENCE, until

MARKER = r"canary[0-9]+x[0-9]+z"
SHOP_KEYS = {"rows": "customer.id", "files": "customers/{}.txt"}
TABLES = ("address", "customer_address", "old_customer", "customers", "customer_history", "Cus tom")


@dataclass
class Visitor:
    user: Any


@dataclass
class Person:
    number: int
    subject: str | UUID | int
    random: Random
    has_memory: bool
    pieces: int = 0
    ways: list[str] = field(default_factory=list)
    checked: set[str] = field(default_factory=set)
    confirmed: set[str] = field(default_factory=set)
    unlinked: set[str] = field(default_factory=set)
    rows: int = 0

    def marker(self) -> str:
        self.pieces += 1
        return f"canary{self.number}x{self.pieces}z"

    def owns(self, text: str) -> bool:
        return f"canary{self.number}x" in text

    def new_id(self) -> str:
        self.pieces += 1
        return f"h{self.number}n{self.pieces}"

    def new_row_id(self) -> str:
        """Half of the ids are short numbers, which other people have as quantities."""
        self.rows += 1
        return self.random.choice([self.new_id(), str(1000 + 20 * self.number + self.rows)])

    def scalar(self) -> Any:
        """The subject in a form that SQLite can store."""
        subject = self.subject
        forms = [subject, str(subject), str(subject).encode(), json.dumps({"by": str(subject)})]
        if isinstance(subject, UUID):
            forms += [subject.hex, subject.bytes, str(subject).upper()]
        return self.random.choice([*forms, f"written by {subject}."])

    def value(self) -> Any:
        """The subject in any form."""
        it = self.scalar()
        return self.random.choice([it, [0.5, (it,)], {"for": {it}}, {"subject": it}, Visitor(it)])


def new_person(number: int, random: Random, has_memory: bool | None = None) -> Person:
    has_memory = random.random() < 0.3 if has_memory is None else has_memory
    subjects: list[Any] = [f"user{number}", f"p{number}@example.org", f"Zo\u00eb{number}O'Neil"]
    subjects += [UUID(int=random.getrandbits(128)), str(70_000 + number)]
    if not has_memory:
        subjects += [70_000 + number, 10**12 + number]
    return Person(number, random.choice(subjects), random, has_memory)


class Ledger:
    """A projection that keeps a file for each stream."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(exist_ok=True)

    def apply_event(self, event: Any) -> None:
        with (self.folder / event.stream_id).open("a", encoding="utf-8") as file:
            file.write(repr(event.data))


class Account:
    @event("opened")
    def __init__(self, owner: Any) -> None:
        self.owner, self.street = owner, ""

    @event("moved")
    def move(self, street: str) -> None:
        self.street = street


@durable.step(max_retries=0)
async def fail(message: str) -> None:
    raise LookupError(message)


@durable.step
async def echo(value: Any) -> Any:
    return value


_UNRECORDED: dict[str, Any] = {}


def _fail_with_cause(token: str) -> None:
    """Only the traceback has the message."""
    try:
        raise LookupError(_UNRECORDED.pop(token))
    except LookupError as error:
        raise RuntimeError("the lookup failed") from error


@durable.step(max_retries=1)
async def fail_once(token: str) -> None:
    if token in _UNRECORDED:
        _fail_with_cause(token)


@durable.workflow(key="key", debounce_seconds=0.2)
async def digest(key: str, who: Any) -> None:
    pass


async def _write_letter(tx: Any, text: str) -> None:
    tx.on("files").put(f"letters/{text[6:-1]}", text)


async def _draft_letter(text: str) -> None:
    draft = durable.Draft("A letter")
    await draft.add(_write_letter, text)
    await draft.apply()


@durable.workflow
async def ask_agent(token: str, who: Any) -> None:
    await _UNRECORDED["agent"].run(_UNRECORDED[token])


@durable.workflow
async def child(text: str, depth: int) -> None:
    if depth:
        await child(text, depth - 1)
    else:
        async with durable.transaction() as tx:
            tx.on("files").put(f"letters/{text[6:-1]}", text)


@durable.workflow
async def visit(where: str, token: str, secret: str, who: Any = None, customer: Any = None) -> None:
    """Put the subject into one part of a history. Only `who` puts it into the arguments."""
    value = _UNRECORDED.get(token)
    if where == "step":
        await echo(value)
    elif where == "large value":
        await echo(["a long text " * 100, secret])
        await echo(["a long text " * 100, secret, value])
    elif where == "stream":
        await durable.publish("progress", value)
    elif where == "caught error":
        with suppress(LookupError):
            await fail(value)
    elif where == "error":
        raise LookupError(value)
    elif where == "traceback of an error":
        _fail_with_cause(token)
    elif where == "traceback of a retried error":
        await fail_once(token)
    elif where == "draft":
        await _draft_letter(secret)
    elif where == "message":
        await durable.receive("go")
    elif where == "children":
        await child(secret, 1)
    elif where == "generation":
        await durable.continue_as_new(visit, "nowhere", token, secret, value)


@durable.workflow
async def serve(where: str, served: int = 0, last: str = "") -> None:
    """Pass on the text of a message, and delete the history that has the message."""
    if served:
        return
    _, text = await durable.receive("order")
    if where == "transaction":
        async with durable.transaction() as tx:
            await _write_letter(tx, text)
    elif where == "start":
        async with durable.transaction() as tx:
            tx.start_workflow(visit, "nowhere", "", text, id=f"after{text[6:-1]}")
    elif where == "child":
        await child(text, 1)
    elif where == "named child":
        await child.options(id=f"child{text[6:-1]}")(text, 0)
    elif where == "draft":
        await _draft_letter(text)
    elif where == "stream":
        await durable.publish("letters", text)
    await durable.continue_as_new(serve, where, 1, text * (where == "arguments"))


@durable.workflow(key="key", replace=True)
async def refresh(key: str, text: str) -> None:
    if text:
        await child(text, 0)
        await durable.receive("go")
        await durable.receive("never")


@durable.workflow
async def remind(at: datetime, who: Any, text: str) -> None:
    pass


@durable.step
async def store_fact(text: str) -> None:
    memory, id, subject = _UNRECORDED.pop(text)
    await memory.put(id, text, subject=subject)


@durable.workflow
async def ingest(text: str) -> None:
    await store_fact(text)


async def store_unrecorded(world: World, id: str, text: str, subject: str) -> None:
    """Store a fact from a run whose history has only the text."""
    _UNRECORDED[text] = world.memory, id, subject
    await (await world.service.start_workflow(ingest, text)).result(PATIENCE)


async def _look_up(request: Any) -> None:
    if request.transaction_id in _UNRECORDED:
        _fail_with_cause(request.transaction_id)


def _embed(texts: list[str]) -> list[list[float]]:
    return [[1.0, len(text)] for text in texts]


def markers_in(texts: dict[str, str]) -> dict[str, set[str]]:
    return {name: it for name, text in texts.items() if (it := set(re.findall(MARKER, text)))}


def drafts_in(record: str, texts: dict[str, str]) -> list[str]:
    """Return the content of the drafts that a record refers to."""
    return [texts.get(f"drafts/{id}", "") for id in set(re.findall("[0-9a-f]{32}", record))]


class World:
    """A service with a shop and a memory."""

    def __init__(
        self, folder: Path, journal: str | int, postgres: Any = None, has_agents: bool = False
    ) -> None:
        """`journal` is an address, or the port of a cluster's node."""
        self.folder, self.journal, self._postgres = folder, journal, postgres
        with closing(sqlite3.connect(folder / "rows.db")) as rows:
            create = "CREATE TABLE IF NOT EXISTS"
            columns = "id TEXT PRIMARY KEY, subject, text, visits"
            rows.execute(f"{create} customer ({columns}) WITHOUT ROWID")
            for table in TABLES:
                rows.execute(f'{create} "{table}" (n INTEGER PRIMARY KEY, owner, text)')
        self.rows, self.facts = SqliteStore(folder / "rows.db"), SqliteStore(folder / "facts.db")
        self.ledger = Ledger(folder / "ledger")
        stores = {"rows": self.rows, "facts": self.facts, "files": FileStore(folder / "files")}
        stores["ledger"], more = (
            self.ledger,
            {"workflows": [visit, child, serve, refresh, remind, digest, ask_agent, ingest]},
        )
        stores["desk"] = desk = Participant("desk")
        desk.operation("look up")(_look_up)
        if has_agents:
            stores["vectors"] = SqliteStore(folder / "vectors.db")
        if isinstance(journal, int):
            self.service: CoordinationService = ClusterService(stores, folder, journal, **more)
        else:
            self.service = CoordinationService(stores, journal=journal, **more)
        more = {"vectors": stores["vectors"], "embed": _embed} if has_agents else {}
        self.memory = Memory(self.facts, service=self.service, history=True, graph=True, **more)
        self.agents = _agents_of(self.memory) if has_agents else None

    async def __aenter__(self) -> World:
        await self.service.start()
        await self.memory.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.service.close()

    async def live(self, person: Person, ways: list[Any] | None = None) -> None:
        """Store the person's data in some random ways."""
        known = MEMORY_WAYS + AGENT_WAYS * bool(self.agents) if person.has_memory else SHOP_WAYS
        for way in ways or person.random.choices(known, k=person.random.randint(1, 4)):
            person.ways.append(way.__name__)
            await way(self, person)

    async def until_quiet(self) -> None:
        waiting: list[str] = []

        async def is_quiet() -> bool:
            if waiting and not (await self.service.describe(waiting[0])).completed_at:
                return False
            history = await self.service.history(limit=100_000)
            waiting[:] = (it.coordination_id for it in history if not it.completed_at)
            return not waiting

        await until(is_quiet, "all coordinations have finished")

    async def erase(self, person: Person) -> Any:
        keys = self.memory.keys if person.has_memory else SHOP_KEYS
        reviewed = {"checked": person.checked, "confirmed": person.confirmed}
        receipt = await self.service.erase(person.subject, keys, patience=PATIENCE, **reviewed)
        assert not re.search(MARKER, receipt.to_json())
        return receipt

    async def record(self, id: str) -> str:
        """Everything that the journal returns for a coordination."""
        internals = Internals(self.service)
        row = await internals.call_engine(lambda engine, future: engine.describe(id, future))
        is_run = row and "unanimity.workflow" in row["metadata"]
        return f"{row} {is_run and await internals.run_records(id)}"

    async def records(self, ids: list[str]) -> dict[str, str]:
        """Return the records of some coordinations, by location."""
        records = await asyncio.gather(*map(self.record, ids))
        return {f"journal/{id}": record for id, record in zip(ids, records, strict=True)}

    async def rows_by_location(self) -> dict[str, str]:
        """Return the rows of each table, and of each draft."""
        texts: dict[str, str] = defaultdict(str)
        for name, store in (("rows", self.rows), ("facts", self.facts)):
            for table in await store.fetch("SELECT name FROM sqlite_master WHERE type = 'table'"):
                for row in await store.fetch(f'SELECT * FROM "{table["name"]}"'):
                    location = f"store/{name}/{table['name']}"
                    if "draft" in table["name"]:
                        location = f"drafts/{row.get('draft') or row['id']}"
                    elif table["name"] == "memory":
                        location = f"store/{name}/{row['id']}"
                    texts[location] += repr(row)
        return texts

    async def markers(self) -> dict[str, set[str]]:
        """Return the markers in each location."""
        return markers_in(await self.texts())

    async def texts(self) -> dict[str, str]:
        """Return the content of each location, named as in a receipt."""
        texts = await self.rows_by_location()
        for path in (self.folder / "files").rglob("*"):
            key = path.relative_to(self.folder / "files").as_posix()
            if path.is_file() and not key.startswith(".unanimity"):
                texts[f"store/files/{key}"] = repr(path.read_bytes())
        for path in self.ledger.folder.iterdir():
            texts["store/ledger/projection"] += path.read_text(encoding="utf-8")
            for it in await self.service.read_stream(path.name):
                texts[f"events/{path.name}/{it.version}"] = repr(it.data)
            if snapshot := await self.service.load_snapshot(path.name):
                texts[f"events/{path.name}/snapshot"] = repr(snapshot.state)
        ids = [it.coordination_id for it in await self.service.history(limit=100_000)]
        return texts | await self.records(
            ids + [schedule_id(it.id) for it in await self.service.schedules()]
        )

    def stored_markers(self) -> dict[str, set[str]]:
        """Return the markers in the bytes of each file, and in a dump of the server."""
        # Closing a journal's file in this process would release SQLite's locks on it. A node keeps
        # removed data until its next snapshot.
        command = ["grep", "-rsaoE", "-D", "skip", "--exclude-dir=node", MARKER, "."]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        found = defaultdict(set)
        for line in done.stdout.splitlines():
            file, _, marker = line.rpartition(":")
            found[file].add(marker)
        if self._postgres is not None:
            server, database = self._postgres
            select = (
                "SELECT schemaname || '.' || tablename, "
                "translate(query_to_xml(format('TABLE %I.%I', schemaname, tablename), "
                "true, true, '')::text, chr(10), ' ') "
                "FROM pg_tables WHERE schemaname NOT IN ('pg_catalog', 'information_schema')"
            )
            for table, *content in server.query(database, select):
                found[f"postgres {table}"] = set(re.findall(MARKER, str(content)))
        return found

    def logged_keys(self) -> str:
        """Return the content of the file store's log."""
        log = self.folder / "files" / ".unanimity" / "transactions.log"
        return "".join(it.read_bytes().strip(b"\0").decode("latin-1") for it in log.glob("*.log"))

    async def follow_advice(self, person: Person, receipt: Any) -> None:
        """Do what an operator would do with each location of a receipt."""
        names = [it.replace("{subject}", str(person.subject)) for it in receipt.locations]
        ids = [it.removeprefix("journal/") for it in names if it.startswith("journal/")]
        texts = await self.rows_by_location() | await self.records(ids)
        for location, unmasked in zip(receipt.locations, names, strict=True):
            kind, _, rest = unmasked.partition("/")
            store, _, name = rest.partition("/")
            is_own = None
            if "unanimity.schedule/" in location:
                for it in await self.service.schedules():
                    if schedule_id(it.id) == rest and it.id.startswith(f"h{person.number}n"):
                        await self.service.get_schedule(it.id).delete()
            elif kind == "journal":
                is_own = person.owns(texts[unmasked] + "".join(drafts_in(texts[unmasked], texts)))
            elif kind == "events":
                is_own = rest.startswith(f"h{person.number}n")
            elif kind == "drafts":
                is_own = person.owns(texts.get(location, ""))
            elif kind == "streams":
                is_own = False
            elif store == "facts" and name.endswith("-node"):
                await self.memory.forget(name)
            elif store == "facts":
                await self.memory.revise(name, "A menu", derived_from=["common"])
            elif store == "ledger":
                for path in self.ledger.folder.glob(f"h{person.number}n*"):
                    path.write_text("")
                is_own = False
            elif store == "files":
                async with self.service.transaction() as tx:
                    tx.on("files").delete(name)
            elif store == "rows" and name in TABLES:
                with closing(sqlite3.connect(self.folder / "rows.db")) as rows, rows:
                    pattern = f"canary{person.number}x%"
                    change = f'DELETE FROM "{name}"'
                    if name not in person.unlinked and person.random.random() < 0.5:
                        # This is not enough, so the next receipt must list the table again.
                        change = f'UPDATE "{name}" SET owner = NULL'
                    person.unlinked.add(name)
                    done = rows.execute(f"{change} WHERE text LIKE ?", [pattern])
                is_own = None if done.rowcount else False
            else:
                assert location in ("bus", "store/desk/unknown"), receipt.left
                is_own = False
            if is_own is not None:
                (person.confirmed if is_own else person.checked).add(location)


def _execute(statement: str, *parameters: Any) -> dict[str, Any]:
    return {"store": "rows", "type": "execute", "statement": statement, "parameters": [*parameters]}


def _other_write(person: Person, owner: Any) -> dict[str, Any]:
    """An operation outside the keys of the erasure."""
    random, table = person.random, person.random.choice(TABLES)
    if random.random() < 0.3:
        key = random.choice(["notes/{}", "customers/{}.txt"]).format(person.new_id())
        marker = person.marker()
        is_bytes = isinstance(owner, bytes)
        value = (
            f"{marker} ".encode() + owner if is_bytes else json.dumps([marker, owner], default=str)
        )
        return {"store": "files", "type": "put", "key": key, "value": value}
    form = random.choice(
        [
            'INSERT INTO "{}" (owner, text) VALUES (?, ?)',
            "/* customer */ insert or replace into [{}] (owner, text) values (?, ?)",
            "WITH customer (a, b) AS (VALUES (?, ?)) INSERT INTO `{}` (owner, text) "
            "SELECT a, b FROM customer",
        ]
    )
    return _execute(form.format(table), owner, person.marker())


async def _coordinate(
    world: World, person: Person, kind: str, operations: list, **more: Any
) -> None:
    if kind.startswith("saga"):
        operations = [{**it, "compensation": None} for it in operations]
    stores = sorted({it["store"] for it in operations})
    request = CoordinationRequest(
        person.new_id(), CoordinationType(kind), stores, operations, **more
    )
    await world.service.coordinate_transaction(request)


async def customer(world: World, person: Person) -> str:
    id, subject, random = person.new_row_id(), person.subject, person.random
    if isinstance(subject, UUID):
        subject = random.choice([subject, subject.hex, subject.bytes])
    visits = 1001 + 20 * random.randrange(20)
    async with world.service.transaction(person.new_id()) as tx:
        names = random.choice(["", "(id, subject, text, visits)"])
        insert = f"INSERT INTO customer {names} VALUES (?, ?, ?, ?)"
        tx.on("rows").execute(insert, [id, subject, person.marker(), visits])
        tx.on("files").put(f"customers/{id}.txt", person.marker())
        if random.random() < 0.5:
            tx.add(**_other_write(person, id))
    async with world.service.transaction(person.new_id()) as tx:
        changes = f"text = '{person.marker()}', visits = visits + {visits}"
        tx.on("rows").execute(f"UPDATE customer SET {changes} WHERE id = '{id}'")
    return id


async def reference(world: World, person: Person) -> None:
    """A record that has only the id of the person's row."""
    id, service, own = await customer(world, person), world.service, person.new_id()
    value = {"customer_id": int(id) if id.isdecimal() else id, "note": person.marker()}
    where = person.random.choice(["metadata", "arguments", "event"])
    if where == "metadata":
        operations = [_other_write(person, None)]
        await _coordinate(world, person, "two_phase_commit", operations, metadata=value)
    elif where == "arguments":
        run = await service.start_workflow(
            visit, "nowhere", own, person.marker(), customer=id, id=own
        )
        await run.result(PATIENCE)
    else:
        await _append(world, person, own, value)


async def coordination(world: World, person: Person) -> None:
    random = person.random
    kinds = ["two_phase_commit", "saga_orchestration", "saga_choreography", "eventual_consistency"]
    kind, metadata = random.choice(kinds), {}
    operations = [_other_write(person, None)]
    if random.random() < 0.3:
        metadata = {"by": person.value(), "note": person.marker()}
    else:
        operations.append(_other_write(person, person.scalar()))
    if kind != "eventual_consistency" and random.random() < 0.3:
        operations.append(
            _execute("INSERT INTO customer VALUES (NULL, NULL, ?, 0)", person.marker())
        )
    await _coordinate(world, person, kind, operations, metadata=metadata)


async def saga(world: World, person: Person) -> None:
    """Only the traceback of a step's first attempt names the person."""
    _UNRECORDED[id := person.new_id()] = f"no account for {person.subject}: {person.marker()}"
    steps = Saga(id)
    steps.step("desk", "look up", {"note": person.marker()}, compensation=None)
    await steps.run(world.service)


async def purchase(world: World, person: Person) -> None:
    """A quantity that equals the number of somebody else."""
    metadata = {"by": person.value(), "quantity": 70_001 + person.number}
    await _coordinate(
        world, person, "two_phase_commit", [_other_write(person, None)], metadata=metadata
    )


async def run(world: World, person: Person) -> None:
    places = ["step", "large value", "stream", "caught error", "error", "message", "generation"]
    places += ["traceback of an error", "traceback of a retried error"]
    in_arguments = ["children", "arguments", "draft"]
    where, id = person.random.choice([*places, *in_arguments, "label"]), person.new_id()
    is_error = "error" in where
    _UNRECORDED[id] = (
        f"no account for {person.subject}: {person.marker()}" if is_error else person.value()
    )
    who = person.value() if where in in_arguments else None
    labels = {"user": str(person.subject)} if where == "label" else {}
    workflow = visit.options(labels=labels | {"note": person.marker()})
    started = await world.service.start_workflow(workflow, where, id, person.marker(), who, id=id)
    if where == "message":
        await started.send("go", [person.value(), person.marker()])
    with suppress(*[Exception] * is_error):
        await started.result(PATIENCE)


async def passed_on(world: World, person: Person) -> None:
    id = person.new_id()
    async with world.service.transaction(person.new_id(), metadata={"by": person.value()}) as tx:
        tx.add(**_other_write(person, None))
        tx.start_workflow(visit, "nowhere", id, person.marker(), id=id)
    await world.service.get_workflow(id).result(PATIENCE)


async def debounced(world: World, person: Person) -> None:
    """The message is forwarded to a run that does not name the person."""
    start, key = world.service.start_workflow, person.new_id()
    first = await start(digest, key, [person.value(), person.marker()], id=person.new_id())
    await first.send("news", person.marker())
    await start(digest, key, None, id=person.new_id())
    await first.send("news", person.marker())


async def continued(world: World, person: Person) -> None:
    """Only a deleted history names the person, unless the run has a label."""
    places = ["transaction", "start", "child", "named child", "draft", "stream", "arguments"]
    labels = {"subject": str(person.subject)} if person.random.random() < 0.5 else {}
    workflow, where = serve.options(labels=labels), person.random.choice(places)
    started = await world.service.start_workflow(workflow, where, id=person.new_id())
    await started.send("order", [person.value(), person.marker()])
    await started.result(PATIENCE)


async def replaced(world: World, person: Person) -> None:
    """A run that only a message links to the person is cancelled by one that has no data."""
    start, key = world.service.start_workflow, person.new_id()
    first = await start(refresh, key, person.marker(), id=person.new_id())
    await first.send("go", [person.value(), person.marker()])

    async def has_received() -> bool:
        return "never" in str(await first.describe())

    await until(has_received, "the run has received the message")
    await (await start(refresh, key, "", id=person.new_id())).result(PATIENCE)


async def schedule(world: World, person: Person) -> None:
    arguments = person.value(), person.marker()
    await world.service.schedule(remind, *arguments, id=person.new_id(), every_seconds=86_400)


async def _append(world: World, person: Person, stream: str, data: dict[str, Any]) -> None:
    kind = CoordinationType.EVENT_SOURCING
    async with world.service.transaction(person.new_id(), coordination_type=kind) as tx:
        tx.add("ledger", "noted", stream=stream, data=data)


async def events(world: World, person: Person) -> None:
    where, stream = person.random.choice(["event", "snapshot", "id"]), person.new_id()
    stream += f"-{person.subject}" * (where == "id")
    first = {"by": person.value()} if where == "event" else {}
    for data in (first, {}):
        await _append(world, person, stream, {**data, "text": person.marker()})
    if where == "snapshot":
        state = {"by": str(person.subject), "text": person.marker()}
        await world.service.save_snapshot(stream, 2, state)


async def aggregate(world: World, person: Person) -> None:
    accounts, id = Aggregates(world.service, Account, "ledger", snapshot_every=2), person.new_id()
    await accounts.add(id, Account([person.scalar(), person.marker()]))
    await accounts.change(id, Account.move, person.marker())


async def draft(world: World, person: Person) -> None:
    async def write(tx: Any) -> None:
        tx.add(**_other_write(person, person.scalar()))

    await _decide(world, person, write)


async def reverted_draft(world: World, person: Person) -> None:
    key, value = f"notes/{person.new_id()}", json.dumps([str(person.subject), person.marker()])

    async def write(tx: Any) -> None:
        tx.on("files").put(key, value)

    await _decide(world, person, write, ["reverting", "reverted"])


async def _decide(world: World, person: Person, function: Any, states: Any = None) -> None:
    draft = world.service.draft("A change")
    await draft.add(function)
    state = person.random.choice(states or ["collecting", "pending", "applied"])
    if state != "collecting":
        proposal = await draft.propose("editors")
        if state != "pending":
            await proposal.approve(by="an editor")
        if state.startswith("revert"):
            inverse = await proposal.revert("editors")
            if state == "reverted":
                await inverse.approve(by="an editor")


async def fact(world: World, person: Person) -> str:
    memory, id, random = world.memory, person.new_id(), person.random
    relations = [(person.marker(), "knows", person.marker())]
    await memory.remember(id, person.marker(), subject=str(person.subject), relations=relations)
    if random.random() < 0.5:
        await memory.revise(id, person.marker(), metadata={"note": person.marker()})
        if random.random() < 0.5:
            [change] = await memory.changes(id, limit=1)
            await memory.revert(change.id)
    return id


async def forgotten_fact(world: World, person: Person) -> None:
    await world.memory.forget(await fact(world, person))


async def derived_fact(world: World, person: Person) -> None:
    memory, sources = world.memory, [await fact(world, person)]
    if person.random.random() < 0.7:
        await memory.put("common", "Soup is served")
        sources.append("common")
    await memory.remember(summary := person.new_id(), person.marker(), derived_from=sources)
    if person.random.random() < 0.5:
        await memory.remember(person.new_id(), person.marker(), derived_from=[summary])


async def drafted_fact(world: World, person: Person) -> None:
    id = await fact(world, person)

    async def revise(tx: Any) -> None:
        await world.memory.revise(id, person.marker(), tx=tx)

    await _decide(world, person, revise, ["collecting", "pending", "applied", "reverted"])


async def document(world: World, person: Person) -> None:
    source, kept = person.new_id(), person.marker()
    for _ in range(2):
        await world.memory.put_document(
            source, [kept, person.marker()], subject=str(person.subject)
        )


class State(TypedDict):
    says: str


def _agents_of(memory: Memory) -> tuple[Any, dict[str, str]]:
    """Return a LangGraph agent, and the subject of each of its threads."""
    from langgraph.graph import START, StateGraph
    from pydantic_ai import Agent

    from unanimity.contrib.langgraph import LangGraphCheckpointer, LangGraphStore
    from unanimity.contrib.pydantic_ai import UnanimityDurability

    if "agent" not in _UNRECORDED:
        _UNRECORDED["agent"] = Agent("test", name="canary", capabilities=[UnanimityDurability()])
    subjects: dict[str, str] = {}
    store = LangGraphStore(memory, subject=lambda namespace: subjects[namespace[1]])

    async def talk(state: State, config: Any) -> State:
        await store.aput(("users", config["configurable"]["thread_id"]), "said", dict(state))
        return state

    talk.__annotations__ = {}
    graph = StateGraph(State).add_node("talk", talk).add_edge(START, "talk")
    checkpointer = LangGraphCheckpointer(memory, subject=subjects.get)
    return graph.compile(checkpointer=checkpointer, store=store), subjects


async def conversation(world: World, person: Person) -> None:
    (agent, subjects), thread = world.agents, person.new_id()
    subjects[thread] = str(person.subject)
    await agent.ainvoke({"says": person.marker()}, {"configurable": {"thread_id": thread}})


async def session(world: World, person: Person) -> None:
    from unanimity.contrib.openai_agents import MemorySession

    session = MemorySession(person.new_id(), world.memory, subject=str(person.subject))
    await session.add_items([{"role": "user", "content": person.marker()}])


async def langchain(world: World, person: Person) -> None:
    from unanimity.contrib.langchain import LangChainStore

    store, subject = LangChainStore(world.memory), str(person.subject)
    await store.aadd_texts([person.marker()], [{"note": person.marker()}], subject=subject)


async def llama_index(world: World, person: Person) -> None:
    """A node has no subject, so only its metadata says whose it is."""
    from llama_index.core.schema import TextNode

    from unanimity.contrib.llama_index import LlamaIndexStore

    fields = {"text": person.marker(), "metadata": {"subject": str(person.subject)}}
    node = TextNode(id_=f"{person.new_id()}-node", embedding=[1.0, 2.0], **fields)
    await LlamaIndexStore(world.memory).async_add([node])


async def pydantic_ai(world: World, person: Person) -> None:
    _UNRECORDED[id := person.new_id()] = person.marker()
    run = await world.service.start_workflow(
        ask_agent, id, [person.value(), person.marker()], id=id
    )
    await run.result(PATIENCE)


SHOP_WAYS = [
    *(customer, reference, coordination, saga, purchase, run, run, run, passed_on),
    *(
        continued,
        continued,
        debounced,
        replaced,
        schedule,
        events,
        aggregate,
        draft,
        reverted_draft,
    ),
]
MEMORY_WAYS = [fact, forgotten_fact, derived_fact, drafted_fact, document, run]
AGENT_WAYS = [conversation, session, langchain, llama_index, pydantic_ai]


async def main(folder: str, journal: str, subject: str, has_memory: str) -> None:
    async with World(Path(folder), int(journal) if journal.isdecimal() else journal) as world:
        await world.erase(Person(0, subject, Random(), bool(has_memory)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
