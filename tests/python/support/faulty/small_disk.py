"""A file system of a few megabytes that can really be filled, for tests; root can mount one.

Unlike a process limit, it affects all processes. Invariant: nothing remains mounted after its
`with` block.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

_WATCH = 'read -r _; umount --lazy "$1"; rmdir "$1"'


class SmallDisk:
    """The file system, mounted at `folder`."""

    def __init__(self, folder: Path) -> None:
        """It is mounted already."""
        self.folder = folder
        self._filler = folder / "filler"

    def room_for(self, name: str, user: str = "") -> Path:
        """Create a folder in it, owned by the given user if that user exists."""
        place = self.folder / name
        place.mkdir()
        with contextlib.suppress(KeyError):
            if user:
                os.chown(place, pwd.getpwnam(user).pw_uid, -1)
        return place

    def fill(self) -> None:
        """Use up the remaining space."""
        with self._filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(b"x" * 4096)

    def empty(self) -> None:
        """Free the space again."""
        self._filler.unlink(missing_ok=True)


@contextlib.contextmanager
def small_disk(megabytes: int) -> Iterator[SmallDisk | None]:
    """Mount a small disk, or yield None if this user lacks permission."""
    folder = Path(tempfile.mkdtemp(prefix="unanimity-small-"))
    options = f"size={megabytes}m,mode=755"
    mount = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        folder.rmdir()
        yield None
        return
    # Its stdin closes when this process exits, for any reason.
    watch = subprocess.Popen(
        ["sh", "-c", _WATCH, "watch", str(folder)], stdin=subprocess.PIPE, start_new_session=True
    )
    try:
        folder.chmod(0o755)
        yield SmallDisk(folder)
    finally:
        watch.communicate()
