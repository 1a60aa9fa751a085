"""The part of an erasure that covers the keys in a store's own records: its log and its folders."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from .._exceptions import UnanimityError
from .._runtime.bridge import call_engine, in_thread
from ..stores import FileStore
from .person import Person

if TYPE_CHECKING:
    from .erasure import Erasure

__all__ = ["purge_files"]

_TOKENS = "fencing_tokens.log"


async def purge_files(
    name: str, store: FileStore, person: Person, keys: list[str], ids: set[str], receipt: Erasure
) -> None:
    """Remove deleted keys from a folder's own records, and add to the receipt what remains."""
    root = Path(store._path)
    try:
        await call_engine(store._native.purge)
        await in_thread(_remove_folders, root, person, keys, ids)
        locks = await in_thread(_locked_names, root / ".unanimity" / _TOKENS)
    except (UnanimityError, OSError) as error:
        receipt.left.append(
            f"deleted keys in the log of store '{name}': {error}; erase again once the store is "
            "available"
        )
        return
    if person.mention_in(locks) and not person.is_checked("store", name, _TOKENS):
        location = person.location("store", name, _TOKENS)
        receipt.left.append(
            f"the names of locks in store '{name}' that have the subject in them; stop all "
            f"services that use the store, and delete its file .unanimity/{_TOKENS}. If the names "
            f"are not the person's, add {location!r} to checked="
        )
        receipt.locations.append(location)


def _remove_folders(root: Path, person: Person, keys: list[str], ids: set[str]) -> None:
    """Remove the empty folders that are named after the person, or after one of their ids."""

    def is_own(folder: PurePosixPath) -> bool:
        has_id = not ids.isdisjoint(folder.parts) or person.has_id_in({"key": str(folder)})
        return has_id or bool(person.mention_in(str(folder)))

    folders = {folder for key in keys for folder in PurePosixPath(key).parents[:-1]}
    for folder in sorted(filter(is_own, folders), reverse=True):
        # It has other files, or is already gone.
        with suppress(OSError):
            (root / folder).rmdir()


def _locked_names(file: Path) -> list[str]:
    names: list[str] = []
    with suppress(FileNotFoundError):
        for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
            try:
                names += json.loads(line.partition(" ")[2])
            except ValueError:
                names.append(line)
    return names
