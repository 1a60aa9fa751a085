"""containers.md is accurate: a node runs with its configuration, and serves its probes."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

import pytest
import yaml

import forked
from operating.cli_journals import PROGRAM, environment
from operating.control_requests import get
from servers.server_places import free_port
from suite import ROOT
from unanimity.cli.parser import build_parser

TEXT = (ROOT / "docs/operate/containers.md").read_text(encoding="utf-8")
(MANIFEST,) = re.findall(r"```yaml\n(.*?)```", TEXT, re.S)


def test_a_node_runs_with_the_manifest_and_answers_its_probes(tmp_path: Path) -> None:
    parts: dict[str, Any] = {part["kind"]: part for part in yaml.safe_load_all(MANIFEST)}
    (container,) = parts["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    places = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    settings = parts["ConfigMap"]["data"]["node.yaml"]
    assert f"data_dir: {places['data']}" in settings
    assert f"secret_file: {places['secret']}" in settings
    # One node on this machine, instead of three pods.
    (tmp_path / "secret").write_text("not for production")
    node = f"127.0.0.1:{free_port()}"
    for place in (places["data"], places["secret"]):
        settings = settings.replace(place, str(tmp_path))
    settings = re.sub(r"\n +- unanimity-[12].*", "", settings)
    settings = settings.replace("unanimity-0.unanimity:7800", node)
    settings = settings.replace("0.0.0.0:7800", node).replace("0.0.0.0:9465", "127.0.0.1:0")
    (tmp_path / "node.yaml").write_text(settings)
    (image,) = re.findall(r'CMD (\["node".*\])', TEXT)
    assert places["config"] in image
    process = _start("node", str(tmp_path / "node.yaml"))
    with process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            url = process.stdout.readline().split()[-1]
            for probe in ("livenessProbe", "readinessProbe"):
                path = container[probe]["httpGet"]["path"]
                # A new cluster elects its leader first.
                while (answer := get(url + path))[0] != 200:
                    assert re.search("no majority|no leader is known", answer[1]), answer
            assert get(f"{url}/")[0] == 403, "there is no token, and so no console"
        finally:
            process.terminate()
        assert process.wait(60) == 0


def _start(*arguments: str) -> Any:
    variables = environment(UNANIMITY_NODE_ID="unanimity-0")
    return forked.Popen([*PROGRAM, *arguments], stdout=subprocess.PIPE, text=True, env=variables)


@pytest.mark.long
def test_the_image_is_built_from_a_wheel(tmp_path: Path) -> None:
    """Run its installation command with a stub wheel that has no native module."""
    (image, source) = re.findall(r"```dockerfile\n(.*?)```", TEXT, re.S)
    copied, folder = re.findall(r"COPY (\S+) (/\S+)", image)[0]
    (install,) = re.findall(r"RUN pip (.*?) &&", image)
    assert install.endswith(f"{folder}{copied}")
    assert "pip wheel" in source and "pip install" not in source
    facts = "unanimity-1.0.dist-info"
    files = {
        "unanimity/__init__.py": "",
        f"{facts}/METADATA": "Metadata-Version: 2.1\nName: unanimity\nVersion: 1.0\n",
        f"{facts}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    with zipfile.ZipFile(tmp_path / "unanimity-1.0-py3-none-any.whl", "w") as wheel:
        for name, text in {**files, f"{facts}/RECORD": ""}.items():
            wheel.writestr(name, text)
    here = f"{sys.executable} -m pip {install.replace(folder, f'{tmp_path}/')} --no-index"
    command = ["sh", "-ec", f"{here} --target {tmp_path}/installed"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (tmp_path / "installed/unanimity").is_dir(), done.stderr


def test_its_commands_can_be_parsed() -> None:
    for command in re.findall(r"-- unanimity (.*)", TEXT):
        build_parser().parse_args(shlex.split(command))
