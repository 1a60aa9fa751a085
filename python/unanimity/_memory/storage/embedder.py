"""Computes embeddings in batches, using the caller's function.

A model takes little longer for a batch than for one input, so concurrent callers share a call.
Invariants: the batch size is bounded; an input that the function rejects does not fail the others;
a search never waits behind inputs that are being stored; rate-limited calls are retried with
back-off.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from inspect import isawaitable
from typing import Any, Protocol

from ..._exceptions import InvalidRequest
from ..._runtime.bridge import in_thread
from ..._stores import is_async
from ..._stores.refusals import pause_after
from .arguments import captured_embedding


class EmbeddingModel(Protocol):
    """A model that embeds queries differently from documents, like LangChain's embeddings."""

    def embed_documents(self, texts: list[str], /) -> Any:
        """Return an embedding for each text."""

    def embed_query(self, text: str, /) -> Any:
        """Return the embedding of a search query."""


Embed = Callable[[list[str]], Any] | EmbeddingModel
"""An async or sync function that maps a list of strings to their embeddings, or a model."""

_BATCH_MAX = 64
# Once this many inputs have failed individually, assume that the function itself is broken.
_FAILURES_MAX = 2
# The back-off delays after a rate limit, unless the server requests longer ones.
_PAUSES_SECONDS = (1.0, 2.0, 4.0, 8.0, 16.0, 30.0)
_PAUSE_SECONDS_MAX = 60.0


class Embedder:
    """A memory's embedding function, and the inputs that are queued for it."""

    def __init__(self, embed: Embed) -> None:
        """Use the function `embed`. A sync function runs in a thread."""
        self._embed: Any = embed
        self._embed_query: Any = None
        if hasattr(embed, "embed_documents") and hasattr(embed, "embed_query"):
            # LangChain's models also have async versions of these methods.
            self._embed = getattr(embed, "aembed_documents", embed.embed_documents)
            self._embed_query = getattr(embed, "aembed_query", embed.embed_query)
        if not callable(self._embed):
            raise InvalidRequest(
                "embed must be a function that takes a list of strings and returns an embedding "
                f"for each, got {type(embed).__name__}"
            )
        self._waiting: list[tuple[str, asyncio.Future[Any]]] = []
        self._work: asyncio.Task[None] | None = None

    async def of_query(self, text: str) -> Any:
        """Compute the embedding of a search query, bypassing the queue."""
        if self._embed_query is not None:
            return await self._call_with_backoff(self._embed_query, text)
        return (await self._call([text]))[0]

    async def of_all(self, texts: Sequence[str]) -> list[Any]:
        """Compute the embeddings for one caller's list of strings."""
        made: list[Any] = []
        for at in range(0, len(texts), _BATCH_MAX):
            made += await self._call(list(texts[at : at + _BATCH_MAX]))
        return made

    async def of_text(self, text: str | None) -> Any:
        """Compute the embedding of one string, batched with those of other callers."""
        answer = asyncio.get_running_loop().create_future()
        self._waiting.append((text or "", answer))
        if self._work is None or self._work.done():
            self._work = asyncio.ensure_future(self._run())
        return await answer

    async def _run(self) -> None:
        while self._waiting:
            # Yield, so that concurrent callers can join the batch.
            await asyncio.sleep(0)
            group, self._waiting = self._waiting[:_BATCH_MAX], self._waiting[_BATCH_MAX:]
            try:
                await self._answer([one for one in group if not one[1].done()])
            finally:
                for _, answer in group:
                    # This has an effect only if this task was cancelled, for example at loop
                    # shutdown.
                    answer.cancel()

    async def _answer(self, group: list[tuple[str, asyncio.Future[Any]]]) -> None:
        """Compute the embeddings as a batch, or one at a time if the batch fails."""
        if not group:
            return
        error = await self._try(group)
        failures = 0
        for one in group if error is not None and len(group) > 1 else ():
            if failures < _FAILURES_MAX and (alone := await self._try([one])) is not None:
                failures += 1
                _fail([one], alone)
        if error is not None:
            _fail(group, error)

    async def _try(self, group: list[tuple[str, asyncio.Future[Any]]]) -> Exception | None:
        """Resolve all futures in the group, or return the error."""
        try:
            made = await self._call([text for text, _ in group])
        except Exception as error:
            return error
        for (_, answer), embedding in zip(group, made, strict=True):
            if not answer.done():
                answer.set_result(embedding)
        return None

    async def _call(self, texts: list[str]) -> list[Any]:
        """Call the function, and check that it returned one embedding per input."""
        made = await self._call_with_backoff(self._embed, texts)
        try:
            found = list(made)
        except TypeError:
            found = None
        if found is None or len(found) != len(texts):
            given = type(made).__name__ if found is None else f"{len(found)} values"
            raise InvalidRequest(
                f"embed returned {given} for a list of {len(texts)} strings; it must return a "
                "list with one embedding per string"
            )
        # The function may reuse its output for the next call.
        return list(map(captured_embedding, found))

    async def _call_with_backoff(self, embed: Callable[[Any], Any], given: Any) -> Any:
        """Call one of the model's functions, retrying with back-off if it is rate-limited."""
        for pause in _PAUSES_SECONDS:
            try:
                return await self._call_once(embed, given)
            except Exception as error:
                wanted = pause_after(error)
                if wanted is None or wanted > _PAUSE_SECONDS_MAX:
                    raise
            await asyncio.sleep(max(wanted, pause))
        return await self._call_once(embed, given)

    async def _call_once(self, embed: Callable[[Any], Any], given: Any) -> Any:
        """Call one of the model's functions, in a thread if it is sync."""
        if is_async(embed):
            return await embed(given)
        made = await in_thread(_call_and_drain, embed, given)
        return await made if isawaitable(made) else made


def _call_and_drain(embed: Callable[[Any], Any], given: Any) -> Any:
    made = embed(given)
    # A generator runs the model lazily, so consume it in this thread.
    return list(made) if hasattr(made, "__next__") else made


def _fail(group: list[tuple[str, asyncio.Future[Any]]], error: Exception) -> None:
    for _, answer in group:
        if not answer.done():
            answer.set_exception(error)
