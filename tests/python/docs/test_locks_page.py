"""The lock reference names every method, and its matrix matches the managers."""

from __future__ import annotations

import asyncio
import re

from suite import ROOT
from unanimity import LocalLockManager, LockType

TEXT = (ROOT / "docs" / "reference" / "locks.md").read_text()


def test_its_matrix_is_what_the_manager_grants() -> None:
    rows = re.findall(r"^\| `(\w+)` \|(.*)\|$", TEXT, re.M)
    matrix = {
        (name, other): cell.strip() == "yes"
        for name, cells in rows
        for other, cell in zip(
            ["INTENT_SHARED", "INTENT_EXCLUSIVE", "SHARED", "EXCLUSIVE"],
            cells.split("|"),
            strict=True,
        )
        if name in LockType.__members__
    }
    assert len(matrix) == 16

    async def scenario() -> None:
        async with LocalLockManager() as manager:
            for (name, other), agree in matrix.items():
                resource = f"{name}/{other}"
                assert (await manager.acquire_lock(resource, LockType[name], "ann")).acquired
                asked = await manager.acquire_lock(resource, LockType[other], "bob", 0)
                assert asked.acquired is agree, resource

    asyncio.run(scenario())


def test_every_method_is_on_it_or_on_the_page_that_it_links_to() -> None:
    text = TEXT + (ROOT / "docs/reference/api/locks.md").read_text()
    public = {name for name in dir(LocalLockManager) if not name.startswith("_")}
    hidden = {"for_service", "start", "close"}
    # Each name must appear as a call or an assignment.
    missing = [name for name in public - hidden if not re.search(rf"[`\s]{name}(\(| =)", text)]
    assert missing == []
