"""Services in which every coordination type does the same work, and one check of the results.

A request adds its id to the stores "a" and "b", and any trouble is in "b". Unrelated requests use
"z". With events, each store is a projection that ignores the events of other stores.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from contextlib import AsyncExitStack

from unanimity import (
    CommitResult,
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    OperationResult,
    Permanent,
    PrepareResult,
)
from waiting import PATIENCE, until

TYPES = {
    "2pc": CoordinationType.TWO_PHASE_COMMIT,
    "saga": CoordinationType.SAGA_ORCHESTRATION,
    "choreography": CoordinationType.SAGA_CHOREOGRAPHY,
    "eventual": CoordinationType.EVENTUAL_CONSISTENCY,
    "events": CoordinationType.EVENT_SOURCING,
}
SAGAS, NEVER_UNDONE = ("saga", "choreography"), ("eventual", "events")
LIMIT = 4


class Store:
    """Calls the world's `trouble` before each change. `Permanent` rejects the change."""

    compensable_operations = ("add",)

    def __init__(self, name, world):
        self.store_name, self.world = name, world

    async def attempt(self, work, name):
        world = self.world
        world.calls[self.store_name, work, name] += 1
        world.in_flight[name] += 1
        world.most_in_flight = max(world.most_in_flight, len(+world.in_flight))
        try:
            await world.trouble(self.store_name, work, name)
        finally:
            world.in_flight[name] -= 1

    def add(self, name):
        if name not in (added := self.world.added[self.store_name]):
            added.append(name)

    async def prepare_transaction(self, request):
        try:
            await self.attempt("do", request.transaction_id)
        except Permanent:
            return PrepareResult(self.store_name, "ABORT")
        return PrepareResult(self.store_name, "COMMIT")

    async def commit_transaction(self, transaction_id):
        self.add(transaction_id)
        return CommitResult(self.store_name, "SUCCESS")

    async def abort_transaction(self, transaction_id):
        pass

    async def execute_operation(self, request):
        await self.attempt("do", request.transaction_id)
        self.add(request.transaction_id)
        return OperationResult(self.store_name, "SUCCESS")

    async def compensate_operation(self, request):
        await self.attempt("undo", request.transaction_id)
        if request.transaction_id in (added := self.world.added[self.store_name]):
            added.remove(request.transaction_id)
        return OperationResult(self.store_name, "SUCCESS")

    async def apply_event(self, event):
        if event.data["store"] == self.store_name:
            await self.attempt("do", event.data["id"])
            self.add(event.data["id"])


class BlockingStore:
    """A `Store` whose methods are written with `def`. Its trouble must not suspend."""

    compensable_operations = Store.compensable_operations

    def __init__(self, name, world):
        self.store_name, store = name, Store(name, world)
        for method in vars(Store):
            if method.endswith(("_transaction", "_operation", "_event")):
                setattr(self, method, self.blocking(getattr(store, method)))

    @staticmethod
    def blocking(method):
        def call(argument):
            try:
                method(argument).send(None)
            except StopIteration as end:
                return end.value

        return call


async def no_trouble(store, work, name):
    pass


class World(AsyncExitStack):
    """The services of one test. `settings` has the arguments of each; the first gets requests."""

    def __init__(self, kind, settings, stores="abz"):
        super().__init__()
        self.stores = stores
        self.kind, self.settings, self.trouble = kind, settings, no_trouble
        self.added, self.calls, self.in_flight = defaultdict(list), Counter(), Counter()
        self.most_in_flight, self.sent, self.tasks, self.services = 0, {}, [], []

    async def start(self, store=Store, **performance):
        performance.setdefault("max_concurrent_coordinations", LIMIT)
        config = {"performance": performance, "timeouts": {"drain_seconds": 1}}
        self.services = [
            CoordinationService(
                {it: store(it, self) for it in self.stores}, config=config, **arguments
            )
            for arguments in self.settings
        ]
        for service in self.services:
            await self.enter_async_context(service)
        self.service = self.services[0]

    async def restart(self):
        for service in self.services:
            await service.close()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        self.tasks.clear()
        await self.start()

    def request(self, name, kind, stores, key, level="strong", **fields):
        operations = [{"store": it, "type": "add", "key": key, **fields} for it in stores]
        if kind == "events":
            operations = [
                {"store": it, "type": "add", "stream": key, "data": {"store": it, "id": name}}
                for it in stores
            ]
        return CoordinationRequest(
            name, TYPES[kind], sorted({*stores}), operations, 4 * PATIENCE, level
        )

    def send(self, name, *, kind=None, stores="ab", key=None, want="committed", **more):
        """Submit a request in a task. `want` is its final state, or None for any."""
        kind, key = kind or self.kind, key or name
        self.sent[name] = (kind, stores, key, want)
        request = self.request(name, kind, stores, key, **more)
        self.tasks.append(asyncio.ensure_future(self.service.coordinate_transaction(request)))
        return self.tasks[-1]

    def burst(self, count, prefix="r", **options):
        return [self.send(f"{prefix}{number}", **options) for number in range(count)]

    async def goes_on(self, stores="z"):
        """Check that requests on other keys commit while the trouble lasts."""
        for kind in sorted({"2pc", self.kind}):
            sent = self.send(f"other{len(self.sent)}", kind=kind, stores=stores)
            result = await asyncio.wait_for(asyncio.shield(sent), PATIENCE / 2)
            assert result.final_state.value == "committed", result

    def hang(self, prefix="r"):
        """Make the calls of "b" wait until the returned event is set."""
        gate = asyncio.Event()

        async def trouble(store, work, name):
            if store == "b" and name.startswith(prefix):
                await gate.wait()

        self.trouble = trouble
        self.callback(gate.set)
        return gate

    def fail(self, error, *calls, prefix="r"):
        """Make these calls, each a store and "do" or "undo", raise an error."""

        async def trouble(store, work, name):
            if (store, work) in calls and name.startswith(prefix):
                raise error("planted")

        self.trouble = trouble

    async def reached(self, count=1):
        def is_reached():
            return len({name for store, _, name in list(self.calls) if store == "b"}) >= count

        await until(is_reached, "calls of the store")

    async def parked(self, count):
        async def are_parked():
            return len(await self.service.dead_letters()) == count

        await until(are_parked, f"{count} parked steps")

    async def repair(self):
        self.trouble = no_trouble
        for service in self.services:
            await service.redrive_all()

    async def check(self):
        """Check that every request ends, with all of its effects or none, and leaves nothing."""
        await asyncio.wait_for(asyncio.gather(*self.tasks), PATIENCE)
        service, changes = self.service, defaultdict(list)

        async def begun(name):
            record = await service.describe(name)
            return record if record and record.has_begun else None

        async def is_idle():
            states = ["initiated", "preparing", "prepared", "committing", "aborting"]
            active = [await it.list_active_coordinations() for it in self.services]
            return not (any(active) or await service.history(state=states) or await service.locks())

        await until(is_idle, "the end of all coordinations")
        assert await service.dead_letters() == []
        for name, (kind, stores, key, want) in self.sent.items():
            record = await begun(name)
            end = record.state.value if record else "aborted"
            assert want in (None, end), (name, record)
            found = "".join(it for it in "abz" if name in self.added[it])
            assert found == (stores if end == "committed" else ""), (name, end)
            if kind in NEVER_UNDONE and record:
                changes[key, stores].append((record.created_at, name))
        recorded = [await begun(name) for name in self.sent]
        states = Counter(record.state.value for record in recorded if record)
        assert (await service.overview()).states == states
        assert (await service.latency()).coordinations == states.total()
        for (_, stores), accepted in changes.items():
            order = [name for _, name in sorted(accepted)]
            for store in stores:
                assert [it for it in self.added[store] if it in order] == order
