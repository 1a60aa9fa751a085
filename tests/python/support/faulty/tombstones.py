"""Frees the id of an erased request, as retention eventually does."""

from hashlib import sha256

from unanimity import CoordinationService
from unanimity._coordination.internals import Internals
from unanimity._engine import Coordinator


async def expire_tombstone(service: CoordinationService, id: str) -> None:
    """Remove the tombstone of this id, and nothing else."""
    tombstone = f".unanimity/erased/id-{sha256(id.encode()).hexdigest()}"
    assert await service.describe(tombstone) is not None
    await Internals(service).call_engine(Coordinator.remove, [tombstone])
