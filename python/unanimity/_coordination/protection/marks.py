"""Records in a store that a journal's block has succeeded there, for the sake of other journals.

A journal *registers* with a store before its first block. Only if another one has registered does
a success leave a *stamp*, whose name has the digests of the part's scope. A mark is a name and a
number. Stores keep them with their fencing tokens, and a folder as small files.
"""

from __future__ import annotations

import asyncio
import time
from hashlib import sha256
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from ..._base.log import logger
from ..._exceptions import StoreError
from ..._runtime.cleanup import run_later
from ..._runtime.system import sync_file, sync_folder
from ..._stores.staged.duties import in_thread
from .files import OWN_FOLDER, FolderPart
from .kinds import Kind
from .rows import RowsPart
from .scopes import Scope, comparable
from .storage import opened_like_folder

_LOG = logger("unanimity")
_PREFIX = "unanimity.block/"
_FILE_PREFIX = "block."
_SELECT = (
    "SELECT resource, CAST(token AS bigint) AS token FROM unanimity_fencing_tokens "
    "WHERE resource > 'unanimity.block/' AND resource < 'unanimity.block0'"
)
# More would not fit a name. Leaving any out only widens the scope.
_DIGESTS_MAX = 8
_LOCK_SECONDS = 1
# By SQLite file, the latest write that continues in the background.
_late: WeakValueDictionary[Path, asyncio.Future[None]] = WeakValueDictionary()


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()[:8]


def _stamp_of(part: Kind, journal: str) -> str:
    scope = part.scope
    path = scope.path[len(part.path.parts) :] if isinstance(part, FolderPart) else scope.path
    values = {
        name: it[0] for name, it in scope.where.items() if len(it) == 1 and "prefix" not in name
    }
    where = [_digest(name) + _digest(comparable(it)) for name, it in sorted(values.items())]
    groups = [*map(_digest, path)][:_DIGESTS_MAX], where[: _DIGESTS_MAX // 2]
    return "+".join([_digest(journal), *map("-".join, groups)])


def _scope_in(stamp: str) -> Scope:
    path, where = ([*filter(None, it.split("-"))] for it in stamp.split("+")[1:3])
    return Scope("", path, {it[:8]: [f"x{it[8:]}"] for it in where})


async def _read(part: Kind) -> dict[str, int]:
    if isinstance(part, FolderPart):
        paths = (part.path / OWN_FOLDER).glob(f"{_FILE_PREFIX}*")
        return {it.name.removeprefix(_FILE_PREFIX): int(it.read_text() or 0) for it in paths}
    if isinstance(part, RowsPart):
        rows = [(it["resource"], it["token"]) for it in await part.store.fetch(_SELECT)]
    elif (staging := getattr(part.store, "_staging", None)) is not None:
        rows = await in_thread(staging.tokens_of, _PREFIX)
    else:
        rows = []
    return {name.removeprefix(_PREFIX): number for name, number in rows}


async def _write(part: Kind, name: str, marks: dict[str, int]) -> None:
    number = max(time.time_ns() // 1000, marks.get(name, 0) + 1)
    if isinstance(part, FolderPart):
        await in_thread(_write_file, part, name, number)
    elif not isinstance(part, RowsPart) or part.path is None:
        await _write_token(part, name, number)
    else:
        # The application's own connection may hold SQLite's write lock until after the block.
        is_locked = (late := _late.get(part.path)) is not None and not late.done()
        write = run_later(_write_token(part, name, number))
        if not is_locked and (await asyncio.wait([write], timeout=_LOCK_SECONDS))[0]:
            write.result()
        else:
            _late[part.path] = write


async def _write_token(part: Kind, name: str, number: int) -> None:
    if (write := getattr(part.store, "_raise_token_floor", None)) is not None:
        try:
            await write(_PREFIX + name, number, "unanimity.no-keys/")
        except StoreError as error:
            _warn(part, error)


def _warn(part: Kind, error: StoreError) -> None:
    _LOG.warning("other journals will not know of a block on '%s': %s", part.name, error)


def _write_file(part: FolderPart, name: str, number: int) -> None:
    with opened_like_folder(path := part.path / OWN_FOLDER / (_FILE_PREFIX + name), "ab") as file:
        file.truncate(0)
        file.write(str(number).encode())
        file.flush()
        sync_file(file.fileno())
    sync_folder(path.parent)


async def marks_on(part: Kind, journal: str, *, registers: bool) -> dict[str, Any]:
    """Return the journal's `registration`, and the `stamps` of other journals on the part."""
    marks, own = await _read(part), _digest(journal)
    if registers and own not in marks:
        await _write(part, own, marks)
        marks = await _read(part)
    scope = _scope_in(_stamp_of(part, journal))
    names = [it for it in marks if "+" in it and not it.startswith(own)]
    stamps = {it: marks[it] for it in names if _scope_in(it).overlaps(scope)}
    return {"registration": marks.get(own), "stamps": stamps}


async def stamp(part: Kind, journal: str) -> None:
    """Record a success, if another journal may have an open block on the part."""
    try:
        marks, own = await _read(part), _digest(journal)
    except StoreError as error:
        return _warn(part, error)
    # Without its own registration, the block has deleted those of the others too.
    if own not in marks or not all(it.startswith(own) for it in marks):
        await _write(part, _stamp_of(part, journal), marks)
