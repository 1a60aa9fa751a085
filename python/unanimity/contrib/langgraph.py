"""LangGraph integration: agent state and long-term memory in a `Memory`, changed atomically.

agent = builder.compile(checkpointer=LangGraphCheckpointer(memory), store=LangGraphStore(memory))
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._late import LateClass

if TYPE_CHECKING:
    from ._langgraph import LangGraphStore
    from ._langgraph_checkpointer import LangGraphCheckpointer
else:
    LangGraphCheckpointer = LateClass(
        "_langgraph_checkpointer", "LangGraphCheckpointer", "langgraph"
    )
    LangGraphStore = LateClass("_langgraph", "LangGraphStore", "langgraph")

__all__ = ["LangGraphCheckpointer", "LangGraphStore"]
