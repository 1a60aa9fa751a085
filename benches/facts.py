"""Describes the machine and the versions being compared, without any names or paths.

Software that is not installed is reported as missing, not omitted.
"""

from __future__ import annotations

import importlib.metadata
import os
import platform
import re
import resource
import sqlite3
import subprocess
import sys
import tempfile
import time
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parent.parent / "tests/python/support"))

from plan import CLIENTS, PEERS
from restate_server import find_restate

from servers.postgres_cluster import find_postgres
from servers.zookeeper_server import find_zookeeper

_TARGET = Path(__file__).resolve().parent.parent / "target"
_DESCRIBE = ("describe", "--always", "--dirty", "--exclude=*")


def machine_facts(journals: Path) -> dict[str, Any]:
    """What the page says about where it was measured; `journals` is the folder of their files."""
    return {
        "date": datetime.now(timezone.utc).strftime("%Y-%m-%d %H:%M UTC"),
        "commit": _output("git", "-C", str(_TARGET.parent), *_DESCRIBE),
        "cores": len(os.sched_getaffinity(0)),
        "processor": _processor(),
        "memory GiB": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30, 1),
        "kernel": platform.release().split("-")[0],
        "load before": round(os.getloadavg()[0], 2),
        # On an in-memory file system nothing waits for a disk, so the figures do not reflect
        # durability.
        "journals on": _filesystem(journals),
        "databases on": _filesystem(Path(tempfile.gettempdir())),
        "python": platform.python_version(),
        "sqlite3 (peers)": sqlite3.sqlite_version,
        "postgresql": _postgres_version(),
        "zookeeper": _zookeeper_version(),
        **{name: _version(name) for name in ("asyncpg", "sqlalchemy", "kazoo")},
        **{name: _peer_version(name) for name in ("dbos", "absurd-sdk", "restate-sdk")},
        "eventsourcing": _peer_version("eventsourcing"),
        "chromadb": _peer_version("chromadb", CLIENTS),
        "restate": _restate_version(),
        "rustc": _output("rustc", "--version"),
    }


def others_seconds() -> float:
    """Return the CPU time used since boot, except by this process and its children."""
    # user, nice, system, idle, iowait, irq, softirq, steal
    spent = [int(each) for each in Path("/proc/stat").read_text().split()[1:9]]
    own = resource.getrusage(resource.RUSAGE_CHILDREN)
    ticks = sum(spent) - spent[3] - spent[4]
    return ticks / os.sysconf("SC_CLK_TCK") - own.ru_utime - own.ru_stime - time.process_time()


def _filesystem(folder: Path) -> str:
    """The kind of the file system that holds a folder: ext4, tmpfs, ..."""
    kinds = {}
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, kind, *_ = line.split()
        kinds[Path(mount)] = kind
    where = folder.resolve()
    return next((kinds[each] for each in (where, *where.parents) if each in kinds), "unknown")


def _processor() -> str:
    found = re.search(r"^model name\s*: (.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return found[1] if found else platform.machine()


def _version(name: str) -> str:
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return "missing"


def _peer_version(name: str, environment: str = PEERS) -> str:
    """The version of what is installed in another environment."""
    folders = _TARGET.glob(f"{environment}/lib/python*/site-packages")
    found = importlib.metadata.distributions(name=name, path=[str(folder) for folder in folders])
    return next((each.version for each in found), "missing")


def _restate_version() -> str:
    program = find_restate()
    return "missing" if program is None else _output(str(program), "--version")


def _postgres_version() -> str:
    program = find_postgres()
    return "missing" if program is None else _output(str(program), "--version")


def _zookeeper_version() -> str:
    if (jar := find_zookeeper()) is None:
        return "missing"
    banner = _output("java", "-cp", str(jar), "org.apache.zookeeper.version.VersionInfoMain")
    return banner.removeprefix("Apache ZooKeeper, version ").partition(" ")[0]


def _output(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return "missing"
    return done.stdout.strip()
