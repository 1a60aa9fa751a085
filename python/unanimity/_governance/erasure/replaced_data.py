"""Erases a person from the data that the restores of protected blocks have replaced."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ..._coordination.older.blocks import Storage, read_replaced
from ..._exceptions import JournalError
from ..._runtime.system import sync_folder
from .person import CERTAIN, POSSIBLE, Person


def erase_replaced(storage: Storage, person: Person) -> dict[str, str]:
    """Delete the files that are certainly about the person. Describes the others, by location."""
    left = {}
    for id, path in storage.replaced().items():
        try:
            operations = read_replaced(path)
            values = [operations, *_texts_of_bytes(operations)]
            mention = max(person.mention_in(values), POSSIBLE * person.has_id_in(values))
        except FileNotFoundError:
            continue
        except JournalError:
            mention = POSSIBLE
        if mention == CERTAIN or (person.is_confirmed("replaced", id) and mention):
            path.unlink(missing_ok=True)
            sync_folder(path.parent)
        elif mention and not person.is_checked("replaced", id):
            location = person.location("replaced", id)
            left[location] = (
                f"data that a restore has replaced, and that may be about the person; review "
                f"{path}, and add {location!r} to confirmed= or checked="
            )
    return left


def _texts_of_bytes(value: Any) -> Iterator[str]:
    if isinstance(value, bytes):
        yield value.decode(errors="replace")
    elif isinstance(value, (dict, list)):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _texts_of_bytes(inner)
