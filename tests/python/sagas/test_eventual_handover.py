"""An eventual operation that needs other code is not overtaken by the next one on its key."""

import asyncio
from contextlib import suppress

from unanimity import CoordinationService, CoordinationType, Participant
from waiting import until

OPERATIONS = [("first", "new", "a"), ("second", "old", "a"), ("alone", "new", "b")]


def test_an_operation_is_handed_over_and_the_one_behind_it_waits_for_its_end(tmp_path):
    calls = []

    async def fail(request):
        raise ConnectionError("the index is down")

    async def note(request):
        calls.append(request.transaction_id)

    def service(handler, *types):
        index = Participant("index")
        for type in types:
            index.operation(type)(handler)
        return CoordinationService({"index": index}, journal=tmp_path / "journal.db")

    async def stop(running):
        with suppress(asyncio.TimeoutError):
            await running.close(0)

    async def main():
        first, kind = service(fail, "old", "new"), CoordinationType.EVENTUAL_CONSISTENCY
        for id, type, key in OPERATIONS:
            block = first.transaction(id, coordination_type=kind, consistency_level="eventual")
            async with block as tx:
                tx.add("index", type, key=key)
        await stop(first)
        older = service(note, "old")
        await older.start()
        async with service(note, "old", "new"):
            await until(lambda: len(calls) == len(OPERATIONS))
        await older.close()
        assert [it for it in calls if it != "alone"] == ["first", "second"]

    asyncio.run(main())
