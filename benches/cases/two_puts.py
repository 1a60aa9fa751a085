"""A transaction that puts a key into each of two `MemoryStore`s, on any journal."""

from __future__ import annotations

from journals import service_for
from measure import Case, Row, main, run_callers
from plain_stores import put_both, put_request

from unanimity.stores import MemoryStore


def _stores() -> dict[str, MemoryStore]:
    return {name: MemoryStore(name) for name in ("left", "right")}


async def by_block(case: Case) -> Row:
    """A `service.transaction()` block with `tx.on(...)`."""
    async with service_for(case, _stores()) as service:
        return await run_callers(case, lambda number: put_both(service, number))


async def by_request(case: Case) -> Row:
    """The request that the block builds, written by hand."""

    async def put(number: int) -> None:
        result = await service.coordinate_transaction(put_request(number))
        if not result.success:
            raise AssertionError(result.error_message)

    async with service_for(case, _stores()) as service:
        return await run_callers(case, put)


if __name__ == "__main__":
    main({"transaction": by_block, "transaction, as a request": by_request})
