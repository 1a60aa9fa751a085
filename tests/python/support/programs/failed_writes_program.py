"""Sends requests while the journal's file cannot be written, beginning at each call of a store.

Usage: failed_writes_program.py KIND JOURNAL. The limit on file sizes applies to a whole process.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import sys

from oracles import counted_requests
from oracles.counted_requests import EXPECTED, check_effects, counting_service, request_until_done
from unanimity._coordination.internals import Internals
from waiting import until

_LIMITS = resource.getrlimit(resource.RLIMIT_FSIZE)


def _forbid_writes() -> None:
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, _LIMITS[1]))


async def main(kind: str, journal: str) -> None:
    note, calls_left = counted_requests._note, 0

    async def counting_down(id: str, what: str) -> None:
        nonlocal calls_left
        calls_left -= 1
        if calls_left == 0:
            _forbid_writes()
        await note(id, what)

    counted_requests._note = counting_down
    async with counting_service(journal) as service:
        await request_until_done(service, kind, "finished")
        engine = Internals(service).coordinator
        cases = [("finished", 0), *((f"id-{n}", n) for n in range(len(EXPECTED[kind]) + 1))]
        for id, calls_left in cases:
            if not calls_left:
                _forbid_writes()
            request = asyncio.ensure_future(request_until_done(service, kind, id))
            await until(lambda: resource.getrlimit(resource.RLIMIT_FSIZE) != _LIMITS)
            await until(lambda it=request: it.done() or engine.journal_trouble())
            resource.setrlimit(resource.RLIMIT_FSIZE, _LIMITS)
            await request
            await until(lambda: not engine.journal_trouble())
        await check_effects(service, kind)


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main(*sys.argv[1:]))
