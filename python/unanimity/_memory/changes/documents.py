"""Documents: the chunks of a source are stored as facts, and are replaced atomically.

A chunk's id is derived from its source and its text. Invariants: a chunk whose text is already
stored is not embedded or written again; a source has either all its old chunks or all its new ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from ..._base.module_names import keep_module_name
from ..._exceptions import InvalidRequest
from ..._governance.facts.owners import owners_of
from ..._governance.facts.provenance import CHUNK_MARK, document_of
from ..._types import LockType
from ..storage.arguments import check_text, plain_metadata
from ..storage.edits import DELETE, Edit, check_subject_kept, subjects_of
from ..storage.metadata_filter import is_unchanged
from ..storage.rows import COLUMNS, Rows
from .plan import apply_edits

if TYPE_CHECKING:
    from ..storage.stores import MemoryStores
    from .in_transaction import JoinedTransaction


Chunk = str | tuple[str, Mapping[str, Any]]
"""A string, or a string paired with that chunk's metadata."""

_SOURCE = "source"


@dataclass(frozen=True)
class DocumentChanges:
    """How many of a document's chunks `Memory.put_document` has added, changed, deleted and kept.

    A chunk is identified by its text. If you edit a chunk's text, one chunk therefore counts as
    deleted, and one as added. A chunk counts as changed only if its text is the same as before, and
    something else differs, such as its metadata.

    Attributes:
        added: The number of chunks whose text is new in the document.
        changed: The number of chunks with the same text as before, but another difference, such as
            new metadata.
        deleted: The number of earlier chunks whose text is no longer in the document.
        unchanged: The number of chunks that are the same as before, and were not written again.

    Examples:
        >>> from unanimity.memory import Memory
        >>> memory = Memory(SqliteStore("facts.db"), journal="memory:")
        >>> await memory.put_document("tea.md", ["Ann drinks tea.", "Bob does not."])
        DocumentChanges(added=2, changed=0, deleted=0, unchanged=0)
        >>> await memory.put_document("tea.md", ["Ann drinks tea.", "Bob does, too."])
        DocumentChanges(added=1, changed=0, deleted=1, unchanged=1)
    """

    added: int
    changed: int
    deleted: int
    unchanged: int


class Document:
    """The desired chunks of a source, and the embeddings computed for them."""

    def __init__(
        self,
        stores: MemoryStores,
        source: str,
        subject: str | None,
        facts: dict[str, dict[str, Any]],
    ) -> None:
        """Store the facts by id, as returned by `facts_of`."""
        self._stores, self._source, self._subject, self._facts = stores, source, subject, facts
        self._embeddings: dict[str, Any] = {}

    async def prepare(self, changed: Collection[str] = ()) -> None:
        """Call the model before the chunks are locked. `changed` has uncommitted changes."""
        committed = await self._committed()
        self._check_subject({id: it for id, it in committed.items() if id not in changed})
        await self._embed(committed)

    async def replace(self, joined: JoinedTransaction) -> DocumentChanges:
        """Add the operations that replace the source's chunks."""
        await joined.lock_documents([self._source], LockType.EXCLUSIVE)
        # Read twice, because a chunk may be changed or erased before it is locked.
        await self._locked_chunks(joined)
        stored = await self._locked_chunks(joined)
        self._check_subject(stored)
        await self._embed(stored)
        edits = {
            id: Edit(fact, self._embeddings.get(id))
            for id, fact in self._facts.items()
            if not _is_same(stored.get(id), fact)
        }
        # The document's lock and the table's primary key protect the ids of new chunks.
        for id in edits:
            joined.before.setdefault(id, None)
        revised, gone = edits.keys() & stored.keys(), sorted(stored.keys() - self._facts.keys())
        # Chunks without a subject share the owners of the previous and the next version.
        owners = set[str]()
        if self._subject is None:
            kept = await self._stores.rows.read([id for id in stored if "owners" not in stored[id]])
            owners = owners_of(*stored.values(), *kept.values())
        for id in (id for id in gone if not owners_of(stored[id])):
            joined.attribute(id, owners_of({"subject": self._subject}))
        await apply_edits(joined, edits | dict.fromkeys(gone, DELETE), revised, owners)
        added, unchanged = len(edits) - len(revised), len(self._facts) - len(edits)
        return DocumentChanges(added, len(revised), len(gone), unchanged)

    def _check_subject(self, chunks: Mapping[str, Mapping[str, Any]]) -> None:
        for chunk in chunks.values():
            check_subject_kept(f"the document {self._source!r}", chunk, self._subject)

    async def _locked_chunks(self, joined: JoinedTransaction) -> dict[str, Mapping[str, Any]]:
        """Return the chunks as the transaction sees them, and lock those that must change."""
        committed = await self._committed()
        ids = joined.chunks[self._source] | {
            id
            for id, old in committed.items()
            if joined.is_draft or not _is_same(old, self._facts.get(id))
        }
        locked = await joined.read(ids, subjects_of(*committed.values(), *self._facts.values()))
        joined.depend_on(committed, self._source)
        return {id: state for id, state in {**committed, **locked}.items() if state is not None}

    async def _committed(self) -> dict[str, dict[str, Any]]:
        """Read the source's stored chunks."""
        return await self._stores.with_texts(await stored_chunks(self._stores.rows, self._source))

    async def _embed(self, stored: Mapping[str, Mapping[str, Any]]) -> None:
        """Compute the embeddings of the new chunks."""
        stores = self._stores
        new = [
            id
            for id, fact in self._facts.items()
            if id not in self._embeddings
            and (id not in stored or stored[id]["text"] != fact["text"])
        ]
        if stores.embeddings.embedder is None or not new:
            return
        made = await stores.embeddings.embedder.of_all([self._facts[id]["text"] for id in new])
        await stores.embeddings.check_comparable(*map(stores.embeddings.checked, made))
        self._embeddings |= zip(new, made, strict=True)


def _is_same(old: Mapping[str, Any] | None, new: Mapping[str, Any] | None) -> bool:
    if old is None or new is None:
        return False
    return all(is_unchanged(old[name], new[name]) for name in COLUMNS)


async def stored_chunks(rows: Rows, source: str) -> dict[str, dict[str, Any]]:
    """Read the rows of a source's chunks."""
    found = await rows.find({}, None, None, f"{source}{CHUNK_MARK}")
    # The name of another source may start with the same prefix.
    return {id: fact for id, fact in found.items() if document_of(id) == source}


async def sources_of(rows: Rows) -> list[str]:
    """Return the sources that have stored chunks."""
    found = await rows.find_metadata({_SOURCE: {"$ne": None}})
    sources = ((id, metadata[_SOURCE]) for id, metadata in found.items())
    return sorted({source for id, source in sources if id.startswith(f"{source}{CHUNK_MARK}")})


def facts_of(
    source: str, chunks: Iterable[Chunk], metadata: Mapping[str, Any] | None, subject: str | None
) -> dict[str, dict[str, Any]]:
    """Return a document's facts, keyed by id."""
    common = plain_metadata(metadata)
    # Iterating a data frame yields the names of its columns.
    if isinstance(chunks, (str, bytes, Mapping)) or hasattr(chunks, "columns"):
        raise InvalidRequest(
            "chunks must be a list of strings or of (text, metadata) pairs, got "
            f"{type(chunks).__name__}"
        )
    facts: dict[str, dict[str, Any]] = {}
    seen: Counter[str] = Counter()
    for position, chunk in enumerate(chunks):
        text, own = _parts(chunk, position)
        check_text(text)
        merged = {**common, **plain_metadata(own, f"the metadata of chunk {position}")}
        if merged.setdefault(_SOURCE, source) != source:
            raise InvalidRequest(
                f"the metadata of chunk {position} has the source {merged[_SOURCE]!r}, but the "
                f"document is {source!r}; remove the source from the metadata"
            )
        digest = sha256(text.encode()).hexdigest()[:32]
        seen[digest] += 1
        ending = "" if seen[digest] == 1 else f"-{seen[digest]}"
        id = f"{source}{CHUNK_MARK}{digest}{ending}"
        facts[id] = {"text": text, "metadata": merged, "subject": subject}
    return facts


def _parts(chunk: Any, position: int) -> tuple[str, Mapping[str, Any] | None]:
    if isinstance(chunk, str):
        return chunk, None
    if isinstance(chunk, tuple) and len(chunk) == 2:
        return chunk
    raise InvalidRequest(
        f"chunk {position} must be a str or a (text, metadata) pair, got {type(chunk).__name__}"
    )


keep_module_name(__name__)
