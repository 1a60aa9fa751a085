"""stores.md is accurate: its program prints what it says, and it has every store."""

from __future__ import annotations

import re
from pathlib import Path

from operating.page_programs import programs_of, run_program
from servers.mariadb_server import MariaDbServer
from servers.redis_server import RedisServer
from suite import ROOT
from unanimity import IStorageStore, stores

TEXT = (ROOT / "docs/reference/stores.md").read_text()
SHOP = """
CREATE TABLE orders (id INT AUTO_INCREMENT PRIMARY KEY, item VARCHAR(50), pieces INT);
CREATE TABLE stock (item VARCHAR(50) PRIMARY KEY, pieces INT);
INSERT INTO stock VALUES ('tea', 10);
"""


def test_its_programs_run_and_print_what_is_shown(
    tmp_path: Path, redis: RedisServer, mariadb: MariaDbServer
) -> None:
    places = {"REDIS_URL": redis.fresh_url(), "MYSQL_DSN": mariadb.database_with(SHOP)}
    programs = programs_of(TEXT)
    assert len(programs) == len(places) + 1
    for number, (program, shown) in enumerate(programs):
        folder = tmp_path / str(number)
        folder.mkdir()
        done = run_program(program, folder, **places)
        assert (done.returncode, done.stderr, done.stdout) == (0, "", shown)


def test_every_store_has_its_rows() -> None:
    made = [getattr(stores, name) for name in stores.__all__]
    names = [it.__name__ for it in made if issubclass(it, IStorageStore)]
    rows = re.findall(r"^\|([^|]*)\|", TEXT, re.M)
    assert [name for name in names if sum(f"`{name}`" in row for row in rows) < 2] == []
