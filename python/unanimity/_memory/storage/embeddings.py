"""Computes and validates the embeddings of a memory.

Invariants: all stored embeddings have one length and one model; if the text is an agent's item, the
model receives a bounded prefix of it, but the full text is stored.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..._base.log import logger
from ..._exceptions import InvalidRequest
from ..._stores.refusals import pause_after
from .arguments import captured_embedding, check_embedding, require_result
from .edits import NO_EMBEDDING, State, StoredEmbedding
from .embedder import Embedder
from .embedding_models import Model
from .unindexed import is_unindexed
from .vectors import VectorDatabase, Vectors

_logger = logger("unanimity.memory")
# Common models accept 8,192 tokens: about 30,000 bytes of English, or 8,000 bytes in the worst
# case.
_PREFIX_BYTES = (30_000, 8_000, 1_000)


class Embeddings:
    """A memory's embedding function and its model. A memory without vectors has neither."""

    def __init__(
        self, vectors: Vectors | None, embedder: Embedder | None, model: Model | None
    ) -> None:
        """Check embeddings against those in `vectors`."""
        self._vectors, self.embedder, self.model = vectors, embedder, model
        # The length of the stored embeddings, or None while it is unknown.
        self._length: int | None = None

    def checked(self, embedding: Any) -> Any:
        """Validate an argument, and return a copy that the caller cannot change."""
        if embedding is None:
            return None
        if self._vectors is None:
            raise InvalidRequest(
                "the memory was created without vectors=, so it cannot store or search by "
                "embeddings"
            )
        check_embedding(embedding, isinstance(self._vectors, VectorDatabase))
        return captured_embedding(embedding)

    async def check_comparable(self, *embeddings: Any) -> None:
        """Reject embeddings whose model or length differs from that of the stored ones."""
        given = [it for it in embeddings if it is not None and it is not NO_EMBEDDING]
        if given and self.model is not None:
            await self.model.check()
        for embedding in given:
            await self._check_length(embedding)

    async def _check_length(self, embedding: Any) -> None:
        assert self._vectors is not None, "checked by the caller"
        if isinstance(embedding, Mapping) or len(embedding) == self._length:
            return
        # Reread the length, since another process may have replaced all embeddings.
        self._length = await self._vectors.length() or len(embedding)
        if len(embedding) != self._length:
            raise InvalidRequest(
                f"the embedding has {len(embedding)} dimensions, but the stored embeddings have "
                f"{self._length}; use the same model for all embeddings. To switch models, "
                "create a new collection or table, and fill it with compare(repair=True, "
                "embed=...)"
            )

    # ---- computing ------------------------------------------------------------------------------

    async def of_text(self, text: str) -> Any:
        """Compute the embedding of text that is being stored. Returns None without a function."""
        if self.embedder is None:
            return None
        return self.checked(require_result(await self.embedder.of_text(text), "embedding"))

    async def of_prefix(self, text: str) -> Any:
        """Embed a prefix of the text, falling back to shorter prefixes if the model rejects it."""
        *longer, shortest = (text.encode()[:size].decode(errors="ignore") for size in _PREFIX_BYTES)
        for prefix in longer:
            try:
                return await self.of_text(prefix)
            except Exception as error:
                # A shorter prefix would not help: the embedder has retried after a rate limit.
                if isinstance(error, InvalidRequest) or pause_after(error) is not None:
                    raise
        return await self.of_text(shortest)

    async def try_prefix(self, text: str) -> Any:
        """Like `of_prefix`, but if the model fails, log the error and return `NO_EMBEDDING`."""
        try:
            return await self.of_prefix(text)
        except InvalidRequest:
            # The function itself is invalid, and would fail for every item.
            raise
        except Exception as error:
            _logger.warning(
                "The embedding model failed with %r. The item is stored without an embedding, so "
                "a semantic search cannot rank it; call Memory.compare(repair=True) to create the "
                "missing embedding",
                error,
            )
            return NO_EMBEDDING

    # ---- embeddings in changes and drafts -------------------------------------------------------

    @property
    def stamp(self) -> dict[str, Any]:
        """The fields to save with an embedding, which identify its model."""
        return {} if self.model is None else self.model.stamp

    async def refresh(self) -> None:
        """Read which model the stored embeddings have. Another process may have rebuilt them."""
        if self.model is not None:
            await self.model.refresh()

    def is_current(self, stamp: Mapping[str, Any], *, is_of_text: bool = True) -> bool:
        """Whether the current model made the embedding with this stamp.

        In doubt, an embedding is not trusted if it can be computed again from the text.
        """
        is_cautious = is_of_text and self.embedder is not None
        return self.model is not None and self.model.has_made(stamp, is_cautious=is_cautious)

    async def for_transition(
        self, id: str, before: State, after: State, embedding: Any, stamp: Mapping[str, Any]
    ) -> Any:
        """Return the saved `Edit.embedding` of a change, or a new one if the model has changed."""
        if after is None or self._vectors is None:
            return None
        is_same_text = before is not None and before["text"] == after["text"]
        if self.is_current(stamp, is_of_text=not is_same_text):
            return embedding
        if is_unindexed(after) or after["text"] is None:
            return None if is_same_text and embedding is None else NO_EMBEDDING
        if is_same_text and embedding is None:
            return None
        if self.embedder is None:
            raise InvalidRequest(
                f"the embedding of the fact {id!r} was saved before the memory had its current "
                "model or vector store; pass an embedding function to Memory(embed=...), so that "
                "its text can be embedded again",
                code="memory.other_model",
            )
        return await self.of_prefix(after["text"])


def embedding_in(saved: Mapping[str, Any]) -> Any:
    """Return the value of `Edit.embedding` that restores a saved embedding."""
    if "embedding" not in saved:
        return None
    return NO_EMBEDDING if saved["embedding"] is None else StoredEmbedding(saved["embedding"])
