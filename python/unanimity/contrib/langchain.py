"""A LangChain vector store backed by a `Memory`, whose stores change atomically.

retriever = LangChainStore(memory).as_retriever()
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._late import LateClass

if TYPE_CHECKING:
    from ._langchain import LangChainStore
else:
    LangChainStore = LateClass("_langchain", "LangChainStore")
    """A LangChain vector store that keeps its data in a unanimity `Memory`.

    Pass a `unanimity.memory.Memory` or a `unanimity.sync.Memory` as the first argument.
    """

__all__ = ["LangChainStore"]
