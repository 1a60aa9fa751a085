"""The `doctor` check for orphans: prepared transactions in a store that have no coordination.

No service is started and no store is attached, so the check never rolls back a transaction or
delivers a decision. The transactions of other journals are reported, since those may be lost.
"""

from __future__ import annotations

import asyncio
import hashlib
import inspect
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote

from .._base.formatting import command, count_of
from .._base.paths import is_dir, is_file
from .._base.timeouts import awaited
from .._engine import files_prepared
from .._exceptions import StoreError, UnanimityError
from .._observe.history.records import CoordinationRecord
from ..stores import SqliteStore
from .doctor_servers import store_server_findings
from .findings import Finding, bad, note, ok, warning
from .queries import query
from .recover import addresses_of, stores_of_module

if TYPE_CHECKING:
    from .._engine import JournalReader

_GIDS = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
_LONG_IDS = "SELECT gid, coordination_id FROM unanimity_gids"
_STAGED = "SELECT cluster_id, store_name, transaction_id FROM unanimity_staged"
_HAS_STAGED = "SELECT 1 FROM sqlite_master WHERE name = 'unanimity_staged'"

# The prepared transactions of this journal and store, and those of other journals.
_Prepared = tuple[list[str], list[str]]

_ASCII = "".join(chr(code) for code in range(128) if chr(code) != "%")

# Kinds of stores whose prepared transactions can be listed without attaching the store.
_READABLE = ("files", "sqlite", "postgres")


def store_findings(reader: JournalReader, arguments: Namespace) -> Iterator[Finding]:
    """Compare the prepared transactions of each given store with the journal."""
    for name, (kind, where) in addresses_of(arguments.store).items():
        check = f"store {name}"
        if kind == "postgres":
            yield from store_server_findings(check, where)
        if kind not in _READABLE:
            message = f"only a running service can list the prepared transactions of a {kind} store"
            yield note(
                check,
                message,
                f"run `{command('recover')}` with the same --store to finish any remaining "
                "transactions",
            )
            continue
        try:
            ids, others = _prepared_at(kind, where, name, reader.cluster())
            # A wrapped store, or a subclass that overrides its calls, is not told its journal.
            unscoped, rest = _prepared_at(kind, where, name, "standalone") if others else ([], [])
            if known := [id for id in unscoped if reader.describe(id) is not None]:
                others = [it for it in others if it in rest] + sorted({*unscoped} - {*known})
                ids += known
        except (UnanimityError, OSError, ValueError, KeyError) as error:
            yield bad(check, str(error), "check the store and its address")
            continue
        if others:
            yield warning(
                check,
                f"{count_of(len(others), 'prepared transaction')} of another journal, such as "
                f"{others[0]}; no service on this journal will release their locks",
                "if they remain, start a service on that journal; if it is lost, check what the "
                "other stores have committed, and finish them manually"
                + " with COMMIT PREPARED or ROLLBACK PREPARED"
                * (kind == "postgres"),
            )
        if ids or not others:
            yield from _prepared_findings(check, ids, reader)
    for name, store in stores_of_module(arguments.stores).items():
        yield from _object_findings(f"store {name}", store, reader)


def _prepared_at(kind: str, where: str, name: str, cluster: str) -> _Prepared:
    if kind == "files":
        if not is_dir(root := Path(where)):
            raise StoreError(f"the folder {root} does not exist; check the store's path")
        return files_prepared(str(root), cluster, name)
    if kind == "sqlite":
        if not is_file(where):
            raise StoreError(f"the file {where} does not exist; check the store's path")
        return asyncio.run(_staged_rows(where, name, cluster))
    return _gids(where, name, cluster)


async def _staged_rows(path: str, name: str, cluster: str) -> _Prepared:
    store = SqliteStore(path, name="doctor")
    try:
        has_table = await store.fetch(_HAS_STAGED)
        rows = await store.fetch(_STAGED) if has_table else []
    finally:
        await store.close()
    own = [it for it in rows if (it["cluster_id"], it["store_name"]) == (cluster, name)]
    others = [it for it in rows if it["cluster_id"] != cluster]
    return [it["transaction_id"] for it in own], [it["transaction_id"] for it in others]


def _gids(dsn: str, name: str, cluster: str) -> _Prepared:
    # The formats of transaction names are explained in
    # `crates/unanimity-postgres/src/participants/postgres/gid.rs`.
    scope = f"{_escaped(cluster)}:{_escaped(name)}"
    plain, encoded = f"unanimity:{scope}:", f"unanimity%{quote(scope, safe=_ASCII)}:"
    hashed = f"unanimity#{hashlib.sha256(scope.encode()).hexdigest()[:32]}#"
    gids = [row["gid"] for row in query(dsn, _GIDS)]
    ids = [gid[len(plain) :] for gid in gids if gid.startswith(plain)]
    ids += [unquote(gid[len(encoded) :]) for gid in gids if gid.startswith(encoded)]
    if long := {gid for gid in gids if gid.startswith(hashed)}:
        ids += [row["coordination_id"] for row in query(dsn, _LONG_IDS) if row["gid"] in long]
    own = (
        f"unanimity:{_escaped(cluster)}:",
        f"unanimity%{quote(_escaped(cluster), _ASCII)}:",
        hashed,
    )
    ours = [gid for gid in gids if gid.startswith(("unanimity:", "unanimity%", "unanimity#"))]
    return ids, [gid for gid in ours if not gid.startswith(own)]


def _escaped(text: str) -> str:
    return text.replace("%", "%25").replace(":", "%3A")


def _object_findings(check: str, store: Any, reader: JournalReader) -> Iterator[Finding]:
    """Check a Python store by calling its own method. Built-in stores are checked by address."""
    method = getattr(store, "list_prepared_transactions", None)
    if method is None or hasattr(store, "_native"):
        message = (
            "the store cannot list its prepared transactions"
            if method is None
            else ("the store is not open in this process")
        )
        yield note(check, message, "use --store NAME=KIND:WHERE for built-in stores")
        return
    try:
        found = method()
        ids = asyncio.run(awaited(found)) if inspect.isawaitable(found) else found
    except Exception as error:
        yield bad(
            check,
            f"the store failed to list its prepared transactions: {error!r}",
            "check the store",
        )
        return
    yield from _prepared_findings(check, list(ids), reader)


def _prepared_findings(check: str, ids: list[str], reader: JournalReader) -> Iterator[Finding]:
    """Report prepared transactions whose coordination is not open."""
    orphans: list[str] = []
    ended: list[str] = []
    for id in ids:
        row = reader.describe(id)
        if row is None:
            orphans.append(id)
        elif CoordinationRecord.from_engine(row).completed_at is not None:
            ended.append(id)
    if orphans:
        yield warning(
            check,
            f"{count_of(len(orphans), 'prepared transaction')} with no record in the journal, "
            f"such as {orphans[0]}",
            "start a service with this store to roll them back (this takes a few minutes); a "
            "transaction that has only just started needs no action",
        )
    if ended:
        yield warning(
            check,
            f"{count_of(len(ended), 'prepared transaction')} whose coordination has finished, "
            f"such as {ended[0]}",
            "start a service with this store to commit or roll them back",
        )
    if not orphans and not ended:
        yield ok(check, f"{count_of(len(ids), 'prepared transaction')}, none of them orphaned")
