"""examples/original_interface.py survives a kill of all nodes, and its notebook shows that."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import nbformat
import pytest
from nbclient import NotebookClient

from servers.postgres_cluster import PostgresCluster
from servers.zookeeper_server import ZooKeeperServer
from suite import ROOT
from unanimity import CoordinationType

EXAMPLE = ROOT / "examples" / "original_interface.py"


@pytest.mark.long
def test_all_types_run_and_a_commit_survives_a_kill_of_all_nodes(
    postgres: PostgresCluster,
    zookeeper: ZooKeeperServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    dsn, work = postgres.dsn(postgres.create_database()), tmp_path / "work"
    command = [sys.executable, str(EXAMPLE), dsn, zookeeper.hosts, str(work)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stderr
    kinds = [kind.value for kind in CoordinationType]
    assert done.stdout.splitlines() == [
        *(f"{kind}: committed" for kind in kinds),
        "all nodes killed; the change is in ['facts']",
        "after the restart: committed, in ['facts', 'index']",
    ]
    for store in ("facts", "index"):
        assert {path.name for path in (work / store).iterdir()} == {*kinds, "interrupted"}

    monkeypatch.setenv("POSTGRES_URL", dsn)
    source = EXAMPLE.with_suffix(".ipynb")
    notebook: Any = nbformat.read(source, as_version=4)  # type: ignore[no-untyped-call]
    NotebookClient(notebook, timeout=120, startup_timeout=120).execute()
    coordinations, operations, decisions, locks = (
        output["data"]["text/plain"]
        for cell in notebook.cells
        for output in cell.get("outputs", ())
        if output.output_type == "execute_result"
    )
    for name in (*kinds, "interrupted"):
        assert [name, "committed"] in [row.split()[1:] for row in coordinations.splitlines()]
        assert name in operations
    assert ["interrupted", "COMMIT"] in [row.split()[1:3] for row in decisions.splitlines()]
    assert locks == "(0, 0)"
