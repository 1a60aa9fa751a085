"""A LlamaIndex vector store backed by a `Memory`, whose stores change atomically.

context = StorageContext.from_defaults(vector_store=LlamaIndexStore(memory))
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ._late import LateClass

if TYPE_CHECKING:
    from ._llama_index import LlamaIndexStore
else:
    LlamaIndexStore = LateClass("_llama_index", "LlamaIndexStore")
    """A LlamaIndex vector store that keeps its data in a unanimity `Memory`.

    Pass a `unanimity.memory.Memory` or a `unanimity.sync.Memory` as the first argument.
    """

__all__ = ["LlamaIndexStore"]
