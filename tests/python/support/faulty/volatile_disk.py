"""A folder that keeps only what POSIX promises when its power is cut.

A file has the content of its last sync, and a folder the names of its last sync. As on Linux, the
pages of a failed sync stay readable, but no later sync stores them unless they are written again.
"""

from __future__ import annotations

import atexit
import errno
import os
import shutil
import socketserver
import subprocess
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from stat import S_ISDIR

PAGE = 4096
Image = dict[str, "bytes | Image"]


class PowerCut(Exception):
    """Raised by `VolatileDisk.fails` to end the calling process."""


@cache
def library() -> str:
    """Build the library that a process preloads, and return its path."""
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder)
    built, source = f"{folder}/disk.so", Path(__file__).with_suffix(".c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", built, source], check=True)
    return built


class VolatileDisk:
    """Follows the processes that have `variables`, or whose command starts with `prefix`."""

    def __init__(self, root: Path) -> None:
        self.root = root.resolve()
        self.fails: Callable[[str, Path], object] = lambda call, path: False
        """Called before each "sync" and "write" in the folder. Returns whether it fails."""
        self._own = Path(tempfile.mkdtemp())
        address = str(self._own / "socket")
        self.variables = {"LD_PRELOAD": library(), "VOLATILE_DISK": address}
        self.prefix = ["env", *map("=".join, self.variables.items())]
        self._lock = threading.RLock()
        self._pins: dict[int, int] = {}
        self.boot({})
        self._server = socketserver.UnixStreamServer(address, self._serve)
        threading.Thread(target=self._server.serve_forever, args=[0.01], daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._unpin()
        shutil.rmtree(self._own)

    def boot(self, image: Image) -> None:
        """Replace the folder's contents. No process may be using them."""
        with self._lock:
            self._unpin()
            self._stored: dict[int, bytes | dict[str, int]] = {}
            self._dropped: dict[int, set[int]] = {}
            shutil.rmtree(self.root, ignore_errors=True)
            self._create(self.root, image)

    def image(self, inode: int | None = None) -> Image:
        """Return what a power cut would leave now."""
        with self._lock:
            stored = self._stored[inode or self.root.stat().st_ino]
            if isinstance(stored, bytes):
                return stored
            return {name: self.image(child) for name, child in stored.items()}

    def _create(self, path: Path, content: bytes | Image) -> None:
        if isinstance(content, bytes):
            path.write_bytes(content)
        else:
            path.mkdir(0o700)
            for name, inner in content.items():
                self._create(path / name, inner)
        self._sync(path, has_failed=False)

    def _inode(self, path: Path) -> int:
        """Return a file's number, and prevent its reuse."""
        pin = os.open(path, os.O_PATH)
        inode = os.fstat(pin).st_ino
        self._stored.setdefault(inode, {} if S_ISDIR(os.fstat(pin).st_mode) else b"")
        if self._pins.setdefault(inode, pin) != pin:
            os.close(pin)
        return inode

    def _unpin(self) -> None:
        while self._pins:
            os.close(self._pins.popitem()[1])

    def _sync(self, path: Path, has_failed: bool) -> None:
        inode = self._inode(path)
        # The caller's descriptor disappears if it exits now, and a folder would then seem empty.
        path = Path(f"/proc/self/fd/{self._pins[inode]}")
        if path.is_dir():
            names = {}
            for child in path.iterdir():
                with suppress(FileNotFoundError):
                    names[child.name] = self._inode(child)
            self._stored[inode] = self._stored[inode] if has_failed else names
            return
        content, dropped = bytearray(path.read_bytes()), self._dropped.setdefault(inode, set())
        if has_failed:
            dropped.update(range(0, len(content), PAGE))
        before = self._stored[inode].ljust(len(content), b"\0")[: len(content)]
        for at in dropped:
            content[at : at + PAGE] = before[at : at + PAGE]
        self._stored[inode] = bytes(content)

    def _serve(self, connection, *_: object) -> None:
        # The caller may be killed at any moment.
        with self._lock, suppress(PowerCut, OSError, ValueError), connection.makefile() as lines:
            call, *numbers = lines.readline().split()
            process, file, offset, length = map(int, numbers)
            opened, has_failed = Path(f"/proc/{process}/fd/{file}"), False
            if (path := opened.readlink()).is_relative_to(self.root):
                has_failed = bool(self.fails(call, path))
                if call == "sync":
                    self._sync(opened, has_failed)
                elif not has_failed:
                    pages = range(offset - offset % PAGE, offset + length, PAGE)
                    self._dropped.get(self._inode(opened), set()).difference_update(pages)
            connection.send(bytes([errno.ENOSPC if has_failed else 0]))
