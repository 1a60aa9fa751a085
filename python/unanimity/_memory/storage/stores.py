"""The stores of a memory, with the tables in them. Writes, searches and audits build on this."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any

from ..._base.log import logger
from ..._coordination.internals import Internals
from ..._coordination.transactions.block import Transaction
from ..._exceptions import InvalidRequest, TransactionAborted
from ..._governance.facts.change_log import ChangeLog
from ..._governance.facts.graph import LOCATION, FactGraph, GraphStore
from ..._governance.facts.links import LinkTable
from ..._governance.facts.marks import add_private
from ..._governance.facts.owners import OwnerTable
from ..._governance.keys.embedding_tables import EmbeddingTables
from ..._runtime.bridge import in_thread
from ..._service import CoordinationService
from ..._stores.key_pattern import KeyPattern
from ..._tables import Operation, Table
from ..._types import CoordinationRequest, CoordinationType
from ...stores import PostgresStore, SqlStore
from .consistent_reads import ConsistentFactReader
from .embedder import Embed, Embedder
from .embedding_models import Model
from .embeddings import Embeddings
from .history import History
from .locks import FactLocks
from .rows import COLUMNS, Expiry, Rows
from .vectors import (
    PostgresVectors,
    ScannedVectors,
    VectorDatabase,
    VectorKeys,
    Vectors,
    VectorTable,
    load_numpy,
)
from .writer import FactWriter

Facts = dict[str, dict[str, Any]]
"""Facts by id, as `Rows` reads them."""

TRIES_MAX = 5
"""The maximum number of attempts to change or read a fact that is being changed concurrently."""
PAUSE_SECONDS = 0.02

_KEYS = {"rows": "memory.id", "files": "memory/{}.txt", "cache": "memory:{}", "graph": LOCATION}
_VECTOR_TABLE, _VECTOR_KEYS = "memory_vectors.id", "memory_vectors/{}"
# Each new model gets a separate table, such as memory_vectors_2.
_OWN_VECTOR_TABLE = re.compile(r"memory_vectors\w*\.id")


class MemoryStores:
    """The parts of a memory: "rows", and optionally "vectors", "files", "cache" and "graph"."""

    def __init__(
        self,
        service: CoordinationService,
        stores: Mapping[str, Any],
        *,
        keys: Mapping[str, str],
        columns: Mapping[str, str] | None,
        embed: Embed | None,
        embedding_model: str | None,
        has_history: bool,
        has_links: bool,
        expiry: str | None,
    ) -> None:
        """See `Memory` for the arguments. Nothing is opened until `start`."""
        rows: Any = stores.get("rows")
        vectors = stores.get("vectors")
        in_vectors = _VECTOR_TABLE if isinstance(vectors, SqlStore) else _VECTOR_KEYS
        chosen = {**_KEYS, "vectors": in_vectors, **keys}
        # A user's table may hold the embeddings alongside the text.
        if vectors is rows and "rows" in keys:
            chosen["vectors"] = keys.get("vectors", chosen["rows"])
        is_one_table = vectors is rows and chosen["vectors"] == chosen["rows"]
        self.service = service
        self.names = {part: _name_in(service, store) for part, store in stores.items()}
        """The name that the store of each part has in the service."""
        if len(set(self.names.values())) < len(stores) - (vectors is rows):
            raise InvalidRequest(
                "two parts of the memory use the same store; only rows and vectors can share one, "
                "so pass a separate store for each of files and cache"
            )
        self._shares_store = vectors is rows and not is_one_table
        self.labels = dict(self.names)
        """The name of each part in reports. Unlike `names`, it distinguishes a store's tables."""
        if self._shares_store:
            is_taken = "vectors" in self.names.values()
            self.labels["vectors"] = chosen["vectors"] if is_taken else "vectors"
        self.locations = {self.labels[part]: chosen[part] for part in stores}
        self.keys = {name: self.locations[name] for name in self.names.values()}
        """The location of the ids in each store."""
        self._has_own_table = chosen["rows"] == _KEYS["rows"] and columns is None
        columns = {name: name for name in COLUMNS} if columns is None else dict(columns)
        self.subject_column = columns.get("subject")
        self.files, self.cache = stores.get("files"), stores.get("cache")
        if self.files is not None:
            columns.pop("text", None)
        self.expiry = None if expiry is None else Expiry(expiry)
        self.rows = Rows(rows, chosen["rows"], columns, self.expiry)
        table = self.rows.table
        self.history = History(table) if has_history else None
        self.log = ChangeLog(table) if has_history else None
        self.rows.links = LinkTable(table) if has_links else None
        self.graph = FactGraph(stores["graph"]) if "graph" in stores else None
        self.vectors: Vectors | None = None
        model = None
        if vectors is not None:
            self.vectors = _vectors_of(vectors, chosen["vectors"], is_in_rows=is_one_table)
            location = f"{self.names['vectors']} {chosen['vectors']}"
            create = partial(self.create, "rows")
            model = Model(embedding_model, embed, self.vectors, location, table, create)
        elif embed is not None or embedding_model is not None:
            given = "embedding_model" if embed is None else "embed"
            raise InvalidRequest(
                f"{given}= requires a store for the embeddings; pass one as vectors="
            )
        self.embeddings = Embeddings(
            self.vectors, None if embed is None else Embedder(embed), model
        )
        self.file_keys = KeyPattern(chosen["files"], "the keys of files", self.files)
        self.cache_keys = KeyPattern(chosen["cache"], "the keys of cache")
        self.writer, self.whole = FactWriter(self), ConsistentFactReader(self)
        self.locks = FactLocks(self.names["rows"], chosen["rows"], self.rows)
        self.is_ready = False

    @property
    def links(self) -> LinkTable | None:
        """The table of links, if the memory has one."""
        return self.rows.links

    def required_links(self, what: str) -> LinkTable:
        """Return the table of links, or raise an error that says that `what` requires it."""
        if self.links is None:
            raise InvalidRequest(f"{what} requires a graph; create the memory with graph=True")
        return self.links

    @property
    def patience(self) -> float:
        """The timeout of a change, in seconds."""
        return Internals(self.service).default_timeout

    @property
    def uses_old_state(self) -> bool:
        """Whether a change has effects that depend on the state that it replaces."""
        return self.links is not None or self.log is not None

    def add(self, tx: Transaction, changes: Iterable[Mapping[str, list[Operation]]]) -> None:
        """Add operations to a transaction. The journal gets only digests of their values."""
        parts = (part for change in changes for part in change.items())
        add_private(tx, ((self.names[name], it) for name, some in parts for it in some))

    # ---- creating -------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the service, and create the memory's tables if necessary. Idempotent."""
        if self.is_ready:
            return
        await self.service.start()
        await self._check_last_resources()
        if isinstance(self.vectors, ScannedVectors):
            # Import numpy in a thread, because the import is slow.
            await in_thread(load_numpy)
        if self._has_own_table:
            await self._create_table("rows", self.rows.table.bare_name, self.rows.create())
        await self.rows.find_unique_index()
        if isinstance(self.vectors, VectorTable) and _OWN_VECTOR_TABLE.fullmatch(
            self.vectors.location
        ):
            table, operations = (
                self.vectors.location.rpartition(".")[0],
                await self.vectors.create(),
            )
            if (loaded := self.vectors.keep_loaded()) is not None:
                # A table created by an earlier release has no change log yet, so check for that
                # instead.
                table, operations = loaded.name, operations + loaded.create()
            await self._create_table("vectors", table, operations)
        if self.vectors is not None and self._shares_store:
            await self._record_embeddings(self.vectors.location)
        # Without this, a memory that lacks graph= would leave derived facts behind.
        if self.links is None and await (links := LinkTable(self.rows.table)).exists():
            self.rows.links = links
        if self.subject_column is not None:
            is_ours = self._has_own_table or self.uses_old_state
            owners = await OwnerTable.open(
                self.service, self.names["rows"], self.rows.table, cascades=is_ours
            )
            self.rows.owners = owners if await owners.exists() else None
        for companion in (self.history, self.log, self.links):
            if companion is not None:
                await self._create_table("rows", companion.name, companion.create())
        if self.graph is not None:
            await self.graph.create()
        await self.embeddings.refresh()
        self.is_ready = True

    async def _check_last_resources(self) -> None:
        """Reject a new memory whose rows and vectors can never commit together."""
        if not isinstance(self.vectors, VectorTable) or self.vectors.store is self.rows.table.store:
            return
        stores = [self.names["rows"], self.names["vectors"]]
        operations = [
            {"store": stores[0], **self.rows.table.delete([""])},
            {"store": stores[1], **self.vectors.delete("")},
        ]
        request = CoordinationRequest(
            "memory", CoordinationType.TWO_PHASE_COMMIT, stores, operations
        )
        try:
            await self.service.explain(request)
        except InvalidRequest as error:
            message = (
                "the memory cannot store a fact; pass one store for both parts, as in "
                f"Memory(store, store). With separate ones, {error}"
            )
            if not await self.rows.table.exists():
                raise InvalidRequest(message, code="request.two_last_resources") from None
            # A program may only read the facts that exist.
            logger("unanimity.memory").warning("%s", message)

    async def _record_embeddings(self, location: str) -> None:
        tables = EmbeddingTables(self.rows.table)
        if not await tables.has(location):
            await self._create_table("rows", tables.name, tables.create())
            await self.create("rows", partial(tables.has, location), [tables.add(location)])

    async def _create_table(self, part: str, name: str, operations: list[Operation]) -> None:
        table = Table(self.service.stores[self.names[part]], f"{name}.id")
        if not await table.exists():
            await self.create(part, table.exists, operations)

    async def create(
        self, part: str, exists: Callable[[], Awaitable[bool]], operations: list[Operation]
    ) -> None:
        """Commit operations that create something. Another process may be doing the same."""
        try:
            async with self.service.transaction() as tx:
                for operation in operations:
                    tx.add(self.names[part], **operation)
        except TransactionAborted:
            if not await exists():
                raise

    # ---- reading --------------------------------------------------------------------------------

    async def read(self, ids: list[str], *, consistently: bool = False) -> Facts:
        """Read facts with their texts, including expired ones."""
        if consistently:
            return await self.whole.read(partial(self.read, ids), lambda _: ids)
        return await self.with_texts(await self.rows.read(ids))

    async def read_for_change(self, ids: list[str]) -> Facts:
        """Read facts whose locks the caller holds."""
        # A killed process loses its locks before its last change has reached all stores.
        is_relied_on = self.uses_old_state or not self.rows.has_unique_ids
        return await self.read(ids, consistently=is_relied_on)

    async def with_texts(self, facts: Facts) -> Facts:
        """Read the text of each fact, if it is stored in files.

        Stores commit one after the other, so a missing file may appear in a moment, or its row may
        disappear. If the file stays missing, the text is None, and `compare` reports it.
        """
        if self.files is None:
            return facts
        missing = list(facts)
        for attempt in range(TRIES_MAX):
            if attempt:
                await asyncio.sleep(PAUSE_SECONDS * attempt)
                rows = await self.rows.read(missing)
                for id in missing:
                    if id not in rows:
                        del facts[id]
                    else:
                        facts[id] = rows[id]
            for id in [id for id in missing if id in facts]:
                content = await self.files.get(self.file_keys.key_of(id))
                facts[id]["text"] = content.decode() if isinstance(content, bytes) else content
            missing = [id for id in missing if id in facts and facts[id]["text"] is None]
            if not missing:
                break
        return facts


def check_stores(stores: Mapping[str, Any], keys: Mapping[str, str]) -> None:
    """Reject a store that cannot serve as its part, and keys for a part that does not exist."""
    for name in keys:
        if name not in stores:
            raise InvalidRequest(
                f"keys= refers to the store {name!r}, but the memory's only stores are "
                f"{', '.join(stores)}"
            )
    if "graph" in stores and not isinstance(stores["graph"], GraphStore):
        raise InvalidRequest(
            "graph must be True (to use the rows store), a FalkorStore or a LadybugStore, got "
            f"{type(stores['graph']).__name__}"
        )
    if keys.get("graph", LOCATION) != LOCATION:
        raise InvalidRequest("the labels of a memory's graph are fixed; remove 'graph' from keys=")
    for name in ("files", "cache"):
        if isinstance(stores.get(name), SqlStore):
            raise InvalidRequest(
                f"{name} must be a key-value store, such as a FileStore, not a SQL store"
            )


def _name_in(service: CoordinationService, store: Any) -> str:
    for name, known in service.stores.items():
        if known is store:
            return name
    raise InvalidRequest(
        f"the service does not have the store {store!r}; pass the same store to both the "
        "service and the memory"
    )


def _vectors_of(store: Any, location: str, *, is_in_rows: bool) -> Vectors:
    if isinstance(store, PostgresStore):
        return PostgresVectors(store, location, is_in_rows)
    if isinstance(store, SqlStore):
        return VectorTable(store, location, is_in_rows)
    return (VectorDatabase if hasattr(store, "nearest") else VectorKeys)(store, location)
