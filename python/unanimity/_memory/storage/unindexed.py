"""Identifies facts that must not be embedded: LangGraph items stored with `index=False`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from ..._governance.facts.marks import LANGGRAPH_ITEM

if TYPE_CHECKING:
    from .rows import Rows


ITEM_KEY = LANGGRAPH_ITEM
"""The metadata key that describes a LangGraph item; the other keys are its value."""


def is_unindexed(fact: Mapping[str, Any]) -> bool:
    """Whether a fact intentionally has no embedding."""
    metadata = fact["metadata"]
    item = metadata.get(ITEM_KEY) if isinstance(metadata, Mapping) else None
    return isinstance(item, Mapping) and item.get("is_searched") is False


async def unindexed_among(rows: Rows, ids: Iterable[str]) -> set[str]:
    """Return the ids of the facts that intentionally have no embedding."""
    # The id of every LangGraph item contains "..".
    items = await rows.read([id for id in ids if ".." in id])
    return {id for id, fact in items.items() if is_unindexed(fact)}
