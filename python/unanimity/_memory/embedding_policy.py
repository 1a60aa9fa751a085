"""Embeds and stores items from agent frameworks, which may be private or too long to embed.

Invariants: the model receives a bounded prefix of the text, but the full text is stored; a fact
that is stored without an embedding does not keep the embedding of its previous text.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any

from .._base.log import logger
from .._exceptions import InvalidRequest
from .._stores.refusals import pause_after
from .edits import NO_EMBEDDING, Edit

if TYPE_CHECKING:
    from .._coordination.transaction import Transaction
    from ..memory import Memory

__all__ = ["embed_prefix", "put_prepared", "try_to_embed"]

_logger = logger("unanimity.memory")
# Common models accept 8,192 tokens: about 30,000 bytes of English, or 8,000 bytes in the worst
# case.
_PREFIX_BYTES = (30_000, 8_000, 1_000)


async def embed_prefix(memory: Memory, text: str) -> Any:
    """Embed a prefix of the text, falling back to shorter prefixes if the model rejects it."""
    *longer, shortest = (text.encode()[:size].decode(errors="ignore") for size in _PREFIX_BYTES)
    for prefix in longer:
        try:
            return await memory._embedding_of(prefix)
        except Exception as error:
            # A shorter prefix would not help: the embedder has already retried after a rate limit.
            if isinstance(error, InvalidRequest) or pause_after(error) is not None:
                raise
    return await memory._embedding_of(shortest)


async def try_to_embed(memory: Memory, text: str) -> Any:
    """Like `embed_prefix`, but if the model fails, log the error and return `NO_EMBEDDING`."""
    try:
        return await embed_prefix(memory, text)
    except InvalidRequest:
        # The function itself is invalid, and would fail for every item.
        raise
    except Exception as error:
        _logger.warning(
            "The embedding model failed with %r. The item is stored without an embedding, so a "
            "semantic search cannot rank it; call Memory.compare(repair=True) to create the "
            "missing embedding",
            error,
        )
        return NO_EMBEDDING


async def put_prepared(
    memory: Memory,
    id: str,
    fact: Mapping[str, Any],
    embedding: Any,
    tx: Transaction | None,
    embed: Callable[[Memory, str], Awaitable[Any]] = try_to_embed,
) -> None:
    """Store a validated fact. If `embedding` is None and the text is new, `embed` computes it."""

    async def make(old: dict[str, Any] | None) -> Edit:
        made = embedding
        if made is None and (old is None or old["text"] != fact["text"]):
            made = await embed(memory, fact["text"])
        if made is not NO_EMBEDDING:
            await memory._check_length(made)
        return Edit(fact, made)

    await memory._change(id, make, tx, (fact["subject"],))
