"""A `FileStore` preserves the permissions of replaced files; our own files are private."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from unanimity import CoordinationService
from unanimity._stores.staged.sqlite_area import FileStaging
from unanimity.cli._demo.archive import Archive
from unanimity.stores import FileStore


@pytest.mark.parametrize("mode", [0o750, 0o600, 0o4755])
def test_a_replaced_file_keeps_its_rights(
    make_service: Callable[..., CoordinationService], tmp_path: Path, mode: int
) -> None:
    script = tmp_path / "files" / "backup.sh"
    script.parent.mkdir()
    script.write_text("old")
    if os.geteuid() == 0:
        os.chown(script, 33, 34)
    script.chmod(mode)
    try:
        os.setxattr(script, "user.origin", b"a\0b")
        attributes = {"user.origin": b"a\0b"}
    except OSError:
        attributes = {}
    before = script.stat()

    async def scenario() -> None:
        async with make_service({"files": FileStore(script.parent)}) as service:
            for value in ("new", "newer"):
                async with service.transaction() as tx:
                    tx.add("files", "put", key="backup.sh", value=value)
                    tx.add("files", "put", key=value, value=value)

    asyncio.run(scenario())
    after = script.stat()
    assert script.read_text() == "newer"
    assert (after.st_mode, after.st_uid, after.st_gid) == (
        before.st_mode,
        before.st_uid,
        before.st_gid,
    )
    assert {name: os.getxattr(script, name) for name in os.listxattr(script)} == attributes
    # A new file follows the umask, as any other program's does.
    (plain := tmp_path / "plain").touch()
    assert (script.parent / "new").stat().st_mode == plain.stat().st_mode


def test_files_created_in_python_are_private(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        Archive(tmp_path / "archive")
        FileStaging(tmp_path / "staging.db")
    finally:
        os.umask(before)
    assert (tmp_path / "archive").stat().st_mode & 0o777 == 0o700
    for name in ("archive/search.log", "staging.db", "staging.db-wal"):
        assert (tmp_path / name).stat().st_mode & 0o777 == 0o600, name
