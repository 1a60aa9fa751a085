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
    """A LlamaIndex vector store backed by a `Memory`, either async or from `unanimity.sync`."""

__all__ = ["LlamaIndexStore"]
