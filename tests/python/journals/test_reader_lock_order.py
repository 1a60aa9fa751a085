"""A reader does not keep the tables from a process that holds the log."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress

import pytest

from waiting import until

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="platform: it needs flock")

# A journal that was closed has no log to read.
WRITER = """
import os, sys
from unanimity import sync

service = sync.CoordinationService({"s": sync.MemoryStore()}, journal=sys.argv[1])
with service.transaction() as tx:
    tx.on("s").put("key", 1)
os._exit(0)
"""
READER = "import sys, unanimity._engine as it; it.JournalReader.read_only(sys.argv[1]).close()"


async def test_a_reader_gives_up_the_tables_while_it_waits_for_the_log(tmp_path):
    import fcntl

    def can_write():
        with suppress(sqlite3.OperationalError):
            tables.execute("BEGIN IMMEDIATE")
            return tables.execute("ROLLBACK")

    journal = tmp_path / "journal.db"
    subprocess.run([sys.executable, "-c", WRITER, journal], check=True)
    with closing(sqlite3.connect(journal, timeout=0, isolation_level=None)) as tables:
        with (tmp_path / "journal.db-log" / "lock").open("r+") as log:
            fcntl.flock(log, fcntl.LOCK_EX)
            opening = asyncio.to_thread(subprocess.run, [sys.executable, "-c", READER, journal])
            reading = asyncio.ensure_future(opening)
            await until(lambda: not can_write(), "the reader has the tables", 20)
            await until(can_write)
            fcntl.flock(log, fcntl.LOCK_UN)
        assert (await reading).returncode == 0
