"""LangGraph integration: agent state and long-term memory in a `Memory`, changed atomically.

agent = builder.compile(checkpointer=LangGraphCheckpointer(memory), store=LangGraphStore(memory))
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._late import LateClass

if TYPE_CHECKING:
    from ._langgraph_parts.checkpointer import LangGraphCheckpointer
    from ._langgraph_parts.store import LangGraphStore
else:
    LangGraphCheckpointer = LateClass(
        "_langgraph_parts.checkpointer", "LangGraphCheckpointer", "langgraph"
    )
    """A LangGraph checkpointer that keeps its data in a unanimity `Memory`.

    Pass a `unanimity.memory.Memory` or a `unanimity.sync.Memory` as the first argument.
    """
    LangGraphStore = LateClass("_langgraph_parts.store", "LangGraphStore", "langgraph")
    """A LangGraph store that keeps its data in a unanimity `Memory`.

    Pass a `unanimity.memory.Memory` or a `unanimity.sync.Memory` as the first argument.
    """

__all__ = ["LangGraphCheckpointer", "LangGraphStore"]
