"""A random history in which two people share facts, drafts, runs, accounts and transfers.

Equal seeds give equal histories, apart from their names and their maintenance.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime, timezone
from random import Random
from typing import Any

from oracles.canary import Account, World, store_unrecorded
from unanimity import CoordinationType, InvalidRequest
from unanimity._coordination.internals import Internals
from unanimity.aggregates import Aggregates

STEPS = 9


async def maintain(world: World) -> None:
    await world.memory.prune_changes(before=datetime.now(timezone.utc))
    await Internals(world.service).remove_finished(0)


class History:
    def __init__(self, world: World, number: int, seed: str) -> None:
        self.world, self.memory, self.service = world, world.memory, world.service
        self.name, self.random = f"canary{number}x", Random(seed)
        self.person, self.other = f"ann{self.name}", f"bob{self.name}"
        self.ids = [f"{self.name}{it}" for it in "abc"]
        self.owners: dict[str, set[str | None]] = {}
        """The reference: whose each text is."""
        self.steps: list[str] = []
        self._touched: set[str] = set()
        self._accounts = Aggregates(self.service, Account, "ledger")

    def _text(self, *owners: str | None) -> str:
        self.owners[text := f"{self.name}{len(self.owners)}z"] = set(owners)
        return text

    async def live(self, maintained_at: int | None = None) -> None:
        await self._accounts.add(f"{self.name}account", Account({self.person: 1}))
        ways = [self.put, self.put, self.derive, self.derive, self.derive, self.forget]
        ways += [self.unlabel, self.draft, self.ingest, self.address, self.event]
        for number in range(STEPS):
            if number == maintained_at:
                await maintain(self.world)
            way, id = self.random.choice(ways), self.random.choice(self.ids)
            who = self.random.choice([self.person, self.other])
            if number < 2:
                way, id, who = self.put, self.ids[number], (self.person, self.other)[number]
            self.steps.append(f"{way.__name__} {id[-1]} {who[:3]}")
            await way(id, await self.memory.get(id), who)

    async def put(self, id: str, old: Any, who: str, store: Any = None) -> None:
        if old:
            await self.memory.forget(id)
        (self._touched.add if who == self.person else self._touched.discard)(id)
        await (store or self.memory.put)(id, self._text(who), subject=who)
        if self.random.random() < 0.3:
            await self.memory.revise(id, self._text(who))

    async def ingest(self, id: str, old: Any, who: str) -> None:
        await self.put(
            id, old, who, lambda *it, subject: store_unrecorded(self.world, *it, subject)
        )

    async def derive(self, id: str, old: Any, who: str) -> None:
        found = [await self.memory.get(it) for it in self.ids if it < id]
        if sources := [it for it in found if it and self.random.random() < 0.8]:
            owners = [one for it in sources for one in self.owners[it.text]]
            text = self._text(old and old.subject, *owners)
            await self.memory.put(id, text, derived_from=[it.id for it in sources])
            self._touched.add(id)

    async def forget(self, id: str, old: Any, who: str) -> None:
        await self.memory.forget(id)

    async def unlabel(self, id: str, old: Any, who: str) -> None:
        if old:
            await self.memory.put(id, self._text(*self.owners[old.text]))

    async def draft(self, id: str, old: Any, who: str) -> None:
        async def revise(tx: Any) -> None:
            await self.memory.revise(id, self._text(*self.owners[old.text]), tx=tx)

        if old:
            # A change to a source also changes the facts that are derived from it.
            facts = filter(None, [await self.memory.get(it) for it in self.ids])
            is_shared = id in self._touched or any(id in it.derived_from for it in facts)
            await self.service.draft("shared" if is_shared else self.other).add(revise)

    async def address(self, id: str, old: Any, who: str) -> None:
        async with self.service.transaction() as tx:
            insert = "INSERT INTO address (owner, text) VALUES (?, ?)"
            tx.on("rows").execute(insert, [who, self._text(who)])

    async def event(self, id: str, old: Any, who: str) -> None:
        options = {"coordination_type": CoordinationType.EVENT_SOURCING}
        async with self.service.transaction(metadata={"subject": who}, **options) as tx:
            tx.add("ledger", "noted", stream=f"{self.name}log", data={"text": self._text(who)})

    async def pay(self) -> None:
        """The other person pays. A repeat may be rejected."""
        with suppress(InvalidRequest):
            async with self.service.transaction(
                f"{self.name}pay", metadata={"to": self.person}
            ) as tx:
                tx.on("rows").execute("INSERT INTO customers (owner) VALUES (?)", [self.other])

    async def of_other(self) -> list[Any]:
        """Return all that the other person has alone."""
        rows, events = self.world.rows, await self.service.read_stream(f"{self.name}log")
        select = "SELECT content FROM unanimity_draft_parts JOIN unanimity_drafts ON draft = id"
        return [
            await rows.fetch("SELECT * FROM customers WHERE owner = ?", [self.other]),
            (await self._accounts.get(f"{self.name}account")).owner,
            [await self.memory.history(id) for id in self.ids if id not in self._touched],
            [it.data for it in events if it.metadata.get("subject") == self.other],
            await self.world.facts.fetch(f"{select} WHERE title = ?", [self.other]),
        ]

    async def left(self, texts: dict[str, str], receipt: Any) -> tuple[Any, ...]:
        """Check that the person's texts are gone or listed, and return what remains, unnamed."""
        texts = texts | {
            "events": str([it.data for it in await self.service.read_stream(f"{self.name}log")])
        }
        found = {name: set(re.findall(rf"{self.name}\d+z", it)) for name, it in texts.items()}
        listed = {it for name in receipt.locations for it in found.get(name, ())}
        own = {it for some in found.values() for it in some if self.person in self.owners[it]}
        assert own <= listed, (self.steps, receipt.left)
        kept = {it for name in found if not name.endswith("changes") for it in found[name]}
        locations = [it for it in receipt.locations if it != "store/ledger/projection"]
        return tuple({it.replace(self.name, "") for it in some} for some in (kept, locations))
