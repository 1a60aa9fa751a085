"""examples/original_interface.py runs the original deployment, and its notebook inspects it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import suppress
from itertools import islice
from pathlib import Path

import pytest

from operating.inspection_notebook import run_notebook
from servers.postgres_cluster import PostgresCluster
from servers.zookeeper_server import ZooKeeperServer
from suite import ROOT
from unanimity import CoordinationConfig, CoordinationType

COMMAND = [sys.executable, str(ROOT / "examples" / "original_interface.py")]
GUIDE = (ROOT / "docs" / "operate" / "original-deployment.md").read_text("utf-8")
(SHOWN,) = re.findall(r"```text\n(.*?)```", GUIDE, re.S)
CHANGES = {*(kind.value for kind in CoordinationType), "failover", "interrupted"}


def children_of(pid: int) -> list[Path]:
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == pid:
                found.append(stat)
    return found


@pytest.mark.long
async def test_one_command_runs_the_deployment_and_the_notebook_inspects_it() -> None:
    with subprocess.Popen([*COMMAND, "--keep"], stdout=subprocess.PIPE, text=True) as example:
        try:
            *lines, _, advice = islice(example.stdout, SHOWN.count("\n") + 2)
            assert "".join(lines) == SHOWN
            config = Path(re.search(r"DEPLOYMENT=(\S+)", advice)[1])
            assert {it.name for it in (config.parent / "facts").iterdir()} == {*CHANGES, "stalled"}
            children = children_of(example.pid)
            shown = await run_notebook(config)
            (submitted,) = (config.parent / "facts").glob("notebook-*")
        finally:
            example.terminate()
    assert submitted.name in shown["submit"] and "committed" in shown["submit"]
    assert "3 nodes, leader 127.0.0.1" in shown["overview"]
    assert "unknown" not in shown["overview"]
    assert "open for" in shown["get_coordination_status"]
    assert "stalled" in shown["stuck"]
    assert all(name in shown["locks_graph"] for name in ("stalled", "blocked"))
    assert all(f"('{name}', 'committed'" in shown["display"] for name in CHANGES)
    assert "('interrupted', 'committed', 'COMMIT')" in shown["display"]
    assert len(children) == 5, "two servers and three services"
    assert [it for it in (*children, config.parent) if it.exists()] == []


@pytest.mark.long
def test_it_also_runs_on_existing_servers(
    postgres: PostgresCluster, zookeeper: ZooKeeperServer, tmp_path: Path
) -> None:
    command = [*COMMAND, postgres.dsn(postgres.create_database()), zookeeper.hosts, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=400)
    assert (done.returncode, done.stderr, done.stdout) == (0, "", SHOWN)
    for store in ("facts", "index"):
        assert {path.name for path in (tmp_path / store).iterdir()} == CHANGES


def test_a_missing_server_gets_the_line_that_installs_it(tmp_path: Path) -> None:
    environment = {**os.environ, "PATH": str(tmp_path), "ZOOKEEPER_JAR": str(tmp_path / "no.jar")}
    done = subprocess.run(COMMAND, capture_output=True, text=True, env=environment, timeout=120)
    assert (done.returncode, done.stdout) == (1, "")
    assert re.search(r"sudo apt-get install .*zookeeper default-jre-headless\n$", done.stderr)


def test_the_configuration_in_the_guide_keeps_the_journal_in_the_database(tmp_path: Path) -> None:
    (text,) = re.findall(r"```yaml\n(.*?)```", GUIDE, re.S)
    (tmp_path / "config.yaml").write_text(text)
    environment = {"DATABASE_URL": "postgresql://app@db/memory_os", "RAFT_SECRET": "s" * 16}
    config = CoordinationConfig.from_yaml(tmp_path / "config.yaml", environment=environment)
    assert config.journal == environment["DATABASE_URL"]
