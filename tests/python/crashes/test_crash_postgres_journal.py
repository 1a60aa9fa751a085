"""The kill matrix with a journal in PostgreSQL.

The cases and checks are those of `test_crash_matrix`. The crash points of stores and locks do not
depend on the journal, so only some of them run here. Each case has its own database and journal.
"""

from __future__ import annotations

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from crash.points import CASES, Case
from crash.world import World
from servers.postgres_cluster import PostgresCluster
from suite import kill_sample
from test_crash_matrix import AT_ONCE, troubles

pytestmark = pytest.mark.long

OF_RECORDS = ("before_record", "before_sync", "after_record")
CHOSEN = kill_sample(
    [
        case
        for case in CASES
        if case.point.startswith(OF_RECORDS) or case.point.startswith("store_commit:postgres")
    ]
)


@pytest.fixture(scope="module")
def results(
    postgres: PostgresCluster, tmp_path_factory: pytest.TempPathFactory
) -> dict[Case, list[str]]:
    """Run the kills, and return the problems of each case."""
    place = tmp_path_factory.mktemp("kills")

    def one(number: int) -> list[str]:
        case = CHOSEN[number]
        database = postgres.create_database()
        postgres.query(database, "CREATE TABLE facts (name text PRIMARY KEY)")
        level = "strong" if case.is_strong else "session"
        world = World(Path(place) / str(number), postgres.dsn(database), "facts", case.index, level)
        world.make()
        try:
            return troubles(case, world)
        except subprocess.TimeoutExpired as error:
            return [f"it hangs: {error.stderr!r}"]

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("UNANIMITY_TEST_JOURNAL", "postgres")
        with ThreadPoolExecutor(AT_ONCE) as pool:
            return dict(zip(CHOSEN, pool.map(one, range(len(CHOSEN))), strict=True))


@pytest.mark.parametrize("case", CHOSEN, ids=[case.name for case in CHOSEN])
def test_all_stores_agree_after_a_kill_at(case: Case, results: dict[Case, list[str]]) -> None:
    assert results[case] == []
