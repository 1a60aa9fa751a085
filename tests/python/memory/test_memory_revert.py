"""Reverting the changes to a memory."""

from __future__ import annotations

from datetime import datetime, timezone

import pytest

from oracles.memory_parts import all_parts, postgres_parts, sqlite_parts, word_counts
from unanimity import InvalidRequest, RevertConflict, SqliteStore
from unanimity.memory import Memory

OPTIONS = {"graph": True, "history": True, "journal": "memory:"}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=[all_parts, postgres_parts])
async def memory(request, tmp_path, postgres):
    async with Memory(**request.param(tmp_path, postgres), embed=word_counts, **OPTIONS) as memory:
        yield memory


# For rules of the memory itself, whose statements the other tests run in PostgreSQL too.
in_sqlite = pytest.mark.parametrize("memory", [all_parts], indirect=True)


async def latest(memory):
    return (await memory.changes(limit=1))[0]


async def test_reverts_in_reverse_order_restore_every_earlier_state(memory):
    async def state():
        return {it.id: it for it in await memory.recall("tea", limit=100)}

    metadata = {"big": 1e23, "$bytes": {"$result": "x"}, "zero": -0.0}
    states = []
    for change in (
        lambda: memory.put_document("d", ["tea", "sea"], subject="ann"),
        lambda: memory.remember("1", "tea", [3, 2, 1], metadata, derived_from=["d"]),
        lambda: memory.revise("1", embedding=[1, 2, 3]),
        lambda: memory.put_document("d", [("tea", {"page": 1}), "tea sea"]),
        lambda: memory.revise("1", "sea", relations=[("a", "b", "c")]),
        lambda: memory.put_document("d", []),
    ):
        states.append(await state())
        await change()
    assert len(await memory.changes("d")) == 3
    first = await memory.changes(limit=4)
    for change in [*first, *await memory.changes(before=first[-1].id)]:
        await memory.revert(change.id)
        assert await state() == states.pop()
    assert not states
    assert (await memory.compare()).is_same


@in_sqlite
async def test_a_fact_that_one_transaction_creates_and_deletes_is_no_change(memory):
    for kept in (["kept"], []):
        async with memory.service.transaction() as tx:
            for id in ["brief", *kept]:
                await memory.remember(id, "tea", tx=tx)
            await memory.forget("brief", tx=tx)
    change = await latest(memory)
    assert [one.key for one in change.changes] == ["kept"]
    assert await memory.changes("brief") == await memory.changes(before=change.id) == []
    await memory.remember("brief", "sea")
    await memory.revert(change)
    assert [fact.id for fact in await memory.recall("tea")] == ["brief"]


@in_sqlite
async def test_a_revert_reports_each_kind_of_later_change(memory):
    await memory.remember("1", "tea")
    created = await latest(memory)
    for key, later in (
        ("1", lambda: memory.revise("1", metadata={"seen": True})),
        ("1", lambda: memory.revise("1", embedding=[5, 5, 5])),
        ("1", lambda: memory.revise("1", entities=["Ann"])),
        ("1", lambda: memory.forget("1")),
        ("2", lambda: memory.remember("2", "sea", derived_from=["1"])),
    ):
        await later()
        with pytest.raises(RevertConflict) as caught:
            await memory.revert(created)
        assert caught.value.keys == [("rows", key)]
        await memory.revert(await latest(memory))
    removed = await latest(memory)
    await memory.revise("1", "green tea")
    await memory.revert(removed)
    assert (await memory.get("2")).is_stale


@pytest.mark.parametrize("parts", [sqlite_parts, postgres_parts])
async def test_a_forgotten_row_returns_with_its_history_and_all_columns(parts, tmp_path, postgres):
    rows = parts(tmp_path, postgres)["rows"]
    columns = {"text": "body", "subject": "owner"}
    memory = Memory(rows, keys={"rows": "Notes.id"}, columns=columns, **OPTIONS)
    async with memory.service.transaction() as tx:
        tx.on(rows).execute(
            'CREATE TABLE "Notes" (id INTEGER PRIMARY KEY, body TEXT, owner TEXT, "due?" DATE, '
            "price NUMERIC NOT NULL, twice NUMERIC GENERATED ALWAYS AS (2 * price) STORED)"
        )
        tx.on(rows).execute("""INSERT INTO "Notes" VALUES (7, 'tea', 'ann', '2030-01-02', 1.10)""")
    async with memory:
        await memory.revise("7", "green tea", entities=["tea"])
        before = await rows.fetch('SELECT * FROM "Notes"'), await memory.history("7")
        await memory.forget("7")
        assert await memory.history("7") == []
        again = Memory(rows, keys=memory.keys, columns=columns, service=memory.service, **OPTIONS)
        await again.revert(await latest(again))
        assert (await rows.fetch('SELECT * FROM "Notes"'), await memory.history("7")) == before
        assert [fact.id for fact in await memory.related("tea")] == ["7"]
        with pytest.raises(InvalidRequest, match="neither a fact nor a document"):
            await memory.revise("7", derived_from=["8"])


async def test_a_revert_after_a_switch_of_models_embeds_the_old_text(tmp_path):
    parts = sqlite_parts(tmp_path, None)
    async with Memory(**parts, **OPTIONS) as old:
        await old.remember("1", "tea", [0, 1, 0])
        await old.forget("1")
        keys = {"vectors": "memory_vectors_2.id"}
        new = Memory(**parts, keys=keys, service=old.service, embed=word_counts, **OPTIONS)
        await new.revert(await latest(new))
        assert (await new.recall("tea"))[0].score == pytest.approx(1)


async def test_a_repeated_transaction_is_logged_once_and_pruning_removes_it():
    since = datetime(2020, 1, 1, tzinfo=timezone.utc)
    async with Memory(SqliteStore("rows.db"), history=True, journal="memory:") as memory:
        await memory.remember("old", "sea")
        for _ in range(2):
            async with memory.service.transaction("once") as tx:
                await memory.remember("1", "tea", since=since, tx=tx)
                await memory.forget("old", tx=tx)
        change = await latest(memory)
        assert await memory.prune_changes(before=since) == 0
        assert await memory.prune_changes(before=datetime.now(timezone.utc)) == 2
        with pytest.raises(InvalidRequest, match="pruned"):
            await memory.revert(change)


async def test_erase_removes_the_persons_versions_of_a_fact_that_remains(memory):
    for text, subject in (("first", "eve"), ("secret", "ann"), ("last", "bob")):
        # A fact can pass from one subject to another only by having none in between.
        await memory.put("1", text)
        await memory.put("1", text, subject=subject)
    await memory.erase("ann")
    await memory.erase("eve")
    assert [version.text for version in await memory.history("1")] == ["last"]


@in_sqlite
async def test_erase_reports_a_stale_fact_whose_source_was_forgotten_earlier(memory):
    for name in ("ann", "bob"):
        await memory.put(name, "tea", subject=name)
    await memory.put("summary", "tea", derived_from=["ann", "bob"])
    await memory.forget("ann")
    assert (await memory.erase("ann")).left[0].startswith("1 stale fact")


@in_sqlite
async def test_one_transaction_reverts_a_revision_and_the_creation(memory):
    await memory.put("1", "tea")
    await memory.put("1", "sea")
    async with memory.service.transaction() as tx:
        for change in await memory.changes():
            await memory.revert(change, tx=tx)
    assert await memory.recall() == []


def year(number):
    return datetime(number, 1, 1, tzinfo=timezone.utc)


async def timeline(memory):
    versions = await memory.history("job")
    assert versions[-1].text == (await memory.get("job")).text
    return [(version.since.year, version.text) for version in versions]


@in_sqlite
async def test_a_version_before_the_current_one_is_rejected(memory):
    async def put(tx=None):
        await memory.put("job", "Initech", since=year(2019), tx=tx)

    async def in_transaction():
        async with memory.service.transaction() as tx:
            await put(tx)

    await memory.put("job", "Acme", since=year(2020))
    for call in (
        put,
        in_transaction,
        lambda: memory.revise("job", "Initech", since=year(2019)),
        lambda: memory.revise("job", since=year(2019)),
        lambda: memory.service.draft("older").add(put),
    ):
        with pytest.raises(InvalidRequest, match="before the current version") as raised:
            await call()
        assert raised.value.code == "memory.older_version"
    await memory.put("job", "planned", since=year(2999))
    await memory.put("job", "changed plans")
    assert await timeline(memory) == [(2020, "Acme"), (2999, "planned"), (2999, "changed plans")]


async def test_reverts_restore_the_history_and_so_do_their_reverts(memory):
    async def replace():
        async with memory.service.transaction() as tx:
            await memory.forget("job", tx=tx)
            await memory.put("job", "Hooli", since=year(2010), tx=tx)

    await memory.put("job", "Acme", since=year(2020))
    for change in (
        lambda: memory.put("job", "Initech", since=year(2023)),
        lambda: memory.put("job", "a correction", since=year(2023)),
        lambda: memory.revise("job", since=year(2024)),
        lambda: memory.revise("job", "today"),
        replace,
    ):
        before = await timeline(memory)
        await change()
        after = await timeline(memory)
        await memory.revert(await latest(memory))
        assert await timeline(memory) == before != after
        await memory.revert(await latest(memory))
        assert await timeline(memory) == after


async def test_the_revert_of_a_draft_removes_its_version(memory):
    async def put(tx):
        await memory.put("job", "Initech", since=year(2023), tx=tx)

    await memory.put("job", "Acme", since=year(2020))
    draft = memory.service.draft("a new job")
    await draft.add(put)
    await draft.propose("editors")
    [proposal] = await memory.service.drafts("editors")
    await proposal.approve(by="bob")
    await (await proposal.revert()).approve(by="bob")
    assert await timeline(memory) == [(2020, "Acme")]
