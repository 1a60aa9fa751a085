"""The `doctor` checks for a journal file: permissions, file system, free space and fsync.

Invariant: the temporary file is removed even if a check fails.
"""

from __future__ import annotations

import os
import shutil
import stat
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from .._base.formatting import command
from .._runtime.system import sync_file
from .findings import Finding, bad, note, ok, warning
from .output import size

# File systems that lose their data on reboot, and those with unreliable locking and fsync.
_VOLATILE = ("tmpfs", "ramfs")
_REMOTE = ("nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "fuse.sshfs", "afs", "glusterfs")
_SPACE_BAD, _SPACE_WARNING = 64 * 1024 * 1024, 1024 * 1024 * 1024
_SYNC_SLOW_SECONDS = 0.1
# No disk syncs this fast: it indicates memory, or a drive that acknowledges writes too early.
_SYNC_IMPLAUSIBLE_SECONDS = 5e-6
_SYNCS = 5


def file_findings(path: str) -> Iterator[Finding]:
    """Check the disk that holds an existing journal file."""
    folder = Path(path).resolve().parent
    yield from _permission_findings(Path(path), folder)
    yield from _file_system(folder)
    yield from room_findings("disk", folder)
    yield from _sync(folder)


def _permission_findings(file: Path, folder: Path) -> Iterator[Finding]:
    places = (("file", file, os.R_OK | os.W_OK), ("folder", folder, os.R_OK | os.W_OK | os.X_OK))
    for what, path, rights in places:
        if not os.access(path, rights):
            yield bad(
                "permissions",
                f"this user does not have read and write access to the {what} {path}",
                "grant access to the user that runs the services: chown, or chmod "
                f"u+rw{'x' * (what == 'folder')}",
            )
    if os.name == "nt":
        # Its access control lists have no equivalent in the mode.
        return
    try:
        mode = stat.S_IMODE(file.stat().st_mode)
    except OSError as error:
        yield bad("permissions", str(error), "check the file")
        return
    if mode & stat.S_IWOTH:
        what = f"{file} is world-writable (mode {mode:o})"
        yield bad("permissions", what, f"chmod o-w {file}")
    elif mode & stat.S_IROTH:
        what = f"{file} is world-readable (mode {mode:o}) and contains the data of requests"
        yield note(
            "permissions", what, f"chmod o-r {file}, unless other users should be able to read it"
        )
    else:
        yield ok("permissions", f"mode {mode:o}")


def _file_system(folder: Path) -> Iterator[Finding]:
    kind = _kind_of(folder)
    if kind in _VOLATILE:
        yield bad(
            "file system",
            f"{folder} is on {kind}, which is in memory and is lost on reboot",
            "move the journal to a disk",
        )
    elif kind in _REMOTE:
        yield warning(
            "file system",
            f"{folder} is on {kind}, where locking and fsync depend on a remote server",
            "keep the journal on a local disk, or in PostgreSQL",
        )
    elif kind == "overlay":
        yield warning(
            "file system",
            f"{folder} is in a container's writable layer, which is lost with the container",
            "mount a volume for the journal",
        )
    elif kind is not None:
        yield ok("file system", kind)


def _kind_of(folder: Path) -> str | None:
    """Return the file system type of a folder, or None if the system does not report it."""
    try:
        lines = Path("/proc/self/mountinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    best, kind = "", None
    for line in lines:
        before, _, after = line.partition(" - ")
        # A space in a mount point is written as an octal escape.
        point = before.split()[4].replace("\\040", " ")
        if folder.is_relative_to(point) and len(point) >= len(best):
            best, kind = point, after.split()[0]
    return kind


def room_findings(check: str, folder: Path) -> Iterator[Finding]:
    """Check the free space on the disk that holds a folder."""
    try:
        usage = shutil.disk_usage(folder)
    except OSError as error:
        yield bad(check, str(error), "check the folder")
        return
    what = f"{size(usage.free)} of {size(usage.total)} free"
    if usage.free < _SPACE_BAD:
        yield bad(
            check, what, "free up disk space; on a full disk, the journal rejects new requests"
        )
    elif usage.free < _SPACE_WARNING:
        yield warning(check, what, f"free up disk space soon; `{command('gc')} --shrink` may help")
    else:
        yield ok(check, what)


def _sync(folder: Path) -> Iterator[Finding]:
    """Check that a write and an fsync succeed and take a plausible time."""
    try:
        with tempfile.NamedTemporaryFile(dir=folder, prefix=".unanimity-doctor-") as file:
            times = [_timed_sync(file.fileno()) for _ in range(_SYNCS)]
    except OSError as error:
        yield bad("sync", f"cannot write and sync a file in {folder}: {error}", "check the disk")
        return
    median = statistics.median(times)
    what = f"a write and a sync took {median * 1000:.2f} ms"
    if median > _SYNC_SLOW_SECONDS:
        yield warning("sync", what, "every commit waits for a sync: use a faster disk")
    elif median < _SYNC_IMPLAUSIBLE_SECONDS:
        mend = (
            "make sure that the disk does not acknowledge writes before they reach permanent "
            "storage"
        )
        yield warning("sync", what + ", which is implausibly fast for a disk", mend)
    else:
        yield ok("sync", what)


def _timed_sync(descriptor: int) -> float:
    begin = time.perf_counter()
    os.write(descriptor, b"\0" * 4096)
    sync_file(descriptor)
    return time.perf_counter() - begin
