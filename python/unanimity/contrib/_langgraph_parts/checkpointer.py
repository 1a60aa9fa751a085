"""A LangGraph checkpointer that stores agent state in the same transactions as agent memory.

    builder.compile(checkpointer=LangGraphCheckpointer(memory), store=LangGraphStore(memory))

Checkpoints are stored in tables next to the memory's rows. Invariant: a node's store writes and its
return value are committed atomically.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from ..._base.arguments import check_synchronous
from ..._base.module_names import keep_module_name
from ..._coordination.internals import TransactionInternals
from ..._exceptions import InvalidRequest, TransactionAborted
from ..._governance.erasure.conversations import CHECKPOINT_NOTE, CHECKPOINTERS
from ..._tables import Operation
from ..._values.capture import snapshot
from .._either_memory import EitherMemory
from .attempts import STATUS_CHANNELS, TRACKER, Attempt
from .buffer import WriteBuffer
from .check import check_langgraph, is_transcript
from .history import INHERITED, ChannelHistories
from .tables import CheckpointTables

if TYPE_CHECKING:
    from langchain_core.runnables import RunnableConfig

    from ... import sync
    from ...memory import Memory


# An alias, because the checkpointer's `list` method shadows the builtin.
Operations: TypeAlias = list[Operation]


class _Owners:
    """Maps conversations to subjects for an erasure. Shared by LangGraph's checkpointer copies."""

    def __init__(self, rows: Any, subject: Callable[[str], str | None] | None) -> None:
        check_synchronous(subject, "subject")
        self.rows, self._subject = rows, subject

    def subject_of(self, thread: str) -> str | None:
        if self._subject is None:
            raise LookupError(thread)
        try:
            return self._subject(thread)
        except Exception as error:
            # For example, the thread belongs to another application. The receipt reports it.
            raise LookupError(thread) from error

    def running(self) -> Collection[str]:
        return TRACKER.running_threads(self.rows)


@dataclass(frozen=True)
class _Serialized:
    """A checkpoint in its state at the time of the call. The next node may change the original."""

    thread: str
    namespace: str
    id: str
    parent: str | None
    is_completion: bool
    """Whether it has the results of the parent's step. A new input replaces that step instead."""
    row: list[Any]
    values: list[list[Any]]
    appended: list[tuple[str, str, int, list[Any]]]
    """For each `TranscriptChannel`: its name and version, how many messages stay, and the new ones.
    """


class LangGraphCheckpointer(BaseCheckpointSaver[str]):  # type: ignore[misc, unused-ignore]
    """A LangGraph checkpointer backed by a `Memory`, either async or from `unanimity.sync`.

    A node's writes to a `LangGraphStore` on the same memory are committed atomically with the
    node's return value. If an attempt fails, is interrupted or crashes, its writes are discarded.

    `subject` is a function that takes a thread id and returns the person whom the conversation
    belongs to, or None. Each checkpoint records its result for `Memory.erase`.

    Examples:
        >>> from langgraph.graph import START, MessagesState, StateGraph
        >>> from unanimity.contrib.langgraph import LangGraphCheckpointer
        >>> from unanimity.sync import Memory, SqliteStore
        >>> memory = Memory(SqliteStore("facts.db"), journal="memory:")
        >>> graph = StateGraph(MessagesState).add_node("talk", lambda state: {"messages": "Hello"})
        >>> agent = graph.add_edge(START, "talk").compile(LangGraphCheckpointer(memory))
        >>> for _ in range(2):
        ...     said = agent.invoke({"messages": []}, {"configurable": {"thread_id": "1"}})
        >>> len(said["messages"])
        2
    """

    def __init__(
        self,
        memory: Memory | sync.Memory,
        *,
        serde: SerializerProtocol | None = None,
        subject: Callable[[str], str | None] | None = None,
    ) -> None:
        """Store checkpoints next to the memory's rows. `serde` is LangGraph's serializer."""
        check_langgraph()
        super().__init__(serde=serde)
        self._either = EitherMemory(memory)
        self.memory = self._either.memory
        """The memory. The checkpointer does not touch its other facts."""
        self._buffer = WriteBuffer.of(self._either.core)
        self._owners = _Owners(self._buffer.rows, subject)
        CHECKPOINTERS.add(self._owners)
        self._rows = self._either.core.stores.names["rows"]
        self._tables = CheckpointTables(self.memory.service.stores[self._rows])
        self._ready: set[str] = set()

    async def _start(self) -> None:
        """Create the tables if they do not exist."""
        await self.memory.start()
        if self._ready:
            return
        if not await self._tables.exist():
            try:
                await self._change(self._tables.create())
            except TransactionAborted as error:
                # Another process may have created them concurrently, or the role may not create
                # tables. `erase` asks the `subject` function about threads without an owner.
                is_rejected = error.code == "transaction.aborted.vote"
                if not await self._tables.exist() and not (
                    is_rejected and await self._tables.do_without_owners()
                ):
                    raise
        # The flag is a set, so that it is shared with LangGraph's copies of this object.
        self._ready.add(self._rows)

    # ---- writing --------------------------------------------------------------------------------

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint."""
        put = partial(self._put, self._serialized(config, checkpoint, metadata, new_versions))
        return self._either.wait("put", put)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint."""
        put = partial(self._put, self._serialized(config, checkpoint, metadata, new_versions))
        return await self._either.run("aput", put)

    def _serialized(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> _Serialized:
        thread, namespace = _place(config)
        id, parent = checkpoint["id"], get_checkpoint_id(config)
        content: dict[str, Any] = {**checkpoint}
        values = content.pop("channel_values")
        noted = get_checkpoint_metadata(config, metadata)
        run = noted.get("run_id")
        row: Any = [thread, namespace, id, parent, None if run is None else str(run)]
        row += [*self.serde.dumps_typed(content), *self.serde.dumps_typed(noted)]
        stored, appended = [], []
        with TRACKER.inputs_of(thread, namespace).serializing(metadata.get("step", -1)) as original:
            for channel, version in new_versions.items():
                if is_transcript(value := values.get(channel)):
                    messages = snapshot(original([entry.value for entry in value.entries]))
                    appended.append((channel, str(version), value.base, messages))
                elif channel in values:
                    place = [thread, namespace, channel, str(version)]
                    stored.append([*place, *self.serde.dumps_typed(original(value))])
        is_completion = metadata.get("source") == "loop"
        return _Serialized(thread, namespace, id, parent, is_completion, row, stored, appended)

    async def _put(self, checkpoint: _Serialized) -> RunnableConfig:
        await self._start()
        place = checkpoint.thread, checkpoint.namespace, checkpoint.id
        stored = [*checkpoint.values, *await self._transcripts(checkpoint)]
        operations = [
            *self._tables.put_values(stored),
            *self._tables.put_checkpoint(checkpoint.row),
            *self._put_owner(checkpoint.thread),
        ]
        completed = checkpoint.parent if checkpoint.is_completion else None
        change = partial(self._add, operations=operations)
        await self._buffer.commit_checkpoint(*place, completed, change)
        return _config(*place)

    def _put_owner(self, thread: str) -> Operations:
        try:
            return self._tables.put_owner(thread, self._owners.subject_of(thread))
        except LookupError:
            return []

    async def _transcripts(self, checkpoint: _Serialized) -> Sequence[Any]:
        """Return a row with the full message list of each `TranscriptChannel` that has changed."""
        place, rows = (checkpoint.thread, checkpoint.namespace), []
        for channel, version, kept, messages in checkpoint.appended:
            parent = await self._get(_config(*place, checkpoint.parent or "")) if kept else None
            earlier = parent.checkpoint["channel_values"].get(channel, []) if parent else []
            if len(earlier) < kept:
                raise InvalidRequest(
                    f"Cannot append to the channel {channel!r}: the conversation was deleted "
                    "while its graph was running"
                )
            value = self.serde.dumps_typed([*earlier[:kept], *messages])
            rows.append([*place, channel, version, *value])
        return rows

    def put_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        """Store a task's writes, atomically with the items that it put in the store."""
        with self._claim(config, writes, task_id) as claimed:
            operations = self._serialized_writes(config, writes, task_id, task_path)
            put = partial(self._put_writes, _place(config)[0], operations, claimed)
            self._either.wait("put_writes", put)

    async def aput_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        """Store a task's writes, atomically with the items that it put in the store."""
        with self._claim(config, writes, task_id) as claimed:
            operations = self._serialized_writes(config, writes, task_id, task_path)
            put = partial(self._put_writes, _place(config)[0], operations, claimed)
            await self._either.run("aput_writes", put)

    def _claim(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task: str
    ) -> AbstractContextManager[Sequence[Attempt]]:
        if all(channel in STATUS_CHANNELS for channel, _ in writes):
            return nullcontext(())
        return self._buffer.claim(_place(config)[0], task)

    def _serialized_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task: str, path: str
    ) -> Operations:
        thread, namespace = _place(config)
        checkpoint = get_checkpoint_id(config)
        rows = {}
        for at, (channel, value) in enumerate(writes):
            position = WRITES_IDX_MAP.get(channel, at)
            row = [thread, namespace, checkpoint, task, position, path, channel]
            rows[position] = [*row, *self.serde.dumps_typed(value)]
        return self._tables.put_writes(list(rows.values()))

    async def _put_writes(
        self, thread: str, operations: Operations, claimed: Sequence[Attempt]
    ) -> None:
        await self._start()
        if operations:
            change = partial(self._add, operations=operations)
            await self._buffer.commit_result(thread, claimed, change)

    async def _change(self, operations: Operations) -> None:
        async def change(tx: Any) -> None:
            self._add(tx, operations)

        if operations:
            await self._either.core.editor.atomically(change)

    def _add(self, tx: Any, operations: Operations) -> None:
        request = TransactionInternals(tx).request
        request.metadata = {**request.metadata, CHECKPOINT_NOTE: True}
        for operation in operations:
            tx.add(self._rows, **operation)

    def get_next_version(self, current: str | None, channel: None) -> str:
        """Return a version that is unique across the branches of the conversation."""
        number = 0 if current is None else int(str(current).partition(".")[0])
        return f"{number + 1:032}.{random.randrange(10**16):016}"

    # ---- reading --------------------------------------------------------------------------------

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that the config specifies, or else the latest one."""
        return self._either.wait("get_tuple", partial(self._load, config))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that the config specifies, or else the latest one."""
        return await self._either.run("aget_tuple", partial(self._load, config))

    async def _load(self, config: RunnableConfig) -> CheckpointTuple | None:
        found = await self._get(config)
        TRACKER.note_loaded(config, self._buffer.rows, found.checkpoint["id"] if found else "")
        return found

    async def _get(self, config: RunnableConfig) -> CheckpointTuple | None:
        await self._start()
        thread, namespace = _place(config)
        found = await self._tables.checkpoints(
            limit=1, thread=thread, namespace=namespace, id=get_checkpoint_id(config) or None
        )
        return await self._whole(found[0]) if found else None

    async def _whole(self, row: Mapping[str, Any]) -> CheckpointTuple:
        """Load a checkpoint's values and writes."""
        thread, namespace, id = row["thread"], row["namespace"], row["id"]
        content = self._loaded(row["kind"], row["content"])
        versions = {name: str(one) for name, one in content["channel_versions"].items()}
        stored = await self._tables.values(thread, namespace, list(versions.values()))
        values = {
            name: self.serde.loads_typed(stored[name, version])
            for name, version in versions.items()
            if (name, version) in stored
        }
        checkpoint: Any = {**content, "channel_values": values}
        writes = await self._tables.writes(thread, namespace, id)
        return CheckpointTuple(
            _config(thread, namespace, id),
            checkpoint,
            self._metadata(row),
            None if row["parent"] is None else _config(thread, namespace, row["parent"]),
            [
                (one["task"], one["channel"], self._loaded(one["kind"], one["content"]))
                for one in writes
            ],
        )

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, Any]:
        """Return the history that LangGraph needs to rebuild delta channels."""
        read = partial(self._history, config, channels)
        return self._either.wait("get_delta_channel_history", read)

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, Any]:
        """Return the history that LangGraph needs to rebuild delta channels."""
        read = partial(self._history, config, channels)
        return await self._either.run("aget_delta_channel_history", read)

    async def _history(self, config: RunnableConfig, channels: Sequence[str]) -> dict[str, Any]:
        await self._start()
        histories = ChannelHistories(self._tables, self.serde, *_place(config))
        return await histories.read(get_checkpoint_id(config) or None, channels)

    def _loaded(self, kind: str, content: Any) -> Any:
        return self.serde.loads_typed((kind, bytes(content)))

    def _metadata(self, row: Mapping[str, Any]) -> Any:
        return self._loaded(row["metadata_kind"], row["metadata"])

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """List checkpoints, newest first."""
        find = partial(self._find, config, filter, before, limit)
        for row in self._either.wait("list", find):
            yield self._either.wait("list", partial(self._whole, row))

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        """List checkpoints, newest first."""
        find = partial(self._find, config, filter, before, limit)
        for row in await self._either.run("alist", find):
            yield await self._either.run("alist", partial(self._whole, row))

    async def _find(
        self,
        config: RunnableConfig | None,
        filter: dict[str, Any] | None,
        before: RunnableConfig | None,
        limit: int | None,
    ) -> Sequence[Mapping[str, Any]]:
        await self._start()
        place = {} if config is None else config["configurable"]
        found = await self._tables.checkpoints(
            limit=None if filter else limit,
            before=None if before is None else get_checkpoint_id(before),
            thread=None if config is None else str(place["thread_id"]),
            namespace=place.get("checkpoint_ns"),
            id=place.get("checkpoint_id") or None,
        )
        if config is not None:
            # A replayed subgraph loads its checkpoint this way.
            TRACKER.note_loaded(config, self._buffer.rows, None)
        if filter:
            found = [row for row in found if _has_values(self._metadata(row), filter)]
        return found[:limit]

    # ---- deleting -------------------------------------------------------------------------------

    def delete_thread(self, thread_id: str) -> None:
        """Delete a conversation. Items in the store are kept."""
        self._either.wait("delete_thread", partial(self._delete, [thread_id]))

    async def adelete_thread(self, thread_id: str) -> None:
        """Delete a conversation. Items in the store are kept."""
        await self._either.run("adelete_thread", partial(self._delete, [thread_id]))

    async def _delete(self, threads: Sequence[str]) -> None:
        await self._start()
        await self._change([one for id in threads for one in self._tables.delete_thread(str(id))])

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a conversation, including its history."""
        copy = partial(self._copy, source_thread_id, target_thread_id)
        self._either.wait("copy_thread", copy)

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a conversation, including its history."""
        copy = partial(self._copy, source_thread_id, target_thread_id)
        await self._either.run("acopy_thread", copy)

    async def _copy(self, source: str, target: str) -> None:
        await self._start()
        await self._change(
            [*self._tables.copy(str(source), str(target)), *self._put_owner(str(target))]
        )

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints and writes of the given runs."""
        self._either.wait("delete_for_runs", partial(self._delete_runs, [*run_ids]))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints and writes of the given runs."""
        await self._either.run("adelete_for_runs", partial(self._delete_runs, [*run_ids]))

    async def _delete_runs(self, runs: Sequence[str]) -> None:
        await self._start()
        found = await self._tables.checkpoints(runs=[str(run) for run in runs]) if runs else []
        gone: dict[tuple[str, str], set[str]] = {}
        for row in found:
            gone.setdefault((row["thread"], row["namespace"]), set()).add(row["id"])
        for (thread, namespace), ids in gone.items():
            await self._delete_some(thread, namespace, ids)

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Keep only each conversation's latest checkpoints, or none with `strategy="delete"`."""
        self._either.wait("prune", partial(self._prune, [*thread_ids], strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Keep only each conversation's latest checkpoints, or none with `strategy="delete"`."""
        await self._either.run("aprune", partial(self._prune, [*thread_ids], strategy))

    async def _prune(self, threads: Sequence[str], strategy: str) -> None:
        if strategy not in ("keep_latest", "delete"):
            raise InvalidRequest(f"strategy must be 'keep_latest' or 'delete', got {strategy!r}")
        if strategy == "delete":
            return await self._delete(threads)
        await self._start()
        for thread in map(str, threads):
            latest: dict[str, Mapping[str, Any]] = {}
            older: dict[str, set[str]] = {}
            for row in await self._tables.checkpoints(thread=thread):
                if latest.setdefault(row["namespace"], row) is not row:
                    older.setdefault(row["namespace"], set()).add(row["id"])
            for namespace, ids in older.items():
                await self._delete_some(thread, namespace, ids)

    async def _delete_some(self, thread: str, namespace: str, ids: Collection[str]) -> None:
        """Delete checkpoints, and the values that no other checkpoint uses."""
        # Read the values first, so that those of a concurrently added checkpoint are not seen as
        # unused.
        stored = await self._tables.values(thread, namespace, None)
        found = await self._tables.checkpoints(thread=thread, namespace=namespace)
        kept = [row for row in found if row["id"] not in ids]
        used = {(INHERITED, row["id"]) for row in kept}
        histories = ChannelHistories(self._tables, self.serde, thread, namespace)
        copies = []
        for row in kept:
            versions = self._loaded(row["kind"], row["content"])["channel_versions"]
            used |= {(channel, str(version)) for channel, version in versions.items()}
            if row["parent"] in ids:
                copies += await histories.copy_for(row)
        unused = sorted(stored.keys() - used)
        deletes = self._tables.delete_checkpoints(thread, namespace, ids, unused)
        await self._change([*self._tables.put_values(copies), *deletes])


def _has_values(metadata: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    return all(metadata.get(name) == value for name, value in wanted.items())


def _place(config: RunnableConfig) -> tuple[str, str]:
    """Return the thread id and the checkpoint namespace."""
    place = config["configurable"]
    return str(place["thread_id"]), place.get("checkpoint_ns", "")


def _config(thread: str, namespace: str, checkpoint: str) -> RunnableConfig:
    return {
        "configurable": {
            "thread_id": thread,
            "checkpoint_ns": namespace,
            "checkpoint_id": checkpoint,
        }
    }


keep_module_name(__name__)
