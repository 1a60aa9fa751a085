"""The effect of changed sources on derived facts. Ordinary changes and `erase` share these rules.

A source's *version* is a digest, `STALE`, or None if it does not exist. Invariants: every source of
a fact exists; a fact that is not stale was derived from the current version of each source.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from hashlib import sha256

from ..._tables import Table
from .links import DOCUMENT, FACT, Links, LinkTable

SourceKey = tuple[str, str]
"""The kind and the name of a source."""
Versions = Mapping[SourceKey, str | None]

STALE = ""
CHUNK_MARK = "#"
"""Separates the document from the digest of the text in a chunk's id."""
_CHUNK_DIGEST = re.compile(r"[0-9a-f]{32}(-[0-9]+)?")


def document_of(id: str) -> str | None:
    """Return the document of a chunk, or None for any other fact."""
    document, _, digest = id.rpartition(CHUNK_MARK)
    return document if document and _CHUNK_DIGEST.fullmatch(digest) else None


async def chunks_of(table: Table, document: str) -> set[str]:
    """Read the ids of a document's chunks."""
    # In SQLite, a cast would prevent the use of the index.
    id = table.id_as_text if table.is_postgres else f"{table.id} COLLATE BINARY"
    select = f"SELECT {table.id_as_text} AS id FROM {table.name} WHERE {id} >= ? AND {id} < ?"
    rows = await table.fetch(select, f"{document}{CHUNK_MARK}", f"{document}{CHUNK_MARK}g")
    return {row["id"] for row in rows if document_of(row["id"]) == document}


def digest_of(value: object) -> str:
    """Return a digest of a JSON value."""
    return sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]


def document_version(chunks: Collection[str]) -> str | None:
    """Return the version of a document with these chunk ids."""
    return digest_of(sorted(chunks)) if chunks else None


def updated(links: Links, versions: Versions) -> Links | None:
    """Return a fact's links after its sources have changed, or None if it loses the last one."""
    current = {it: versions.get((it.kind, it.name), it.digest) for it in links.sources}
    kept = tuple(source for source, version in current.items() if version is not None)
    if links.sources and not kept:
        return None
    has_changed = any(version != it.digest or version == STALE for it, version in current.items())
    return replace(links, sources=kept, is_stale=links.is_stale or has_changed)


async def derived_ids(table: LinkTable, sources: Collection[SourceKey]) -> set[str]:
    """Read the ids of the facts that are directly derived from these sources."""
    ids: set[str] = set()
    for wanted in (FACT, DOCUMENT):
        ids |= await table.derived_from(wanted, [name for kind, name in sources if kind == wanted])
    return ids


async def propagate(
    versions: Versions,
    read_derived: Callable[[Collection[SourceKey]], Awaitable[Mapping[str, Links]]],
) -> dict[str, Links | None]:
    """Return the new links of all facts that these versions affect. None deletes a fact."""
    affected: dict[str, Links | None] = {}
    while versions:
        following: dict[SourceKey, str | None] = {}
        for id, stored in (await read_derived(versions)).items():
            old = affected.get(id, stored)
            if old is None or (new := updated(old, versions)) == old:
                continue
            affected[id] = new
            if new is None or not old.is_stale:
                following[FACT, id] = None if new is None else STALE
        versions = following
    return affected
