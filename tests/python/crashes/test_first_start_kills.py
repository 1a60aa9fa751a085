"""A service can start after its first start was killed at any point while creating its files.

SQLite has no failpoints. A preloaded library therefore counts the calls that sync, rename or remove
a file, and kills the process before the chosen call.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from boundary.programs import start
from servers.server_places import free_port
from suite import sized

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="platform: it needs LD_PRELOAD")

COUNTER = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <unistd.h>

_Atomic int calls_left;

#define COUNTED(name, parameters, arguments)                           \
    int name parameters {                                              \
        if (calls_left > 0 && --calls_left == 0) raise(SIGKILL);       \
        return ((int(*) parameters)dlsym(RTLD_NEXT, #name))arguments;  \
    }

COUNTED(fsync, (int file), (file))
COUNTED(fdatasync, (int file), (file))
COUNTED(unlink, (const char *path), (path))
COUNTED(rename, (const char *old, const char *new), (old, new))
"""

STARTS = """
import asyncio, ctypes, itertools, os, signal, traceback
from pathlib import Path
from clusters.cluster_service import ClusterService
from unanimity import CoordinationService, FileStore, JournalEventBus, SqliteStore
import unanimity._config.reading  # or else every child would import it

kind, port = os.environ["KIND"], int(os.environ["PORT"])


async def start_and_close(folder):
    if kind == "cluster":
        async with ClusterService({"files": FileStore(folder / "files")}, folder, port):
            return
    stores = {"rows": SqliteStore(folder / "rows.db"), "files": FileStore(folder / "files")}
    journal = folder / "journal.db"
    async with (
        JournalEventBus(journal) as bus,
        CoordinationService(stores, journal=journal, event_bus=bus) as service,
        service.transaction() as tx,
    ):
        tx.add("rows", "execute", statement="CREATE TABLE IF NOT EXISTS t (a)")
        tx.add("files", "put", key="a", value="1")


def in_child(folder, killed_at=0):
    if (child := os.fork()) == 0:
        signal.alarm(100)
        ctypes.c_int.in_dll(ctypes.CDLL(None), "calls_left").value = killed_at
        try:
            asyncio.run(start_and_close(folder))
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


for call in itertools.count(1, int(os.environ["STRIDE"])):
    folder = Path(str(call)).absolute()
    folder.mkdir()
    if (end := in_child(folder, call)) == 0:
        break
    assert end == -signal.SIGKILL, end
    if in_child(folder):
        print("no start after a kill at call", call)
print(call - 1, "kills")
"""


@pytest.mark.parametrize("kind", ["file", "cluster"])
@pytest.mark.long
def test_a_service_starts_wherever_its_first_start_was_killed(kind: str, tmp_path: Path) -> None:
    counter = tmp_path / "counter.so"
    compile_ = ["cc", "-shared", "-fPIC", "-o", str(counter), "-x", "c", "-", "-ldl"]
    subprocess.run(compile_, input=COUNTER, text=True, check=True)
    settings = {"LD_PRELOAD": str(counter), "KIND": kind, "PORT": str(free_port())}
    settings["STRIDE"] = sized(gate="5", long="1")
    with start(STARTS, tmp_path, **settings) as process:
        output, complaints = process.communicate(timeout=600)
    assert process.returncode == 0, complaints
    *failures, total = output.splitlines()
    assert failures == [], complaints
    assert int(total.split()[0]) > 10, "the calls were not counted"
