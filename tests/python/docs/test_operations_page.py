"""cluster.md is accurate: its commands are run, in its order, on simulated machines.

A machine is a folder with its own /etc/unanimity and /var/lib/unanimity, a port for its address,
and a `systemctl` that starts and stops the unit's command. The nodes are real processes.
"""

from __future__ import annotations

import configparser
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusters.raft_cluster import SECRET
from servers.server_places import free_ports
from suite import ROOT, SUPPORT

TEXT = (ROOT / "docs/operate/cluster.md").read_text()
# By heading: the machines, the commands, and the output that is shown for them.
BLOCKS = {
    heading: re.findall(r"```sh\n# on ([^\n]+)\n(.*?)```(?:\n\n```text\n(.*?)```)?", section, re.S)
    for heading, section in re.findall(r"^##+ ([^\n]+)\n(.*?)(?=^##|\Z)", TEXT, re.M | re.S)
}
((YAML,), (UNIT,)) = (re.findall(rf"```{kind}\n(.*?)```", TEXT, re.S) for kind in ("yaml", "ini"))
ADDRESSES = {"a": "10.0.0.1:7800", "b": "10.0.0.2:7800", "c": "10.0.0.3:7800", "d": "10.0.0.4:7800"}
_BIN = Path(sys.executable).parent
_SYSTEMCTL = f"""#!/bin/sh
exec "{sys.executable}" "{SUPPORT / "operating/operations_systemctl.py"}" "$1" "$MACHINE"
"""


class Machine:
    """A simulated machine."""

    def __init__(self, folder: Path, places: dict[str, str], node_id: str) -> None:
        self.folder, self.places = folder, places
        for path in ("etc", "bin", "backup"):
            (folder / path).mkdir(parents=True)
        text = YAML.replace("node_id: a", f"node_id: {node_id}")
        if node_id == "d":
            text = text.replace('"b=10.0.0.2:7800", ', "")
            text = text.replace('"c=10.0.0.3:7800"', '"c=10.0.0.3:7800", "d=10.0.0.4:7800"')
        (folder / "etc" / "node.yaml").write_text(self.here(text))
        (folder / "etc" / "secret").write_text(SECRET)
        systemctl = folder / "bin" / "systemctl"
        systemctl.write_text(_SYSTEMCTL)
        systemctl.chmod(0o755)

    def here(self, text: str) -> str:
        """Replace the page's paths and addresses with local ones."""
        text = text.replace("/etc/unanimity", str(self.folder / "etc"))
        text = text.replace("/var/lib/unanimity", str(self.folder / "data"))
        text = text.replace("/var/backups/unanimity", str(self.folder / "backup"))
        for node_id, address in ADDRESSES.items():
            text = text.replace(address, self.places[node_id])
        return text

    def run(self, commands: str) -> str:
        """Run commands of the page in a shell, and return their output."""
        done = subprocess.run(
            ["sh", "-e", "-c", self.here(commands)],
            env=self._environment(),
            capture_output=True,
            text=True,
            timeout=180,
        )
        assert done.returncode == 0, f"{commands}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def run_in_front(self, command: str) -> str:
        """Run a node until it prints its first line, and stop it with Ctrl-C."""
        with subprocess.Popen(
            self.here(command).split(),
            env=self._environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        ) as node:
            assert node.stdout is not None
            line = node.stdout.readline()
            node.send_signal(signal.SIGINT)
            assert node.wait(60) == 0
        return line

    def _environment(self) -> dict[str, str]:
        path = f"{self.folder / 'bin'}:{_BIN}:{os.environ['PATH']}"
        return {**os.environ, "PATH": path, "MACHINE": str(self.folder)}

    def status(self) -> dict[str, Any]:
        told = self.run("unanimity raft status --config /etc/unanimity/node.yaml --json")
        status: dict[str, Any] = json.loads(told)
        return status

    def end(self) -> None:
        """Kill the machine's node."""
        pid = self.folder / "pid"
        if pid.exists():
            os.kill(int(pid.read_text()), signal.SIGKILL)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[dict[str, Machine]]:
    ports = free_ports(len(ADDRESSES))
    places = {name: f"127.0.0.1:{port}" for name, port in zip(ADDRESSES, ports, strict=True)}
    made = {name: Machine(tmp_path / name, places, name) for name in ADDRESSES}
    try:
        yield made
    finally:
        for machine in made.values():
            machine.end()


def _follow(machines: dict[str, Machine], heading: str) -> None:
    """Run the commands under a heading, and compare what they print with what is shown."""
    for names, commands, shown in BLOCKS[heading]:
        for name in names.split(", "):
            told = machines[name].run(commands)
            if shown:
                assert _rows(told) == _rows(machines[name].here(shown)), commands


def _rows(text: str) -> list[str]:
    """Return the lines, or only the first column of a table, since the rest varies between runs."""
    lines = text.splitlines()
    return sorted(line.split()[0] for line in lines if line) if len(lines) > 1 else lines


def _members(machine: Machine) -> set[str]:
    machine.run("until unanimity raft status --config /etc/unanimity/node.yaml; do sleep 0.1; done")
    return {member["id"] for member in machine.status()["members"]}


@pytest.mark.long
def test_its_commands_set_up_replace_upgrade_and_restore(machines: dict[str, Machine]) -> None:
    check, by_hand = BLOCKS["Set up three nodes"]
    assert machines["a"].run(check[1]) == machines["a"].here(check[2])
    assert machines["a"].run_in_front(by_hand[1]) == machines["a"].here(by_hand[2])

    _follow(machines, "Run the nodes as systemd services")
    assert _members(machines["a"]) == {"a", "b", "c"}
    _follow(machines, "Check the cluster's health")

    _replace_the_secret(machines)

    machines["b"].end()  # it is lost
    (machines["b"].folder / "pid").unlink()
    _follow(machines, "Replace a node")
    assert _members(machines["d"]) == {"a", "c", "d"}
    for name in ("a", "c", "d"):
        file = machines[name].folder / "etc" / "node.yaml"
        lines = file.read_text().splitlines(keepends=True)
        nodes = json.dumps([f"{one}={machines['a'].places[one]}" for one in "acd"])
        key = "    cluster_nodes: "
        file.write_text("".join(f"{key}{nodes}\n" if key in one else one for one in lines))

    _follow(machines, "Upgrade one node after the other")
    assert machines["c"].status()["state"] in ("leader", "follower")
    before = machines["a"].status()

    _follow(machines, "Back up the cluster")
    for name in ("c", "d"):
        backup = machines[name].folder / "backup"
        shutil.copytree(machines["a"].folder / "backup", backup, dirs_exist_ok=True)
    _follow(machines, "Restore a backup")
    assert _members(machines["a"]) == {"a", "c", "d"}
    after = machines["a"].status()
    assert after["term"] >= before["term"] and after["last_applied"] > before["last_applied"]

    for name in ("c", "d"):
        machines[name].end()  # both are lost
        (machines[name].folder / "pid").unlink()
    _follow(machines, "When a majority is lost")
    assert _members(machines["a"]) == {"a"}
    machines["a"].run("systemctl stop unanimity")


def _replace_the_secret(machines: dict[str, Machine]) -> None:
    """No node is restarted, and the old secret is rejected at the end."""
    nodes = [machines[name] for name in "abc"]
    pids = [(node.folder / "pid").read_text() for node in nodes]
    add, check, remove = (commands for _, commands, _ in BLOCKS["Replace the secret"])
    machines["a"].run(add)
    for node in nodes:
        # During the rollout, only some nodes have the new secret.
        assert _members(node) == {"a", "b", "c"}
        new = (machines["a"].folder / "etc" / "secret").read_text()
        (node.folder / "etc" / "secret").write_text(new)
        node.run(check)
    assert new.endswith(f"previous: {SECRET}\n")
    old = nodes[0].folder / "old"
    old.write_text(SECRET)
    ask = "unanimity raft status --node 10.0.0.1:7800 --secret-file"
    nodes[0].run(f"{ask} {old}")
    for node in nodes:
        node.run(remove)
    nodes[0].run(f"while {ask} {old}; do sleep 0.1; done")
    for node in nodes:
        assert _members(node) == {"a", "b", "c"}
    secret = (nodes[0].folder / "etc" / "secret").read_text()
    (machines["d"].folder / "etc" / "secret").write_text(secret)
    assert pids == [(node.folder / "pid").read_text() for node in nodes]


def test_its_unit_is_one_that_systemd_takes(tmp_path: Path) -> None:
    unit = configparser.ConfigParser(strict=True, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string(UNIT)
    assert set(unit.sections()) == {"Unit", "Service", "Install"}
    command = unit["Service"]["ExecStart"]
    assert command.endswith("unanimity node /etc/unanimity/node.yaml")
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        return
    # The page's program path and user do not exist on this machine.
    here = UNIT.replace("/opt/unanimity/bin/unanimity", "/bin/true")
    here = here.replace("User=unanimity", "User=root")
    file = tmp_path / "unanimity.service"
    file.write_text(here)
    done = subprocess.run(
        [analyze, "verify", "--man=no", str(file)], capture_output=True, text=True, timeout=60
    )
    told = [line for line in done.stderr.splitlines() if "unanimity.service" in line]
    assert (done.returncode, told) == (0, []), done.stderr
