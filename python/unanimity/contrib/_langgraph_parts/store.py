"""A LangGraph store that keeps agents' long-term memory in a `Memory`.

    graph = builder.compile(store=LangGraphStore(memory))

Each item is a fact: the id contains the namespace and the key, the metadata contains the value's
fields, and the text is what gets embedded. Invariants: the puts and deletes of a batch are applied
atomically; an expired item is never returned, even if it has not been deleted yet. With a
checkpointer on the same memory, the items that a node puts are committed together with its result,
and are readable before then.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from copy import deepcopy
from datetime import datetime, timedelta, timezone
from functools import partial
from typing import TYPE_CHECKING, Any

from langgraph.store.base import (
    BaseStore,
    GetOp,
    InvalidNamespaceError,
    Item,
    ListNamespacesOp,
    MatchCondition,
    Op,
    PutOp,
    Result,
    SearchItem,
    SearchOp,
    TTLConfig,
    get_text_at_path,
    tokenize_path,
)

from ..._base.arguments import check_synchronous
from ..._base.module_names import keep_module_name
from ..._exceptions import InvalidRequest
from ..._governance.erasure.conversations import erasure_mark
from ..._memory.changes.turns import Turn
from ..._memory.search.ranking import by_similarity
from ..._memory.storage.arguments import check_id, check_subject
from ..._memory.storage.edits import DELETE, NO_EMBEDDING, Edit, check_subject_kept
from ..._memory.storage.metadata_filter import ORDERS, is_scalar
from ..._memory.storage.unindexed import ITEM_KEY, is_unindexed
from ..._stores.similarity import similarity
from ..._values.capture import snapshot
from .._either_memory import EitherMemory
from .buffer import PreparedItem, WriteBuffer, Writer

if TYPE_CHECKING:
    from ... import sync
    from ...memory import Memory


_OWN = ITEM_KEY
# Refreshing the TTL is a write, so a read does it only after this fraction of the TTL has passed.
_REFRESH_FRACTION = 0.05
_Fact = Mapping[str, Any]
# The uncommitted writes of running nodes, by id. None is a deletion.
_BufferedItems = Mapping[str, PreparedItem | None]
_Renewals = dict[str, _Fact]
_OPERATORS = ("$eq", "$ne", *ORDERS, "$in", "$nin")
_LOGICAL = ("$and", "$or", "$not", "$nor")


class LangGraphStore(BaseStore):  # type: ignore[misc, unused-ignore]
    """A LangGraph store backed by a `Memory`, either async or from `unanimity.sync`.

    `fields` selects the parts of a value to embed, such as `["text", "notes[*].title"]`; by
    default, the entire value is embedded. `subject` is a function that takes a namespace and
    returns the person whom its items belong to, for `Memory.erase`. `ttl` is LangGraph's
    `TTLConfig`.

    Examples:
        >>> from unanimity.contrib.langgraph import LangGraphStore
        >>> from unanimity.sync import Memory, SqliteStore
        >>> store = LangGraphStore(Memory(SqliteStore("facts.db"), journal="memory:"))
        >>> store.put(("users", "ann"), "drinks", {"likes": "tea"})
        >>> store.get(("users", "ann"), "drinks").value
        {'likes': 'tea'}
    """

    supports_ttl = True

    def __init__(
        self,
        memory: Memory | sync.Memory,
        *,
        fields: Sequence[str] | None = None,
        subject: Callable[[tuple[str, ...]], str | None] | None = None,
        ttl: TTLConfig | None = None,
    ) -> None:
        """Use `memory`, which may also contain other facts."""
        check_synchronous(subject, "subject")
        self._either = EitherMemory(memory)
        core = self._either.core
        self._stores, self._editor = core.stores, core.editor
        self._buffer = WriteBuffer.of(core)
        self._fields = ["$"] if fields is None else list(fields)
        self._subject = subject
        self.ttl_config = ttl

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Run a batch of operations. Its puts and deletes are applied atomically."""
        run = partial(self._run, list(map(_captured, ops)), self._buffer.current_writer())
        return self._either.wait("batch", run)

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        """Run a batch of operations. Its puts and deletes are applied atomically."""
        run = partial(self._run, list(map(_captured, ops)), self._buffer.current_writer())
        return await self._either.run("abatch", run)

    def sweep(self) -> int:
        """Delete the expired items, and return their number. Call this periodically."""
        return self._either.wait("sweep", self._sweep)

    async def asweep(self) -> int:
        """Delete the expired items, and return their number. Call this periodically."""
        return await self._either.run("asweep", self._sweep)

    async def _sweep(self) -> int:
        await self._stores.start()
        expired = [id for id, fact in (await self._facts((), {})).items() if _is_expired(fact)]
        for id in expired:
            await self._editor.change(id, self._without_expired, None)
        return len(expired)

    async def _without_expired(self, fact: _Fact | None) -> Edit | None:
        # Another caller may have put a new value since the scan.
        is_expired = fact is not None and _is_expired(fact)
        return DELETE if is_expired else None

    # ---- operations -----------------------------------------------------------------------------

    async def _run(self, ops: list[Op], writer: Writer | None) -> list[Result]:
        for op in ops:
            if isinstance(op, (GetOp, PutOp, SearchOp)):
                _check_labels(op.namespace_prefix if isinstance(op, SearchOp) else op.namespace)
        # The last write to an item wins.
        puts = {_id_of(op.namespace, op.key): op for op in ops if isinstance(op, PutOp)}
        if puts:
            self._editor.check_reviewed("put")
        sequence = self._buffer.next_sequence()
        to_renew: _Renewals = {}
        with self._turn_for(puts) if puts and writer is None else nullcontext() as turn:
            await (self._stores.start() if turn is None else turn.take_with_subjects())
            # Snapshot the buffer before reading the stores, so that a write committed in between is
            # found in the stores.
            waiting = self._buffer.visible()
            answers: list[Result] = await asyncio.gather(
                *[self._answer(op, waiting, to_renew) for op in ops]
            )
            now = datetime.now(timezone.utc)
            prepared = await asyncio.gather(
                *[self._prepare(id, op, now, waiting, writer) for id, op in puts.items()]
            )
            items = dict(zip(puts, prepared, strict=True))
            if turn is not None:
                await self._buffer.write_through(items, sequence, turn)
            elif writer is not None and items and not self._buffer.add(writer, items, sequence):
                await self._buffer.write_late(items, sequence)
        # A renewal is another write, which must not wait for this call's locks.
        await self._renew(to_renew)
        return answers

    def _turn_for(self, puts: Mapping[str, PutOp]) -> Turn:
        stored = (op for op in puts.values() if op.value is not None)
        subjects = [self._subject_of(tuple(op.namespace)) for op in stored]
        for subject in subjects:
            check_subject(subject)
        return self._buffer.turn_for(puts, subjects)

    async def _answer(self, op: Op, waiting: _BufferedItems, to_renew: _Renewals) -> Result:
        if isinstance(op, GetOp):
            return await self._get(op, waiting, to_renew)
        if isinstance(op, SearchOp):
            return await self._search(op, waiting, to_renew)
        if isinstance(op, ListNamespacesOp):
            return await self._list_namespaces(op, waiting)
        if isinstance(op, PutOp):
            return None
        raise InvalidRequest(f"{op!r} is not a LangGraph store operation")

    async def _prepare(
        self, id: str, op: PutOp, now: datetime, waiting: _BufferedItems, writer: Writer | None
    ) -> PreparedItem | None:
        """Validate and embed an item now, so that its commit cannot fail. None is a deletion."""
        check_id(id)
        old = await self._read(id, waiting)
        if old is not None and _OWN in old["metadata"] and _namespace(old) != tuple(op.namespace):
            raise InvalidRequest(
                f"The item {op.key!r} has the same id as an item in the namespace "
                f"{_namespace(old)!r}; remove that item with memory.forget({id!r})"
            )
        if op.value is None:
            return None
        if _OWN in op.value:
            raise InvalidRequest(f"The key {_OWN!r} is reserved; rename it in the item {op.key!r}")
        subject = self._subject_of(tuple(op.namespace))
        text = self._text_of(op)
        own = _description(op, now, old)
        if not text:
            own["is_searched"] = False
        fact = self._editor.checked_fact(
            id, text or json.dumps(op.value, default=str), {**op.value, _OWN: own}, subject
        )
        self._editor.checked_embedding(id, None)
        check_subject_kept(f"the item {op.key!r}", old, subject)
        erasure = None
        if writer is not None and subject is not None:
            erasure = await erasure_mark(self._buffer.rows, subject)
        if not text:
            embedding = NO_EMBEDDING
        elif old is not None and old["text"] == text and _is_embedded(old):
            embedding = None if (known := waiting.get(id)) is None else known.embedding
        else:
            embedding = await self._stores.embeddings.of_prefix(text)
            await self._stores.embeddings.check_comparable(embedding)
        return PreparedItem(fact, embedding, erasure)

    def _subject_of(self, namespace: tuple[str, ...]) -> str | None:
        try:
            return None if self._subject is None else self._subject(namespace)
        except Exception as error:
            # Storing the item without its subject would hide it from an erasure.
            raise InvalidRequest(
                f"The `subject` function raised {error!r} for the namespace {namespace!r}; make "
                "it return None for a namespace that has no subject"
            ) from error

    def _text_of(self, op: PutOp) -> str:
        """Return the text to embed."""
        paths = self._fields if op.index is None else op.index or []
        texts: list[str] = []
        for path in paths:
            texts += get_text_at_path(op.value, path if path == "$" else tokenize_path(path))
        return "\n".join(texts)

    async def _read(self, id: str, waiting: _BufferedItems) -> _Fact | None:
        if id in waiting:
            item = waiting[id]
            return None if item is None else item.fact
        return (await self._stores.read([id], consistently=True)).get(id)

    async def _get(self, op: GetOp, waiting: _BufferedItems, to_renew: _Renewals) -> Item | None:
        id = _id_of(op.namespace, op.key)
        fact = await self._read(id, waiting)
        if fact is None or _OWN not in fact["metadata"] or _is_expired(fact):
            return None
        if _namespace(fact) != tuple(op.namespace):
            return None
        if op.refresh_ttl:
            to_renew[id] = fact
        return Item(**_item(fact))

    async def _search(
        self, op: SearchOp, waiting: _BufferedItems, to_renew: _Renewals
    ) -> list[SearchItem]:
        check_filter(op.filter or {})
        embeddings, embedding = self._stores.embeddings, None
        # The search may be repeated, and may then hold locks, so the model is called before it.
        if op.query and embeddings.embedder is not None:
            embedding = embeddings.checked(await embeddings.embedder.of_query(op.query))
            await embeddings.check_comparable(embedding)
        scored = await self._stores.whole.search(partial(self._find, op, embedding, waiting), list)
        if op.refresh_ttl:
            to_renew.update((id, fact) for id, (fact, _) in scored.items())
        return [SearchItem(**_item(fact), score=score) for fact, score in scored.values()]

    async def _find(
        self, op: SearchOp, embedding: Any, waiting: _BufferedItems
    ) -> dict[str, tuple[_Fact, float | None]]:
        """Read the facts that match a search, with their scores."""
        wanted = op.filter or {}
        # Let the database narrow the search, except on 0 and 1, which LangGraph treats as equal to
        # booleans.
        plain = {name: one for name, one in wanted.items() if is_scalar(one) and one not in (0, 1)}
        found = {
            id: fact
            for id, fact in (await self._facts(op.namespace_prefix, waiting, plain)).items()
            if not _is_expired(fact) and is_match(fact["metadata"], wanted)
        }
        end = op.offset + op.limit
        scores: dict[str, float | None] = {}
        if embedding is not None:
            searched = [id for id, fact in found.items() if not is_unindexed(fact)]
            scores |= await self._nearest(embedding, end, searched, waiting)
            # Items without an embedding come last.
            scores |= {id: None for id in found if id not in scores}
        else:
            # Newest first, like LangGraph's own stores.
            latest = sorted(found, key=lambda id: str(_own(found[id])["updated_at"]), reverse=True)
            scores |= dict.fromkeys(latest)
        chosen = [id for id in scores if id in found][op.offset : end]
        return {id: (found[id], scores[id]) for id in chosen}

    async def _nearest(
        self, embedding: Any, limit: int, ids: Sequence[str], waiting: _BufferedItems
    ) -> dict[str, float]:
        """Return the scores of the items most similar to the query, best first."""
        buffered = {
            id: item.embedding
            for id in ids
            if (item := waiting.get(id)) is not None and item.embedding is not None
        }
        scores = {
            id: similarity(embedding, one)
            for id, one in buffered.items()
            if one is not NO_EMBEDDING
        }
        if limit and (stored := {id for id in ids if id not in buffered}):
            found = await self._either.core.search.nearest.find(embedding, limit, stored)
            # Sparse vectors and multivectors have only the store's score.
            ranked = {
                id: (rank.score if rank.similarity is None else rank.similarity) or 0.0
                for id, rank in found.items()
            }
            if not scores:
                return ranked
            scores |= ranked
        return dict(list(by_similarity(scores).items())[:limit])

    async def _list_namespaces(
        self, op: ListNamespacesOp, waiting: _BufferedItems
    ) -> list[tuple[str, ...]]:
        conditions = op.match_conditions or ()
        for condition in conditions:
            if condition.match_type not in ("prefix", "suffix"):
                raise InvalidRequest(
                    f"match_type must be 'prefix' or 'suffix', got {condition.match_type!r}"
                )
        found = {
            _namespace(fact)
            for fact in (await self._facts((), waiting)).values()
            if not _is_expired(fact)
        }
        matching = {
            namespace[: op.max_depth]
            for namespace in found
            if all(_has_path(namespace, condition) for condition in conditions)
        }
        return sorted(matching)[op.offset : op.offset + op.limit]

    async def _facts(
        self,
        namespace: Sequence[str],
        waiting: _BufferedItems,
        where: Mapping[str, Any] | None = None,
    ) -> dict[str, _Fact]:
        """Read the facts that are LangGraph items, in a namespace and its descendants."""
        prefix = "".join(f"{label}." for label in namespace)
        stored = await self._stores.rows.find(where or {}, None, None, prefix)
        found: dict[str, _Fact] = {id: fact for id, fact in stored.items() if id not in waiting}
        for id, item in waiting.items():
            if item is not None and id.startswith(prefix):
                found[id] = item.fact
        return {
            id: fact
            for id, fact in found.items()
            if _OWN in fact["metadata"] and _namespace(fact)[: len(namespace)] == tuple(namespace)
        }

    async def _renew(self, facts: Mapping[str, _Fact]) -> None:
        """Refresh the TTL of items that were just read."""
        now = datetime.now(timezone.utc)
        for id, fact in facts.items():
            ttl = _own(fact).get("ttl")
            if ttl is None or _own(fact)["expires_at"] > _later(now, ttl * (1 - _REFRESH_FRACTION)):
                continue
            await self._editor.change(id, self._with_later_expiry, None)

    async def _with_later_expiry(self, fact: _Fact | None) -> Edit | None:
        # The item may have been deleted or replaced since it was read.
        if fact is None or "ttl" not in fact["metadata"].get(_OWN, {}):
            return None
        renewed = {**fact, "metadata": _renewed(fact["metadata"]), "since": None}
        return Edit(renewed)


def _captured(op: Op) -> Op:
    """Copy the parts of an operation that its caller may change."""
    if isinstance(op, PutOp):
        return op._replace(value=snapshot(op.value), index=snapshot(op.index))
    return op._replace(filter=snapshot(op.filter)) if isinstance(op, SearchOp) else op


def _check_labels(namespace: Sequence[str]) -> None:
    """Reject ambiguous labels. LangGraph checks them in its own methods, but not in a batch."""
    for label in namespace:
        if not isinstance(label, str) or not label or "." in label:
            raise InvalidNamespaceError(
                f"Namespace labels must be non-empty strings without periods, got {label!r} in "
                f"{tuple(namespace)!r}"
            )


def _id_of(namespace: Sequence[str], key: str) -> str:
    """Return an item's id. Labels cannot contain periods, so ".." ends the namespace."""
    return f"{'.'.join(namespace)}..{key}"


def _description(op: PutOp, now: datetime, old: _Fact | None) -> dict[str, Any]:
    """Return the bookkeeping data that is stored with an item's value."""
    is_new = old is None or _OWN not in old["metadata"] or _is_expired(old)
    own: dict[str, Any] = {
        "namespace": list(op.namespace),
        "key": op.key,
        "created_at": _later(now) if old is None or is_new else _own(old)["created_at"],
        "updated_at": _later(now),
    }
    if op.ttl is not None:
        own |= {"ttl": op.ttl, "expires_at": _later(now, op.ttl)}
    return own


def _is_embedded(fact: _Fact) -> bool:
    return not is_unindexed(fact) and fact["metadata"].get(_OWN, {}).get("is_embedded", True)


def _own(fact: _Fact) -> dict[str, Any]:
    own: dict[str, Any] = fact["metadata"][_OWN]
    return own


def _namespace(fact: _Fact) -> tuple[str, ...]:
    """Return an item's namespace. Its id is ambiguous if an earlier release stored a period."""
    return tuple(_own(fact)["namespace"])


def _item(fact: _Fact) -> dict[str, Any]:
    """Return the arguments for an `Item`."""
    # Copy the value, so that a caller cannot modify a buffered item.
    value = deepcopy({name: one for name, one in fact["metadata"].items() if name != _OWN})
    names = ("key", "created_at", "updated_at")
    namespace = _namespace(fact)
    return {"value": value, "namespace": namespace, **{name: _own(fact)[name] for name in names}}


def _later(now: datetime, minutes: float = 0) -> str:
    return (now + timedelta(minutes=minutes)).isoformat(timespec="microseconds")


def _renewed(metadata: dict[str, Any]) -> dict[str, Any]:
    own = metadata[_OWN]
    return {**metadata, _OWN: {**own, "expires_at": _later(datetime.now(timezone.utc), own["ttl"])}}


def _is_expired(fact: _Fact) -> bool:
    end = fact["metadata"].get(_OWN, {}).get("expires_at")
    return end is not None and bool(end <= _later(datetime.now(timezone.utc)))


def _has_path(namespace: tuple[str, ...], condition: MatchCondition) -> bool:
    path = tuple(condition.path)
    if len(path) > len(namespace):
        return False
    start = 0 if condition.match_type == "prefix" else len(namespace) - len(path)
    part = namespace[start : start + len(path)]
    return all(wanted in ("*", label) for label, wanted in zip(part, path, strict=True))


def check_filter(wanted: Mapping[str, Any]) -> None:
    """Reject a filter with an unsupported operator, even if no item would reach it."""
    for name, condition in wanted.items():
        if name in (*_LOGICAL, *_OPERATORS):
            raise InvalidRequest(
                f"{name!r} is not supported at the top level of a filter. A LangGraph filter maps "
                "field names to conditions, all of which must match"
            )
        _check(name, condition)


def _check(name: str, condition: Any) -> None:
    if not _has_operators(condition):
        inner = condition.values() if isinstance(condition, dict) else condition
        for one in inner if isinstance(condition, (dict, list, tuple)) else ():
            _check(name, one)
        return
    for operator, operand in condition.items():
        if operator not in _OPERATORS:
            raise InvalidRequest(
                f"Unsupported operator {operator!r} in the filter for {name!r}; the operators are "
                f"{', '.join(_OPERATORS)}"
            )
        if operator in ("$in", "$nin") and not isinstance(operand, (list, tuple)):
            raise InvalidRequest(f"{operator} for {name!r} requires a list, got {operand!r}")
        if operator in ORDERS and _number(operand) is None and not isinstance(operand, str):
            raise InvalidRequest(
                f"{operator} for {name!r} requires a number or a string, got {operand!r}"
            )


def is_match(value: Any, condition: Any) -> bool:
    """Whether a value satisfies a validated condition. A dict may have extra keys."""
    if _has_operators(condition) and all(key in _OPERATORS for key in condition):
        return all(_holds(value, *one) for one in condition.items())
    if isinstance(condition, dict):
        return isinstance(value, dict) and all(
            is_match(value.get(name), one) for name, one in condition.items()
        )
    if isinstance(condition, (list, tuple)):
        is_as_long = isinstance(value, list) and len(value) == len(condition)
        return is_as_long and all(map(is_match, value, condition))
    return bool(value == condition)


def _has_operators(condition: Any) -> bool:
    return isinstance(condition, dict) and any(str(key).startswith("$") for key in condition)


def _holds(value: Any, operator: str, operand: Any) -> bool:
    if operator in ORDERS:
        numbers = _number(value), _number(operand)
        if None not in numbers:
            return ORDERS[operator](*numbers)
        # `InMemoryStore` would raise here. We compare strings, such as ISO dates, and treat
        # anything else as no match.
        is_text = isinstance(value, str) and isinstance(operand, str)
        return is_text and ORDERS[operator](value, operand)
    candidates = operand if operator in ("$in", "$nin") else [operand]
    return (value in candidates) == (operator in ("$eq", "$in"))


def _number(value: Any) -> float | None:
    try:
        return float(value)
    except (TypeError, ValueError, OverflowError):
        return None


keep_module_name(__name__)
