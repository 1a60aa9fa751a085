"""The internal interface of a memory. `Memory`, the adapters and the command line use only this."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from .changes.editor import Editor
from .search.searcher import Search
from .storage.stores import MemoryStores


@dataclass(frozen=True, eq=False)
class MemoryCore:
    """The stores of a memory, its write path and its read path."""

    stores: MemoryStores
    editor: Editor
    search: Search
    extensions: dict[type, Any] = field(default_factory=dict)
    """State that is shared by a framework's adapters, keyed by its type."""
