"""Ports and folders for test servers, including servers that are stopped and restarted.

**Ports** are outside the system's ephemeral range, where another socket could be assigned the port
of a server that is temporarily down. Each process claims a separate range.

**Folders** are in memory if the tests request it and there is room. A server's data survives a kill
there too, and no test cuts the power. On a disk, creating and dropping hundreds of databases stalls
other writers, sometimes for ten seconds. The long suite keeps our own journals and stores on disk,
and benchmarks keep everything there.

**Data** for new servers is initialized once per program, cached under `target/`, and copied.
"""

from __future__ import annotations

import itertools
import os
import shutil
import socket
import subprocess
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from suite import LONG, ROOT

_FIRST, _LAST, _PER_PROCESS = 10_000, 32_000, 500

_IN_MEMORY = "UNANIMITY_TEST_SERVERS_IN"
_MEMORY = Path("/dev/shm")
_ROOM = 8 * 2**30

_KEPT = ROOT / "target" / "tmp"

forbidden: frozenset[str] = frozenset()
"""The servers that the current test must not start."""


def free_port() -> int:
    """Return an unused loopback port that will not be handed out again soon."""
    return next(port for port in _ports_of(os.getpid()) if _is_free(port))


def free_ports(count: int) -> list[int]:
    """Return several ports, like `free_port`."""
    return [free_port() for _ in range(count)]


def closed_address() -> str:
    """Return the host and a reserved port on which nothing listens."""
    return f"127.0.0.1:{free_port()}"


def wildcard_address() -> str:
    """Return an address that is not a loopback address, but leads only to a reserved port here."""
    return f"0.0.0.0:{free_port()}"


def keep_folders_in_memory() -> None:
    """Use in-memory folders in this process and its children."""
    if _MEMORY.is_dir() and shutil.disk_usage(_MEMORY).free >= _ROOM:
        os.environ.setdefault(_IN_MEMORY, str(_MEMORY))
        if not LONG:
            tempfile.tempdir = os.environ[_IN_MEMORY]


def is_in_memory(folder: Path) -> bool:
    """Whether syncing files in a folder costs nothing."""
    return folder.is_relative_to(_MEMORY)


def server_folder(name: str) -> Path:
    """Make an empty folder for a server."""
    assert name not in forbidden, f"`make test` has no {name}: use @pytest.mark.integration"
    place = os.environ.get(_IN_MEMORY)
    return Path(tempfile.mkdtemp(prefix=f"unanimity-{name}-", dir=place))


def make_data(program: str | Path, data: Path, make: Callable[[], object]) -> None:
    """Have `make` fill the folder `data`, or copy what it made before with this program."""
    _KEPT.mkdir(parents=True, exist_ok=True)
    place, age = zlib.crc32(str(program).encode()), Path(program).stat().st_mtime_ns
    kept = _KEPT / f"python-{Path(program).name}-{place}-{age}"
    if kept.exists():
        _copy(kept, data)
        return
    make()
    own = kept.with_suffix(f".{os.getpid()}")
    _copy(data, own)
    try:
        own.rename(kept)
    except OSError:  # another process won the race
        shutil.rmtree(own)


def _copy(old: Path, new: Path) -> None:
    subprocess.run(["cp", "-a", "--sparse=always", str(old), str(new)], check=True)


@cache
def _ports_of(pid: int) -> Iterator[int]:
    """Claim a range of TCP ports until this process exits, by binding the first one for UDP."""
    for first in range(_FIRST, _LAST, _PER_PROCESS):
        with socket.socket(type=socket.SOCK_DGRAM) as claim, suppress(OSError):
            claim.bind(("127.0.0.1", first))
            claim.detach()
            return itertools.cycle(range(first + 1, first + _PER_PROCESS))
    raise RuntimeError(f"other test processes have claimed all ports from {_FIRST} to {_LAST}")


def _is_free(port: int) -> bool:
    try:
        # Does not listen: a child that another thread starts now would briefly keep the port busy.
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", port))
            return True
    except OSError:
        return False
