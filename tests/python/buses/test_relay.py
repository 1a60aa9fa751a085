"""The relay of a bus that is written in Python."""

from __future__ import annotations

import asyncio

from unanimity._backends.events.relay import Offer, Relay


async def test_a_stopped_relay_ignores_offers_and_every_stop_waits_for_the_handler() -> None:
    running, may_return = asyncio.Event(), asyncio.Event()
    settled: list[int] = []

    async def call(event: object) -> tuple[str, str]:
        running.set()
        await may_return.wait()
        return "done", ""

    async def settle(offer: Offer) -> None:
        settled.append(offer.position)

    async def stop() -> list[int]:
        await relay.stop()
        return list(settled)

    relay = Relay(call, settle, 3, asyncio.Semaphore(2))
    relay.offer(Offer({"type": "A"}, "first", "one", 1))
    await running.wait()
    cancelled, *stops = (asyncio.create_task(stop()) for _ in range(3))
    await asyncio.sleep(0)
    cancelled.cancel()
    try:
        relay.offer(Offer({"type": "A"}, "late", "two", 2))
    finally:
        may_return.set()
    assert await asyncio.gather(*stops) == [[1], [1]] and await stop() == [1]
