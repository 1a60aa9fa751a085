"""OpenAI Agents SDK integration: conversations in a `Memory`, whose stores change atomically.

    await Runner.run(agent, "Hello", session=MemorySession("ann-1", memory))

Each conversation item is a fact. Invariants: the items of a turn are stored atomically; they keep
their order, even if several processes add to one conversation. The SDK itself is not imported.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from .._base.arguments import checked_text
from .._memory.changes.turns import Turn, meanwhile
from .._memory.storage.edits import check_subject_kept
from .._types import LockType
from ._either_memory import EitherMemory

if TYPE_CHECKING:
    from .. import sync
    from .._coordination.transactions.block import Transaction
    from ..memory import Memory

__all__ = ["MemorySession"]

_ITEM, _SESSION = "item", "session"
# Replaces `_ITEM` if a database would reject the item as a JSON value. Holds it as a JSON string.
_ESCAPED_ITEM = "item_json_v1"
_UNSTORABLE = re.compile("[\0\ud800-\udfff]")
# Fields that hold images, audio, files or encrypted reasoning, and so have no searchable text.
_BINARY_FIELDS = ("image_url", "file_data", "data", "audio", "encrypted_content")
# The limit on searchable text, since PostgreSQL cannot index a megabyte. The item itself is stored
# in full.
_TEXT_MAX = 100_000
# Numbers are zero-padded to this width, so that ids sort numerically.
_DIGITS = 12


class MemorySession:
    """An OpenAI Agents SDK session that stores a conversation in a unanimity `Memory`.

    `memory` is a `unanimity.memory.Memory` or a `unanimity.sync.Memory`.

    `subject` identifies the person whom the conversation belongs to, so that `Memory.erase` can
    delete it with that person's other data. To search the session's items, use
    `memory.recall(where={"session": session_id})`.

    Examples:
        >>> from unanimity.contrib.openai_agents import MemorySession
        >>> from unanimity.memory import Memory
        >>> memory = Memory(SqliteStore("facts.db"), journal="memory:")
        >>> session = MemorySession("ann-1", memory, subject="ann")
        >>> await session.add_items([{"role": "user", "content": "I drink tea"}])
        >>> await session.get_items()
        [{'role': 'user', 'content': 'I drink tea'}]
    """

    session_settings: Any = None
    """The OpenAI Agents SDK's settings for this session.

    If they have a `limit`, `get_items` uses it as its default.
    """

    def __init__(
        self, session_id: str, memory: Memory | sync.Memory, *, subject: str | None = None
    ) -> None:
        """Use `memory`, which may also contain other facts."""
        self.session_id = checked_text(session_id, "session_id")
        self._subject = subject
        self._either = EitherMemory(memory)
        self._stores, self._editor = self._either.core.stores, self._either.core.editor
        self._prefix = f"{session_id}/"

    async def get_items(self, limit: int | None = None) -> list[Any]:
        """Return the conversation's items, such as messages and tool calls, oldest first.

        If you pass `limit`, only that many of the most recent items are returned.
        """
        if limit is None:
            limit = getattr(self.session_settings, "limit", None)
        found = list((await self._either.run("get_items", self._stored)).values())
        chosen = found if limit is None else found[max(0, len(found) - limit) :]
        return [_item_of(fact) for fact in chosen]

    async def add_items(self, items: Sequence[Any]) -> None:
        """Append items, such as messages, to the conversation. Either all are stored or none."""
        if items:
            await self._either.run(
                "add_items", partial(self._add_all, list(map(self._fact_of, items)))
            )

    async def pop_item(self) -> Any:
        """Remove and return the conversation's last item. Returns None if it has no items."""
        return await self._either.run("pop_item", partial(self._change, self._pop))

    async def clear_session(self) -> None:
        """Delete all items of this conversation, such as its messages, from the `Memory`."""
        await self._either.run("clear_session", partial(self._change, self._clear))

    def _turn(self) -> Turn:
        """Serialize writers to this conversation, so that each item gets a unique number."""
        return Turn(self._stores, (), [self._subject], others=[self._lock()])

    def _lock(self) -> tuple[str, LockType]:
        return self._stores.locks.name("session", self.session_id), LockType.EXCLUSIVE

    async def _change(self, work: Any) -> Any:
        with self._turn() as turn:
            return await self._change_in(turn, work)

    async def _change_in(self, turn: Turn, work: Any) -> Any:
        async def locked(tx: Transaction) -> Any:
            # Unlike the turn's lock, the transaction's outlives this process.
            await self._editor.part_of(tx).lock([self._lock()])
            return await work(tx, await self._stored())

        return await self._editor.atomically(locked, turn)

    async def _stored(self) -> dict[str, dict[str, Any]]:
        await self._stores.start()
        found = await self._stores.rows.find({}, None, None, self._prefix)
        # Another session's id may start with the same prefix.
        own = {
            id: fact
            for id, fact in found.items()
            if fact["metadata"].get(_SESSION) == self.session_id
            and (_ITEM in fact["metadata"] or _ESCAPED_ITEM in fact["metadata"])
        }
        for fact in own.values():
            check_subject_kept(f"the session {self.session_id!r}", fact, self._subject)
        return own

    async def _add_all(self, facts: list[dict[str, Any]]) -> None:
        embed = self._stores.embeddings.try_prefix
        self._editor.checked_embedding(self._prefix, None)

        async def embed_all() -> list[Any]:
            await self._stores.start()
            return await asyncio.gather(*[embed(fact["text"]) for fact in facts])

        async def add(tx: Transaction, stored: Mapping[str, Any]) -> None:
            last = max((int(id.removeprefix(self._prefix)) for id in stored), default=0)
            for number, (fact, embedding) in enumerate(
                zip(facts, embeddings, strict=True), last + 1
            ):
                id = f"{self._prefix}{number:0{_DIGITS}}"
                await self._editor.put(id, fact, embedding, tx, embed)

        with self._turn() as turn, meanwhile(embed_all()) as embedding:
            await turn.reserve()
            embeddings = await embedding
            await self._change_in(turn, add)

    def _fact_of(self, item: Any) -> dict[str, Any]:
        stored = {_ITEM: item}
        if any(map(_UNSTORABLE.search, _strings_in(item))):
            stored = {_ESCAPED_ITEM: json.dumps(item)}
        text = _UNSTORABLE.sub(" ", _text_of(item)[:_TEXT_MAX])
        metadata = {_SESSION: self.session_id, **stored}
        return self._editor.checked_fact(self._prefix, text, metadata, self._subject)

    async def _pop(self, tx: Transaction, stored: Mapping[str, Any]) -> Any:
        if not stored:
            return None
        last = max(stored)
        await self._editor.delete(last, tx)
        return _item_of(stored[last])

    async def _clear(self, tx: Transaction, stored: Mapping[str, Any]) -> None:
        for id in stored:
            await self._editor.delete(id, tx)


def _item_of(fact: Mapping[str, Any]) -> Any:
    metadata = fact["metadata"]
    return json.loads(metadata[_ESCAPED_ITEM]) if _ESCAPED_ITEM in metadata else metadata[_ITEM]


def _text_of(item: Any) -> str:
    """Return a message's text, or the JSON of another item (such as a tool call) minus binaries."""
    content = item.get("content") if isinstance(item, Mapping) else None
    if isinstance(content, str) and content:
        return content
    parts = content if isinstance(content, list) else []
    texts = [part.get("text") for part in parts if isinstance(part, Mapping)]
    said = "\n".join(text for text in texts if isinstance(text, str))
    return said or json.dumps(_without_binary(item), default=str, ensure_ascii=False)


def _without_binary(value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return [_without_binary(one) for one in value]
    if not isinstance(value, Mapping):
        return value
    binary = (
        (*_BINARY_FIELDS, "result")
        if value.get("type") == "image_generation_call"
        else _BINARY_FIELDS
    )
    return {name: _without_binary(one) for name, one in value.items() if name not in binary}


def _strings_in(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, (Mapping, list, tuple)):
        for one in value.items() if isinstance(value, Mapping) else value:
            yield from _strings_in(one)
