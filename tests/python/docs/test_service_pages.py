"""The pages that end in a service: their files, served as the page says, respond as it shows."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from operating.page_programs import run_program
from suite import ROOT

pytestmark = pytest.mark.long

# Restarts the application for every request, so that nothing depends on its memory.
CLIENT = """
from fastapi.testclient import TestClient
from {module} import app

for method, path in {requests!r}:
    with TestClient(app) as client:
        response = client.request(method or "GET", path).raise_for_status()
print(response.text)
"""


def write_files(page: str, folder: Path) -> str:
    text = (ROOT / "docs" / "extensions" / page).read_text(encoding="utf-8")
    for name, program in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.S):
        (folder / name).write_text(program, encoding="utf-8")
    return text


def check_response(text: str, folder: Path) -> None:
    (module,) = re.findall(r"`uvicorn (\w+):app`", text)
    requests = re.findall(r"^curl (?:-X (\w+) )?'localhost:8000(.+)'$", text, re.M)
    (shown,) = re.findall(r"The response is `(.+?)`", text)
    done = run_program(CLIENT.format(module=module, requests=requests), folder)
    assert (done.returncode, done.stdout) == (0, shown + "\n"), done.stderr


def test_a_worker_executes_the_order_of_the_web_application(tmp_path: Path) -> None:
    text = write_files("workflows/serve-workflows.md", tmp_path)
    (command,) = re.findall(r"`(unanimity worker .+?)`", text)
    with subprocess.Popen([sys.executable, "-m", *command.split()], cwd=tmp_path) as worker:
        try:
            check_response(text, tmp_path)
        finally:
            worker.terminate()


def test_the_memory_service_recalls_what_was_put(tmp_path: Path) -> None:
    check_response(write_files("memory/serve-a-memory.md", tmp_path), tmp_path)
