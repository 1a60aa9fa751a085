"""Reads the owner of a run from the journal."""

from __future__ import annotations

from unanimity import CoordinationService


async def owner_of(service: CoordinationService, run_id: str) -> str:
    record = await service.describe(run_id)
    assert record is not None
    return record.owner
