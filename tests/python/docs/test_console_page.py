"""console.md is accurate: its commands run unchanged, and print what it shows."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from pathlib import Path

import forked
from operating.cli_journals import environment
from servers.server_places import free_port
from suite import ROOT

TEXT = (ROOT / "docs" / "operate" / "console.md").read_text(encoding="utf-8")
PROGRAM = """
import asyncio, sys
from unanimity import CoordinationService
from unanimity.stores import MemoryStore

async def main():
    stores = {"stock": MemoryStore("stock")}
    async with CoordinationService.from_config("shop.yaml", stores) as service:
        print("started", flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", TEXT, re.S)


def test_a_service_with_its_configuration_answers_as_shown(tmp_path: Path) -> None:
    token, ask = (
        next(b for b in blocks("sh") if "token" in b),
        next(b for b in blocks("sh") if "curl" in b),
    )
    config = next(block for block in blocks("yaml") if "listen" in block)
    port = str(free_port())
    (tmp_path / "shop.yaml").write_text(config.replace("9465", port))
    subprocess.run(["sh", "-ec", token], cwd=tmp_path, check=True)
    service = forked.Popen(
        [sys.executable, "-c", textwrap.dedent(PROGRAM)],
        cwd=tmp_path,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=environment(),
    )
    with service:
        assert service.stdout is not None and service.stdin is not None
        assert service.stdout.readline() == "started\n"
        command = ["sh", "-ec", ask.replace("9465", port)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
        service.stdin.close()
        assert done.stdout in blocks("text"), done
    assert service.returncode == 0


def test_every_page_of_the_console_is_named() -> None:
    from unanimity._operate.console.html.frame import PAGES

    assert [name for _, name in PAGES if f"| {name} |" not in TEXT] == []
