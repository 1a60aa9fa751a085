"""The limits page matches the numbers and messages in the code."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

from suite import ROOT
from unanimity import CoordinationService, InvalidRequest
from unanimity.stores import MemoryStore

PAGE = (ROOT / "docs" / "reference" / "limits.md").read_text()

# The beginning of a row, the constant with its number, and the file with its message.
ROWS = [
    (
        "operations and metadata",
        "crates/unanimity-ports/src/journal/mod.rs:REQUEST_BYTES_MAX",
        "src/engine/admission/intake.rs",
    ),
    (
        "the same with a journal in PostgreSQL",
        "crates/unanimity-postgres/src/journal/postgres/mod.rs:BATCH_BYTES_MAX",
        "",
    ),
    (
        "the same with a journal in a cluster",
        "crates/unanimity-raft/src/journal/replicated/mod.rs:BATCH_BYTES_MAX",
        "",
    ),
    (
        "body of an event",
        "crates/unanimity-ports/src/events/check.rs:BODY_BYTES_MAX",
        "crates/unanimity-ports/src/events/check.rs",
    ),
    ("nesting of a value", "python/bindings/src/values/convert.rs:DEPTH_MAX", ""),
    (
        "`coordination_id`, names",
        "crates/unanimity-core/src/model/ids.rs:ID_CHARACTERS_MAX",
        "crates/unanimity-core/src/model/ids.rs",
    ),
    (
        "`coordination_id` of a chor",
        "src/engine/admission/plan.rs:SAGA_ID_MAX",
        "src/engine/admission/plan.rs",
    ),
    (
        "resource of a lock",
        "crates/unanimity-core/src/model/lock.rs:RESOURCE_CHARACTERS_MAX",
        "crates/unanimity-core/src/model/ids.rs",
    ),
    (
        "id, type and stream",
        "crates/unanimity-ports/src/events/check.rs:CHARACTERS_MAX",
        "crates/unanimity-ports/src/events/check.rs",
    ),
    (
        "calls and events in",
        "crates/unanimity-core/src/protocol/workflow/mod.rs:HISTORY_ITEMS_MAX",
        "crates/unanimity-core/src/protocol/workflow/growth.rs",
    ),
    (
        "values and received messages in the history",
        "crates/unanimity-core/src/protocol/workflow/mod.rs:HISTORY_BYTES_MAX",
        "",
    ),
    (
        "queued coordinations",
        "src/engine/options.rs:queued_max",
        "src/engine/admission/permits/mod.rs",
    ),
    (
        "requests that wait for locks",
        "crates/unanimity-local/src/locks/local.rs:WAITS_MAX",
        "crates/unanimity-core/src/protocol/lock_table/acquire.rs",
    ),
]


def row(beginning: str) -> list[str]:
    """Return the cells of the row that starts with this text."""
    lines = [line for line in PAGE.splitlines() if line.startswith(f"| {beginning}")]
    assert len(lines) == 1, f"{len(lines)} rows begin with {beginning!r}"
    return [cell.strip() for cell in lines[0].strip("|").split("|")]


def number_of(place: str) -> int:
    """The number of a constant, or of a default, in the source."""
    file, name = place.split(":")
    source = (ROOT / file).read_text()
    found = re.search(rf"\b{name}(?:: \w+ =|:) ([\d_ <]+)[;,]", source)
    assert found, f"{name} is not in {file}"
    return int(eval(found[1].replace("_", "")))


@pytest.mark.parametrize(("beginning", "place", "message"), ROWS, ids=[row[1] for row in ROWS])
def test_a_limit_is_that_of_the_code(beginning: str, place: str, message: str) -> None:
    _, value, seen = row(beginning)
    number = number_of(place)
    shown = number >> 20 if value.endswith("MiB") else number
    assert value.split()[0] == str(shown)
    if message:
        # Look for the longest part without a number, ignoring line continuations in the source.
        words = max(re.split(r"`|\d+", seen), key=len).strip()
        source = re.sub(r"\\\s*", "", (ROOT / message).read_text())
        assert words in source, f"{message} does not say {words!r}"


def awaited(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Runs a test on a new event loop."""

    @wraps(test)
    def run(*fixtures: object, **named: object) -> None:
        asyncio.run(asyncio.wait_for(test(*fixtures, **named), 120))

    return run


def nested(levels: int) -> Any:
    value: Any = "the last word"
    for level in range(levels):
        value = [value] if level % 2 else {"answers": value}
    return value


@awaited
async def test_exceeding_a_limit_gives_the_documented_message() -> None:
    store = MemoryStore()
    # Repeated references to one string use little memory, but a copy would be huge.
    large = [["x" * 1_000_000] * 100] * 5
    too_large = {"value": large}, "operations and metadata"
    too_deep = {"value": nested(400)}, "nesting of a value"
    async with CoordinationService({"notes": store}, journal="memory:") as service:
        for fields, beginning in (too_large, too_deep):
            with pytest.raises(InvalidRequest) as refused:
                async with service.transaction() as tx:
                    tx.add("notes", "put", key="k", **fields)
            assert row(beginning)[2].strip("`") in str(refused.value)
        with pytest.raises(InvalidRequest, match="must be at most 128 characters long"):
            async with service.transaction(coordination_id="i" * 129) as tx:
                tx.add("notes", "put", key="k", value=1)
        # The operation's own dict adds one level.
        async with service.transaction() as tx:
            tx.add("notes", "put", key="deep", value=nested(398))
        assert await store.get("deep") == nested(398)


@awaited
async def test_a_deeply_nested_value_survives_in_the_journal(tmp_path: Path) -> None:
    async with CoordinationService({"notes": MemoryStore()}, journal=tmp_path / "j.db") as service:
        async with service.transaction(coordination_id="deep") as tx:
            tx.add("notes", "put", key="k", value=nested(398))
        record = await service.describe("deep")
    assert record is not None
    assert record.operations[0]["value"] == nested(398)
