"""A random load on real servers under random faults, checked from the outside.

`make long-torture SECONDS=600` runs it for longer. The seed is printed and can be set with SEED. It
determines the requests and faults, but not thread scheduling. A failure is reported with what the
caller saw and the faults around that time.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

import suite
from faulty.small_disk import small_disk
from faulty.torture_faults import Faults, Program
from faulty.torture_wire import Wire
from faulty.torture_world import PLACES, TABLES, Addresses, Seen, Story, judge, look, read_stories
from servers.mariadb_server import MariaDbServer
from servers.postgres_cluster import PostgresCluster
from servers.redis_server import RedisServer

pytestmark = pytest.mark.long("torture")

SECONDS = float(os.environ.get("UNANIMITY_FAULT_SECONDS") or 10)
AROUND = 1.5
"""Faults within this many seconds of a transaction are reported with it."""


def test_every_transaction_is_everywhere_or_nowhere_whatever_fails(tmp_path: Path) -> None:
    seed = suite.seed()
    with ExitStack() as stack:
        postgres = stack.enter_context(PostgresCluster())
        mariadb = stack.enter_context(MariaDbServer())
        redis = stack.enter_context(RedisServer())
        disk = stack.enter_context(small_disk(256))
        folder = tmp_path / "run"
        folder.mkdir()
        # The callers' logs and the journal are not on the disk that is filled.
        for name in ("files", "staged", "lite"):
            if disk is None:
                (folder / name).mkdir()
            else:
                (folder / name).symlink_to(disk.room_for(name))
        rows = postgres.create_database()
        postgres.query(rows, ";".join(TABLES))
        mariadb.query("", "CREATE USER shop")
        there = mariadb.create_database()
        mariadb.query(there, f"{';'.join(TABLES)}; GRANT ALL ON {there}.* TO shop")
        servers = {"postgres": postgres.port, "mysql": mariadb.port, "redis": redis.port}
        wires = {name: stack.enter_context(Wire(port)) for name, port in servers.items()}

        def at(ports: dict[str, int]) -> Addresses:
            return Addresses(
                str(folder),
                f"postgresql://postgres@127.0.0.1:{ports['postgres']}/{rows}",
                f"mysql://shop@127.0.0.1:{ports['mysql']}/{there}",
                f"redis://127.0.0.1:{ports['redis']}/0",
            )

        make_sqlite(folder / "lite" / "lite.db")
        program = Program(at({name: wire.port for name, wire in wires.items()}), seed)
        faults = Faults((postgres, mariadb, redis), (rows, there), wires, program, disk, seed)
        program.start()
        faults.run(SECONDS)
        program.close("check")
        program.settle()
        stories, troubles = read_stories(folder / "told")
        wrong = [*troubles, *judge(stories, asyncio.run(look(at(servers))))]
    report(stories, faults)
    assert not wrong, explained(wrong, stories, faults, seed)
    assert any(story.word == "committed" for story in stories.values()), "nothing was committed"


@pytest.mark.parametrize(
    ("places", "word", "state", "count", "finding"),
    [
        (["lite"], "committed", None, 1, "is torn"),
        ([], "committed", None, 0, "was told committed"),
        (["lite", "files"], "aborted", None, 1, "was told aborted"),
        ([], "unknown", "committed", 0, "the journal says committed"),
        (["lite", "files"], "committed", None, 2, "counter 0 is 2"),
    ],
)
def test_the_checker_detects_a_planted_fault(places, word, state, count, finding) -> None:
    story = Story("t", 0, {"stores": ["lite", "files"], "counter": 0}, word, state=state)
    names = {it: {"t"} if it in places else set() for it in PLACES}
    seen = Seen(names, {"postgres": {}, "mysql": {}, "lite": {0: count}}, [])
    [found] = judge({"t": story}, seen)
    assert finding in found.splitlines()[0]


def make_sqlite(path: Path) -> None:
    """Create the tables in the SQLite file."""
    import sqlite3

    with sqlite3.connect(path) as connection:
        connection.executescript(";".join(TABLES))
    connection.close()


def report(stories: dict[str, Story], faults: Faults) -> None:
    """Print the numbers of faults and transactions."""
    words = Counter(story.word for story in stories.values())
    made = sum(what.endswith(": over") for _, what in faults.told)
    print(f"{made} faults, {len(stories)} transactions: {dict(words)}")


def explained(wrong: list[str], stories: dict[str, Story], faults: Faults, seed: int) -> str:
    """Describe the violations and the faults around them."""
    lines = [f"SEED={seed}: {len(wrong)} wrong", *wrong[:20]]
    named = [
        story for name, story in stories.items() if any(f"{name} " in one for one in wrong[:20])
    ]
    for at, what in faults.told:
        if any(story.at - AROUND < at < (story.ended or story.at) + AROUND for story in named):
            lines.append(f"{at:.3f} {what}")
    return "\n".join(lines)
