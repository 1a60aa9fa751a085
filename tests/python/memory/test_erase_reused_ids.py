"""An erasure tells the person's use of an id from that of others, even with a pruned log.

Each history marks the person's text, and text derived from it. All other text must survive.
"""

from contextlib import suppress
from datetime import datetime, timezone

import pytest

from unanimity import SqliteStore, TransactionAborted
from unanimity.memory import Memory

MARK = "ZSECRET"


class World:
    def __init__(self, memory, rows, prunes):
        self.memory, self.rows, self.prunes = memory, rows, prunes

    async def ann(self, id, **options):
        await self.memory.remember(id, f"{MARK} {id}", subject="ann", **options)

    async def bob(self, id, **options):
        await self.memory.remember(id, f"boat {id}", subject="bob", **options)

    async def revise_twice(self, id):
        text = (await self.memory.get(id)).text
        for number in range(2):
            await self.memory.revise(id, f"{text} {number}")

    async def prune(self):
        if self.prunes:
            await self.memory.prune_changes(before=datetime.now(timezone.utc))

    async def propose(self, change):
        draft = self.memory.service.draft("edit")
        await draft.add(change)
        return await draft.propose("editors")

    async def readable(self, has_history):
        memory, found = self.memory, set()
        changes = [it.changes for it in await memory.service.drafts(state=None) if it.changes]
        for fact in await memory.recall(limit=100):
            found.add(f"fact {fact.text}")
            if has_history:
                found |= {f"version {it.text}" for it in await memory.history(fact.id)}
        if has_history:
            changes += [it.changes for it in await memory.changes(limit=100)]
        return found | {f"change {it.before} {it.after}" for some in changes for it in some}


async def derived_in_an_aborted_transaction(world):
    await world.ann("x")
    with suppress(TransactionAborted):
        async with world.memory.service.transaction() as tx:
            await world.memory.remember("d", f"{MARK} d", derived_from=["x"], tx=tx)
            tx.on(world.rows).execute("DELETE FROM unanimity_decisions WHERE 0", expect_rows=1)


async def moved_in_one_transaction(world, first=World.ann, second=World.bob):
    await first(world, "x")
    await world.prune()
    async with world.memory.service.transaction() as tx:
        await world.memory.forget("x", tx=tx)
        await second(world, "x", tx=tx)
    await world.revise_twice("x")


async def taken_over_in_one_transaction(world):
    await moved_in_one_transaction(world, World.bob, World.ann)


async def restored_for_its_first_owner(world):
    await world.bob("x")
    await world.revise_twice("x")
    await world.prune()
    await world.memory.forget("x")
    [deletion] = await world.memory.changes(limit=1)
    await world.ann("x")
    await world.memory.forget("x")
    await world.memory.revert(deletion.id)


async def derived_from_the_first_owner(world):
    await world.bob("x")
    await world.bob("y", derived_from=["x"])
    await world.prune()
    await world.revise_twice("y")
    await world.memory.revise("y", "sails", derived_from=[])
    await world.memory.forget("x")
    await world.ann("x")


async def derived_without_a_subject_from_the_first_owner(world):
    await world.bob("x")
    await world.bob("z")
    await world.memory.remember("p", "sails", derived_from=["x"])
    await world.memory.remember("q", "oars", derived_from=["x", "z"])
    await world.revise_twice("q")
    await world.prune()
    await world.memory.forget("x")
    await world.ann("x")


async def source_used_again(world):
    await world.ann("x")
    await world.memory.remember("d", f"{MARK} d", derived_from=["x"])
    await world.memory.forget("x")
    await world.bob("x")
    await world.bob("y", derived_from=["x"])
    await world.prune()
    await world.revise_twice("y")


async def derived_id_used_again(world):
    await world.ann("x")
    await world.memory.remember("d", f"{MARK} d", derived_from=["x"])
    await world.memory.forget("d")
    await world.prune()
    await world.bob("d")


async def forgotten_without_its_subject(world):
    await world.ann("x")
    await world.memory.put("x", f"{MARK} again")
    await world.prune()
    await world.memory.forget("x")


async def forgotten_without_its_source(world):
    await world.ann("x")
    await world.memory.remember("d", f"{MARK} d", derived_from=["x"])
    await world.memory.put("d", f"{MARK} again")
    await world.prune()
    await world.memory.forget("d")


async def drafts_of_both_owners(world):
    memory = world.memory
    await world.ann("x")
    own = await world.propose(lambda tx: memory.remember("d", MARK, derived_from=["x"], tx=tx))
    await own.reject(by="carl", reason="no")
    await memory.forget("x")
    await world.bob("x")
    await world.prune()
    await world.propose(lambda tx: memory.revise("x", "boat again", tx=tx))


@pytest.mark.parametrize(
    "log", ["pruned", *(pytest.param(it, marks=pytest.mark.long) for it in ("complete", "none"))]
)
@pytest.mark.parametrize(
    "history",
    [
        derived_in_an_aborted_transaction,
        moved_in_one_transaction,
        taken_over_in_one_transaction,
        restored_for_its_first_owner,
        derived_from_the_first_owner,
        derived_without_a_subject_from_the_first_owner,
        source_used_again,
        derived_id_used_again,
        forgotten_without_its_subject,
        forgotten_without_its_source,
        drafts_of_both_owners,
    ],
)
async def test_only_the_persons_text_is_erased(tmp_path, history, log):
    rows, vectors = SqliteStore(tmp_path / "rows.db"), SqliteStore(tmp_path / "vectors.db")
    has_history = log != "none" or history is restored_for_its_first_owner
    options = {"embed": lambda texts: [[1.0, len(it)] for it in texts], "history": has_history}
    async with Memory(rows, vectors, journal=tmp_path / "j.db", graph=True, **options) as memory:
        world = World(memory, rows, prunes=log == "pruned")
        await history(world)
        others = {it for it in await world.readable(has_history) if MARK not in it}
        receipt = await memory.erase("ann")
        assert receipt.left == []
        assert await world.readable(has_history) == others
    files = (it for it in tmp_path.rglob("*") if it.is_file())
    assert [it.name for it in files if MARK.encode() in it.read_bytes()] == []


async def test_a_document_that_is_used_again_keeps_what_its_new_owner_derived(tmp_path):
    rows, vectors = SqliteStore(tmp_path / "rows.db"), SqliteStore(tmp_path / "vectors.db")
    options = {"embed": lambda texts: [[1.0, len(it)] for it in texts], "graph": True}
    async with Memory(rows, vectors, journal=tmp_path / "j.db", **options) as memory:
        world = World(memory, rows, prunes=False)
        await memory.put_document("terms", ["the same text"], subject="ann")
        await memory.remember("d", f"{MARK} d", derived_from=["terms"])
        await memory.put_document("terms", [], subject="ann")
        await memory.put_document("terms", ["the same text"], subject="bob")
        await world.bob("y", derived_from=["terms"])
        draft = await world.propose(lambda tx: memory.revise("y", "sails", tx=tx))
        await memory.erase("ann", checked=["drafts"])
        assert [it.id for it in await memory.service.drafts()] == [draft.id]
    files = (it for it in tmp_path.rglob("*") if it.is_file())
    assert [it.name for it in files if MARK.encode() in it.read_bytes()] == []
