"""The local sockets of control endpoints: their locations, creation and discovery.

A socket lives in a folder that only its owner can enter: `<journal>-control` for a file journal,
`control` in the `data_dir` of a cluster node, and a folder under /tmp for a database journal. Its
name contains the service's instance id and the process id. Invariants: a folder that another user
could have created is never used; a socket that accepts connections is never removed; no path is too
long for a socket, because it is relative to the opened folder.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
import tempfile
from collections.abc import Iterator
from glob import escape
from pathlib import Path

from ... import _engine
from ..._base.contexts import contextmanager
from ..._base.paths import is_dir

SUFFIX = ".sock"
# Stands in for the instance id of a node that runs without a service.
NODE = "node"
_FOLDER_SUFFIX = "-control"
_NAME_IN_NODE = "control"
# Not TMPDIR, which may differ between a service and a shell.
_SHARED_FOLDER = Path("/tmp")
_DESCRIPTORS = Path("/proc/self/fd")
# The longest socket path that every system supports, excluding the terminating NUL.
_PATH_BYTES_MAX = 103
_ATTEMPTS = 5
_BACKLOG = 16
IS_SUPPORTED = os.name == "posix"
"""Python has no local sockets on Windows."""
_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH


class UnsafeFolder(OSError):
    """The folder for sockets belongs to another user, or others can write to it."""


def folder_for_file(journal: str) -> Path:
    """Return the socket folder of a file journal, resolving symbolic links to the file."""
    return Path(f"{Path(journal).resolve()}{_FOLDER_SUFFIX}")


def folder_in_node(data_dir: str) -> Path:
    """Return the socket folder of a cluster node and of the services whose journal it stores."""
    return Path(data_dir).resolve() / _NAME_IN_NODE


def folder_for_database(journal_id: str, user: int | None = None) -> Path:
    """Return the socket folder of a database journal, given the journal's id."""
    return _SHARED_FOLDER / f"unanimity-{os.getuid() if user is None else user}" / journal_id


# ---- creation ------------------------------------------------------------------------------------


def make_socket(folder: Path, instance: str) -> tuple[socket.socket, Path]:
    """Listen on a new socket for this instance, creating the folder if necessary.

    Returns the socket and its path. If the folder belongs to another user of the same journal, the
    socket is created in a sibling folder whose name contains this user's id. Raises OSError if both
    attempts fail.
    """
    name = f"{instance}-{os.getpid()}{SUFFIX}"
    with contextlib.suppress(UnsafeFolder, PermissionError):
        return _make_socket_in(folder, name)
    return _make_socket_in(Path(f"{folder}-{os.getuid()}"), name)


def _make_socket_in(folder: Path, name: str) -> tuple[socket.socket, Path]:
    for _ in range(_ATTEMPTS):
        _engine.make_private_folder(folder)
        try:
            with _open_folder(folder) as short:
                _remove_stale(short)
                return _listen(short / name), folder / name
        except FileNotFoundError as error:
            # An exiting process removes the folder if it is empty, so retry.
            missing = error
    raise missing


@contextmanager
def _open_folder(folder: Path) -> Iterator[Path]:
    """Open a folder, check that it is safe to use, and yield a short path to it."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(descriptor)
        if status.st_uid != os.getuid() or status.st_mode & _OTHERS_WRITE:
            raise UnsafeFolder(
                errno.EPERM, "the folder belongs to another user, or others can write to it"
            )
        with _short_path(folder, descriptor) as short:
            yield short
    finally:
        os.close(descriptor)


@contextmanager
def _short_path(folder: Path, descriptor: int) -> Iterator[Path]:
    """Yield a short path to an open folder."""
    if (opened := _DESCRIPTORS / str(descriptor)).is_dir():
        yield opened
        return
    # macOS has no such folder, so use a link in a private one.
    with tempfile.TemporaryDirectory(dir=_SHARED_FOLDER) as private:
        (link := Path(private, "f")).symlink_to(folder.absolute())
        yield link


def _listen(path: Path) -> socket.socket:
    if _is_too_long(path):
        raise OSError(errno.ENAMETOOLONG, "the path is too long for a socket", str(path))
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(str(path))
        path.chmod(0o600)
        listener.listen(_BACKLOG)
        listener.setblocking(False)
    except BaseException:
        listener.close()
        raise
    return listener


def _is_too_long(path: Path) -> bool:
    return len(os.fsencode(path)) > _PATH_BYTES_MAX


def _remove_stale(folder: Path) -> None:
    """Remove the sockets left behind by processes that have exited."""
    for path in sockets_in(folder):
        if _is_running(path.stem.rpartition("-")[2]):
            # Its process may be alive. If the pid has been reused, the socket is removed later.
            continue
        try:
            # Try connecting too: containers that share the folder cannot see each other's
            # processes.
            connect(path, 0.5).close()
        except ConnectionRefusedError:
            # Names are never reused, so this cannot be a new socket with the same name.
            path.unlink(missing_ok=True)
        except OSError:
            # The process may be alive.
            continue


def _is_running(pid: str) -> bool:
    # A refused connection proves nothing on macOS, where a full backlog has the same effect.
    try:
        os.kill(int(pid), 0)
    except (ProcessLookupError, ValueError, OverflowError):
        return False
    except PermissionError:
        pass
    return True


def remove(path: Path) -> None:
    """Remove a socket, and its folder if that is now empty. Stale sockets are cleaned up later."""
    with contextlib.suppress(OSError):
        path.unlink()
        path.parent.rmdir()


# ---- discovery -----------------------------------------------------------------------------------


def sockets_in(folder: Path) -> list[Path]:
    """List the sockets in a folder, oldest first."""
    try:
        return sorted(path for path in folder.iterdir() if path.suffix == SUFFIX)
    except OSError:
        return []


def instance_of(path: Path) -> str:
    """Return the instance id from a socket's name."""
    return path.stem.rpartition("-")[0]


def connect(path: Path, timeout: float) -> socket.socket:
    """Connect to a socket, even if its path exceeds the length limit."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with contextlib.ExitStack() as stack:
            if _is_too_long(path):
                descriptor = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, descriptor)
                path = stack.enter_context(_short_path(path.parent, descriptor)) / path.name
            connection.settimeout(timeout)
            connection.connect(str(path))
    except BaseException:
        connection.close()
        raise
    return connection


def folders_of(location: str, journal_id: str | None) -> list[Path]:
    """Return the socket folders of a journal, omitting untrusted ones.

    `location` is a file or a node's `data_dir`. `journal_id` identifies a journal in a database.
    """
    if not IS_SUPPORTED:
        return []
    if journal_id is not None:
        users = [os.getuid()] if os.getuid() else _users_with(journal_id)
        candidates = [folder_for_database(journal_id, user) for user in users]
    elif is_dir(location):
        candidates = [folder_in_node(location)]
    else:
        folder = folder_for_file(location)
        others = folder.parent.glob(f"{escape(folder.name)}-*") if is_dir(folder.parent) else ()
        candidates = [folder, *sorted(others)]
    return [folder for folder in candidates if _is_trusted(folder, location)]


def _users_with(journal_id: str) -> list[int]:
    found = _SHARED_FOLDER.glob(f"unanimity-*/{escape(journal_id)}")
    names = [path.parent.name.removeprefix("unanimity-") for path in found]
    return sorted(int(name) for name in names if name.isdecimal())


def _is_trusted(folder: Path, location: str) -> bool:
    """Whether the folder is owned by, and writable only by, this user, root or the journal's owner.

    The journal's owner is trusted because that user could change the journal directly anyway.
    """
    try:
        status = folder.lstat()
    except OSError:
        return False
    if not stat.S_ISDIR(status.st_mode) or status.st_mode & _OTHERS_WRITE:
        return False
    owners = {os.getuid(), 0}
    with contextlib.suppress(OSError, ValueError):
        owners.add(Path(location).stat().st_uid)
    return os.getuid() == 0 or status.st_uid in owners
