"""Reads the files of protected blocks, which releases 0.3.0 to 0.5.0 wrote, and exports them.

An unfinished block has a *record* in the journal's log folder, and a *copy* of its data in the
folder `-saved`. Its *export* is a folder of ordinary files next to the journal. Invariants: the
export is complete and durable before the record is removed; no store is read or changed.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import struct
import time
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import quote

from ... import _engine
from ..._base.journal_address import is_postgres_journal
from ..._base.paths import exists
from ..._runtime.system import sync_file, sync_folder

SAVED = "-saved"
ID_PREFIX = "unanimity.block-"
_MANIFEST = "block.json"
# The files through which processes announced their blocks and requests. Some contain keys.
_NOTICES = (".claim", ".entry", ".owner", ".board", ".erasing", "outbox.lock")
# What a missing or damaged file can cause.
_UNREADABLE = (FileNotFoundError, ValueError, LookupError, TypeError, struct.error)
_LOCK_POLL_SECONDS = 0.05
_to_json = partial(json.dumps, ensure_ascii=False)


@dataclass(frozen=True)
class Block:
    """An unfinished block, before or after its export."""

    id: str
    name: str
    stores: list[str]
    started_at: float
    exported_at: float
    folder: Path
    record: Path | None = None
    """The record, if the block had not been exported when it was read."""

    @property
    def paths(self) -> list[Path]:
        """What keeps its stores closed. An export precedes the removal of its record."""
        return [self.folder] if self.record is None else [self.record, self.folder]

    @property
    def problem(self) -> str:
        """What has happened, and where the copy is."""
        where = "is in" if exists(self.folder) else "will be exported, when a service starts, to"
        return (
            f"the protected block '{self.name}' of an earlier release did not finish, so new "
            f"requests cannot change its stores ({', '.join(self.stores) or 'unknown'}); the data "
            f"from before the block {where} {self.folder}"
        )

    @property
    def remedy(self) -> str:
        """What an operator must do."""
        return (
            f"compare the stores with {self.folder}, and copy back what you need; deleting that "
            "folder ends the refusal"
        )


class Blocks:
    """The files of the blocks of one journal, or of one backup."""

    def __init__(self, journal: str | Path, *, is_backup: bool = False) -> None:
        """Read nothing yet."""
        self._journal = Path(journal).resolve()
        self.saved = Path(f"{self._journal}{SAVED}")
        self.log = self.saved if is_backup else Path(f"{self._journal}-log")
        self._prefix = self.saved / "export-" if is_backup else Path(f"{self._journal}-export-")

    @classmethod
    def at(cls, location: str | None) -> Blocks | None:
        """Return those of a journal, or None if that is not a file."""
        if location is None or location == "memory:" or is_postgres_journal(location):
            return None
        return None if os.path.isdir(location) else cls(location)  # noqa: PTH112

    def exports(self, ending: str = "[0-9a-f]{12}") -> list[Path]:
        """Return the folders of the exports."""
        return _matching(self._prefix.parent, re.escape(self._prefix.name) + ending)

    def leftovers(self) -> list[Path]:
        """Return all that may contain the application's data, such as what restores replaced."""
        return [*self.exports(".*"), *_matching(self.saved, r".*(?<!\.undone)")]

    def unfinished(self) -> list[Block]:
        """Return the blocks that have a record or an export."""
        found = [it for it in map(self._recorded, self._records()) if it is not None]
        known = {it.folder for it in found}
        return found + [_exported(it) for it in self.exports() if it not in known]

    def _records(self) -> list[Path]:
        return _matching(self.log, r"block-.*\.open")

    def _notices(self) -> list[Path]:
        return _matching(self.log, f".*({'|'.join(map(re.escape, _NOTICES))})")

    def _recorded(self, record: Path) -> Block | None:
        fields = {"id": f"unanimity.{record.stem}", "name": record.stem, "started_at": 0}
        try:
            fields = json.loads(_content_of(record))
        except FileNotFoundError:
            return None
        except ValueError:
            with suppress(*_UNREADABLE):
                index, _ = _copy_in(self.saved / f"{record.stem}.copy")
                fields["stores"] = list(dict.fromkeys(it["store"] for it in index["parts"]))
        folder = Path(f"{self._prefix}{sha256(str(fields['id']).encode()).hexdigest()[:12]}")
        exported_at = _exported(folder).exported_at
        return _block_of({**fields, "exported_at": exported_at}, folder, record)

    def need_export(self) -> bool:
        """Whether `export` has anything to do."""
        return bool(self._records() or self._notices())

    def export(self) -> None:
        """Export the blocks that have a record. No process of an earlier release may be running."""
        lock = _engine.LockFile(self.log / "export.lock")
        while not lock.try_lock():
            time.sleep(_LOCK_POLL_SECONDS)
        try:
            for record in self._records():
                if (block := self._recorded(record)) is not None:
                    self._export(block, record)
            for path in self._notices():
                path.unlink(missing_ok=True)
        finally:
            lock.unlock()

    def _export(self, block: Block, record: Path) -> None:
        copy, ledger = self.saved / f"{record.stem}.copy", self.saved / f"{block.id}.ledger"
        if not exists(block.folder):
            draft = self._new_draft(block.folder)
            facts: dict[str, Any] = {
                it: getattr(block, it) for it in ("id", "name", "stores", "started_at")
            }
            try:
                facts["parts"] = _write_parts(copy, draft)
            except _UNREADABLE as error:
                facts["problem"] = f"the copy cannot be read: {error}"
                with suppress(FileNotFoundError):
                    _write(draft / "damaged.copy", copy.read_bytes())
            with suppress(FileNotFoundError):
                _write(draft / "requests.jsonl", ledger.read_bytes())
            _write(draft / _MANIFEST, json.dumps({**facts, "exported_at": time.time()}).encode())
            _publish(draft, block.folder)
        record.unlink()
        sync_folder(self.log)
        copy.unlink(missing_ok=True)
        ledger.unlink(missing_ok=True)

    def _new_draft(self, folder: Path) -> Path:
        shutil.rmtree(draft := Path(f"{folder}.part"), ignore_errors=True)
        _engine.make_private_folder(draft, self._journal)
        return draft

    def copy_to(self, other: Blocks) -> None:
        """Copy the records, the folder `-saved` and the exports."""
        files = _matching(self.saved, r".*\.(copy|ledger|replaced)")
        for folder, paths in ((other.saved, files), (other.log, self._records())):
            for path in paths:
                _engine.make_private_folder(folder, other._journal)
                # A service may have just exported it.
                with suppress(FileNotFoundError):
                    _write(folder / path.name, path.read_bytes())
                sync_folder(folder)
        for export in self.exports():
            target = Path(f"{other._prefix}{export.name.removeprefix(self._prefix.name)}")
            if not exists(target):
                _engine.make_private_folder(other.saved, other._journal)
                shutil.copytree(export, draft := other._new_draft(target), dirs_exist_ok=True)
                _publish(draft, target)


def _matching(folder: Path, pattern: str) -> list[Path]:
    try:
        return sorted(it for it in folder.iterdir() if re.fullmatch(pattern, it.name))
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return []


def _block_of(fields: dict[str, Any], folder: Path, record: Path | None = None) -> Block:
    times = fields["started_at"], fields["exported_at"]
    return Block(fields["id"], fields["name"], fields.get("stores", []), *times, folder, record)


def _exported(folder: Path) -> Block:
    try:
        return _block_of(json.loads((folder / _MANIFEST).read_bytes()), folder)
    except (OSError, *_UNREADABLE):
        return Block(ID_PREFIX + folder.name[-12:], "unknown", [], 0, time.time(), folder)


def _content_of(path: Path) -> bytes:
    """Read a file of version 1, whose second line is the checksum of the rest."""
    version, checksum, content = path.read_bytes().split(b"\n", 2)
    if (version, checksum) != (b"unanimity block 1", b"%08x" % zlib.crc32(content)):
        raise ValueError(f"{path} is damaged")
    return content


def _copy_in(path: Path) -> tuple[Any, bytes]:
    """Return the index of a copy, and its values. A block could save at most 64 MiB."""
    index, _, values = _content_of(path).partition(b"\n")
    return json.loads(index), values


def _write_parts(copy: Path, folder: Path) -> list[dict[str, Any]]:
    """Write a folder for each part with files, and a file for each other one. Describes them."""
    (index, content), offset, described = _copy_in(copy), 0, []
    for number, part in enumerate(index["parts"], 1):
        values = {}
        for key, size in part["values"].items():
            values[key], offset = content[offset : offset + size], offset + size
        selection, layout = json.loads(part["selection"]), part["layout"]
        path = folder / f"{number}-{quote(part['store'], safe='')[:100]}"
        if layout is not None and "folder" in selection:
            for key, value in values.items():
                _write(path / key, value)
        else:
            path = Path(f"{path}.jsonl")
            lines = _points_or_values(values) if layout is None else _rows(values.values(), layout)
            _write(path, "".join(f"{it}\n" for it in lines).encode(errors="backslashreplace"))
        facts = {"selection": selection, "locations": part["locations"], "layout": layout}
        described.append({"store": part["store"], "path": path.name, **facts})
    return described


def _rows(rows: Iterable[bytes], layout: dict[str, Any]) -> Iterator[str]:
    columns = [name for name, _ in layout["columns"]]
    return (_to_json(dict(zip(columns, json.loads(it), strict=True))) for it in rows)


def _points_or_values(values: dict[str, bytes]) -> Iterator[str]:
    for key, value in values.items():
        head, is_point, packed = value.partition(b"\n")
        text = _to_json(_point(json.loads(head), packed)) if is_point else value.decode()
        yield f'{{"key": {_to_json(key)}, "value": {text}}}'


def _point(point: dict[str, Any], packed: bytes) -> dict[str, Any]:
    """Unpack the dense vectors, of which the JSON has only the lengths."""
    numbers = struct.iter_unpack("<d", packed)

    def unpacked(vector: Any) -> Any:
        return [next(numbers)[0] for _ in range(vector)] if isinstance(vector, int) else vector

    if isinstance(vector := point["vector"], dict):
        return point | {"vector": {name: unpacked(it) for name, it in vector.items()}}
    return point | {"vector": unpacked(vector)}


def _write(path: Path, content: bytes) -> None:
    """Write a durable file, whose folder protects it from other users."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        sync_file(file.fileno())


def _publish(draft: Path, folder: Path) -> None:
    for inner, _, _ in os.walk(draft):
        sync_folder(Path(inner))
    draft.rename(folder)
    sync_folder(folder.parent)
