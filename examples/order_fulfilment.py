"""A workflow that reserves, charges and ships an order, with a console to watch it.

    python examples/order_fulfilment.py [FOLDER]
    unanimity console --journal FOLDER/journal.db

The first order is shipped. The card of the second is declined, so its reservation is released. The
third has no address: the console shows the line that fails because of it. Needs Python 3.11.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path
from typing import Any

from unanimity import CoordinationService, Permanent, durable

PRICES = {"lamp": 40, "desk": 250}
CARRIERS = {"post": 5, "courier": 12}
STOCK = {"lamp": 100, "desk": 100}
QUICKLY = durable.Backoff(first_seconds=0.1)


async def release(items: dict[str, int]) -> None:
    for name, count in items.items():
        STOCK[name] += count


@durable.step(compensation=release, backoff=QUICKLY)
async def reserve(items: dict[str, int]) -> int:
    """Take the items from the stock, and return their price."""
    for name, count in items.items():
        STOCK[name] -= count
    return sum(PRICES[name] * count for name, count in items.items())


async def ask_carrier(carrier: str, parcels: int) -> tuple[int, str]:
    await asyncio.sleep(0.02)
    return CARRIERS[carrier] * parcels, carrier


@durable.step(read_only=True, backoff=QUICKLY)
async def cheapest_carrier(parcels: int) -> tuple[int, str]:
    """Ask all carriers concurrently."""
    async with asyncio.TaskGroup() as group:
        offers = [group.create_task(ask_carrier(name, parcels)) for name in CARRIERS]
    return min(offer.result() for offer in offers)


@durable.step(backoff=QUICKLY)
def charge(card_token: str, amount: int) -> str:
    """A plain function, which runs in a thread."""
    if card_token.endswith("declined"):
        raise Permanent("the card was declined")
    return f"receipt for {amount:.2f} EUR"


def format_address(customer: dict[str, Any]) -> str:
    return f"{customer['name']}, {customer['address']}"


@durable.step(max_retries=2, backoff=QUICKLY)
async def print_label(customer: dict[str, Any], carrier: str) -> str:
    return f"{carrier}: {await asyncio.to_thread(format_address, customer)}"


@durable.workflow
async def ship(customer: dict[str, Any], carrier: str) -> str:
    label = await print_label(customer, carrier)
    return label.upper()


@durable.workflow
async def fulfil(customer: dict[str, Any], items: dict[str, int], card_token: str) -> str:
    async with asyncio.TaskGroup() as group:
        price = group.create_task(reserve(items))
        offer = group.create_task(cheapest_carrier(sum(items.values())))
    postage, carrier = offer.result()
    durable.publish("progress", "reserved")
    label = await ship(customer, carrier)
    await charge(card_token, price.result() + postage)
    durable.publish("progress", "paid")
    return label


ANN = {"name": "Ann", "address": "1 Mill Lane"}
ORDERS = {
    "order-1": (ANN, {"lamp": 2, "desk": 1}, "tok-4242-valid"),
    "order-2": (ANN, {"desk": 1}, "tok-0002-declined"),
    "order-3": ({"name": "Bob"}, {"lamp": 1}, "tok-4242-valid"),
}


async def main(folder: Path) -> None:
    journal = folder / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[fulfil, ship]) as service:
        for id, arguments in ORDERS.items():
            run = await service.start_workflow(fulfil, *arguments, id=id)
            try:
                print(id, await run.result())
            except (Permanent, KeyError) as error:
                print(id, f"has failed with {error!r}")
    print(f"unanimity console --journal {journal}")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1] if sys.argv[1:] else tempfile.mkdtemp())))
