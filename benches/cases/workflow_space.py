"""The size of a journal after a run that passes large values from step to step."""

from __future__ import annotations

import os
from functools import partial

from measure import Case, Row, main

from unanimity import CoordinationService, durable


@durable.step
async def answer(messages: list[str]) -> str:
    """Return a new message of 1 KB."""
    return os.urandom(500).hex()


@durable.step
async def same(document: str) -> str:
    """Return the argument."""
    return document


@durable.workflow
async def agent() -> None:
    """Pass a growing list to 600 steps."""
    messages: list[str] = []
    for _ in range(600):
        messages.append(await answer(messages))


@durable.workflow
async def pipeline() -> None:
    """Pass 1 MB through 50 steps."""
    document = durable.random().randbytes(500_000).hex()
    for _ in range(50):
        document = await same(document)


async def _size(case: Case, name: str) -> Row:
    journal = case.folder / "journal.db"
    async with CoordinationService({}, journal=journal, workflows=[agent, pipeline]) as service:
        await (await service.start_workflow(agent if name == "agent" else pipeline)).result()
    return {"mib": journal.stat().st_size / 2**20}


if __name__ == "__main__":
    main({name: partial(_size, name=name) for name in ("agent", "pipeline")})
