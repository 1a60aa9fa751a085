"""Ordinary applications get a true, complete receipt from the first call."""

from __future__ import annotations

import asyncio
import subprocess

import pytest

from suite import sized
from unanimity import CoordinationService, PostgresStore, SqliteStore, durable
from unanimity.memory import Memory

FACTS = sized(gate=4, long=400, release=10_000)
PER_CALL = min(FACTS // 2, 100)
PEOPLE = "ann", "bob"
current = {}


def texts_of(call: int) -> list[str]:
    return [f"secret{call % 2} number {call} {it}" for it in range(PER_CALL)]


@durable.step
async def extract(call: int) -> list[str]:
    return texts_of(call)


@durable.transaction
async def store(tx, call: int, chunks: list[str]) -> None:
    await current["memory"].put_document(f"{call}.txt", chunks, subject=PEOPLE[call % 2], tx=tx)


@durable.workflow
async def ingest(call: int) -> None:
    await store(call, await extract(call))


async def chat(memory, call, subject):
    facts = {f"message-{call}-{n}": it for n, it in enumerate(texts_of(call))}
    await asyncio.gather(*(memory.remember(*it, subject=subject) for it in facts.items()))
    await memory.remember(f"summary-{call}", texts_of(call)[0], derived_from=[*facts][:2])
    await memory.forget(next(iter(facts)))


async def documents(memory, call, subject):
    await memory.put_document(f"{call}.txt", [f"secret{call % 2} before signing in"])
    await memory.put_document(f"{call}.txt", texts_of(call), subject=subject)


async def agent(memory, call, subject):
    from langgraph.graph import START, MessagesState, StateGraph

    from unanimity.contrib.langgraph import LangGraphCheckpointer, LangGraphStore

    items, owners = LangGraphStore(memory, subject=lambda it: it[1]), {f"t{call}": subject}

    async def talk(state):
        for number, text in enumerate(texts_of(call)):
            await items.aput(("users", subject), f"{call}-{number}", {"text": text})

    graph = StateGraph(MessagesState).add_node("talk", talk).add_edge(START, "talk")
    compiled = graph.compile(LangGraphCheckpointer(memory, subject=owners.get), store=items)
    config = {"configurable": {"thread_id": f"t{call}"}}
    await compiled.ainvoke({"messages": [("user", texts_of(call)[0])]}, config)
    owners.clear()


async def ingestion(memory, call, subject):
    await (await memory.service.start_workflow(ingest, call, id=f"job-{call}")).result()


async def transactions(memory, call, subject):
    async with memory.service.transaction(f"order-{call}", metadata={"subject": subject}) as tx:
        rows = [(f"item-{call}-{n}", subject, it) for n, it in enumerate(texts_of(call))]
        tx.on("rows").executemany("INSERT INTO items VALUES (?, ?, ?)", rows)


@pytest.mark.integration
async def test_an_agent_whose_role_cannot_add_the_tables_of_owners_keeps_working(postgres):
    role = database = postgres.create_database()
    async with Memory(PostgresStore(postgres.dsn(database)), journal="memory:") as memory:
        await agent(memory, 0, "ann")
    postgres.query(
        database,
        "DROP TABLE memory_checkpoint_owners; REVOKE CREATE ON SCHEMA public FROM PUBLIC; "
        f"CREATE ROLE {role} LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}",
    )
    rows = PostgresStore(f"host=127.0.0.1 port={postgres.port} dbname={database} user={role}")
    async with Memory(rows, journal="memory:") as memory:
        await agent(memory, 1, "bob")
        assert len(await rows.fetch("SELECT DISTINCT thread FROM memory_checkpoints")) == 2


def files_with(text, folder) -> str:
    # Closing a database's file in this process would release SQLite's locks on it.
    command = ["grep", "-rls", "-D", "skip", text, "."]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout


@pytest.mark.parametrize(
    "application",
    [chat, documents, pytest.param(agent, marks=pytest.mark.integration), ingestion, transactions],
)
async def test_the_first_receipt_is_complete_and_true(tmp_path, application, monkeypatch):
    rows, journal = SqliteStore(tmp_path / "rows.db"), tmp_path / "journal.db"
    async with CoordinationService({"rows": rows}, journal=journal, workflows=[ingest]) as service:
        memory = Memory(rows, service=service, history=True, graph=application is chat)
        monkeypatch.setitem(current, "memory", memory)
        await memory.start()
        async with service.transaction() as tx:
            tx.on(rows).execute("CREATE TABLE items (id TEXT PRIMARY KEY, subject, text)")
        for call in range(FACTS // PER_CALL):
            await application(memory, call, PEOPLE[call % 2])
        if application in (chat, documents):
            assert "journal" not in files_with("secret", tmp_path)
        table = "items" if application is transactions else "memory"
        select = f"SELECT * FROM {table} WHERE subject = 'bob' OR text LIKE 'secret1%' ORDER BY id"
        others = await rows.fetch(select)
        assert files_with("secret0", tmp_path)
        assert (await service.erase("ann", {"rows": f"{table}.id"})).left == []
        assert files_with("secret0", tmp_path) == ""
        assert await rows.fetch(select) == others and len(others) == FACTS // 2
