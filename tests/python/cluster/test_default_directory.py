"""A node without `data_dir` is durable, and a configuration with a database uses that."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from servers.postgres_cluster import PostgresCluster
from servers.server_places import closed_address, free_ports
from unanimity import ConfigError, CoordinationConfig, CoordinationService, RaftConsensusService
from unanimity._coordination.builders import consensus_of, journal_of
from unanimity.cli import main

TIMES = {"election_timeout_ms": 1000, "heartbeat_interval_ms": 100}
DATABASE = {"connection_string": f"postgresql://{closed_address()}/unused"}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def members() -> list[str]:
    return [f"a=127.0.0.1:{free_ports(1)[0]}"]


def config_with(nodes: list[str], **more: Any) -> CoordinationConfig:
    settings = {"consensus": {"cluster_nodes": nodes, **TIMES}, **more}
    return CoordinationConfig.from_mapping(settings, environment={})


def is_new(nodes: list[str], **more: Any) -> bool:
    """Run the transaction "t1" on a new node, and return whether the id was new to it."""

    async def scenario() -> bool:
        node = RaftConsensusService("a", nodes, 1000, 100, **more)
        async with node, CoordinationService({"left": Ledger("left")}, node) as service:
            before = await service.get_coordination_status("t1")
            assert await service.coordinate_transaction(request("t1", "left"))
            return before is None

    return asyncio.run(scenario())


def test_a_restart_finds_the_journal(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    nodes = members()
    with caplog.at_level(logging.INFO, logger="unanimity.consensus"):
        assert [is_new(nodes), is_new(nodes)] == [True, False]
    (directory,) = (tmp_path / "unanimity-raft").iterdir()
    assert str(directory) in caplog.text
    assert directory.stat().st_mode & 0o077 == 0


def test_memory_is_an_explicit_choice(tmp_path: Path) -> None:
    nodes = members()
    assert is_new(nodes, data_dir="memory:") and is_new(nodes, data_dir="memory:")
    assert list(tmp_path.iterdir()) == []


def test_other_members_get_another_directory_and_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    first, second = ([f"a=127.0.0.1:{port}"] for port in free_ports(2))
    assert is_new(first) and "empty log" not in caplog.text
    assert is_new(second)
    assert f"but {RaftConsensusService('a', first).data_dir} contains the log" in caplog.text


def test_the_directory_depends_on_cluster_id_and_members_but_not_on_their_order(
    tmp_path: Path,
) -> None:
    nodes = [f"{it}={closed_address()}" for it in "aAc"]
    made = [RaftConsensusService(node.partition("=")[0], nodes) for node in nodes[:2]]
    made.append(RaftConsensusService("a", nodes, cluster="other"))
    assert len({str(node.data_dir).lower() for node in made}) == 3
    assert RaftConsensusService("a", nodes[::-1]).data_dir == made[0].data_dir
    assert list(tmp_path.iterdir()) == [], "nothing is created before the start"


def test_an_unusable_default_shows_the_line_to_add(tmp_path: Path) -> None:
    (tmp_path / "unanimity-raft").touch()
    with pytest.raises(ConfigError, match="`data_dir: "):
        is_new(members())


def test_the_database_has_the_journal_and_the_decisions(postgres: PostgresCluster) -> None:
    name = postgres.create_database()
    config = config_with(members(), database={"connection_string": postgres.dsn(name)})

    async def scenario() -> None:
        stores = {"left": Ledger("left"), "right": Ledger("right")}
        async with CoordinationService(stores, config=config) as service:
            assert await service.coordinate_transaction(request("t1"))

    asyncio.run(scenario())
    asyncio.run(scenario())
    assert postgres.query(name, "SELECT state FROM coordination_transactions") == [["committed"]]
    decisions = (
        "SELECT coordination_id, decision_type, term_number > 0, evidence->'votes'->>'left', "
        "decision_data->>'raft_index' IS NOT NULL, committed_at IS NOT NULL FROM consensus_log"
    )
    assert postgres.query(name, decisions) == [["t1", "COMMIT", "t", "COMMIT", "t", "t"]]


def test_a_chosen_directory_keeps_the_journal_and_a_moved_default_does_not(tmp_path: Path) -> None:
    nodes = members()
    assert journal_of(config_with(nodes, database=DATABASE, data_dir="chosen")) is None
    passed = RaftConsensusService("a", nodes, data_dir="chosen")
    assert journal_of(config_with(nodes, database=DATABASE), passed) is None
    is_new(nodes)
    next((tmp_path / "unanimity-raft").iterdir()).rename("moved")
    moved = config_with(nodes, database=DATABASE, data_dir="moved")
    assert journal_of(moved) == DATABASE["connection_string"]


def test_the_node_id_is_derived_from_the_host_name_or_asked_for() -> None:
    # The nodes are never started.
    here, there = free_ports(2)
    nodes = [f"here={socket.gethostname()}:{here}", f"there=127.0.0.2:{there}"]
    node = consensus_of(config_with(nodes, secret="0123456789abcdef"))
    assert node is not None and node.node_id == "here"
    with pytest.raises(ConfigError, match='`node_id: "a"`'):
        consensus_of(config_with([f"{it}={closed_address()}" for it in "ab"]))


def test_a_missing_secret_shows_the_line_to_add() -> None:
    with pytest.raises(ConfigError, match="`secret: ") as caught:
        consensus_of(config_with([f"a=node.invalid:{free_ports(1)[0]}"]))
    assert caught.value.code == "config.insecure"


@pytest.mark.parametrize("key", ["data_dir", "journal"])
def test_config_check_and_doctor_warn_about_memory(
    key: str, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = config_with(members(), **{key: "memory:"}).to_mapping(masked=False)
    Path("app.yaml").write_text(json.dumps(settings))
    assert main(["config", "check", "app.yaml"]) == 0
    printed = capsys.readouterr().out
    assert "warning: " in printed and "in memory" in printed and "no problems found" not in printed
    main(["doctor", "--config", "app.yaml", "--json"])
    findings = json.loads(capsys.readouterr().out)
    assert [one["severity"] for one in findings if one["check"] == "durability"] == ["warning"]
