"""Values keep their types when another process, with another hash seed, continues a killed run."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from suite import SUPPORT, seed, sized


def both_processes(program: str, *arguments: object) -> tuple[str, str]:
    """Run a program that kills itself, run it again, and return what each has printed."""
    outputs = []
    for which, hash_seed, code in (("first", "1", -signal.SIGKILL), ("second", "2", 0)):
        done = subprocess.run(
            [sys.executable, str(SUPPORT / "programs" / program), *map(str, arguments), which],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        outputs.append(done.stdout)
    return outputs[0], outputs[1]


@pytest.mark.long
def test_generated_values_are_the_same_everywhere_in_a_workflow(tmp_path: Path) -> None:
    count = sized(gate=15, long=200)
    first, second = both_processes("values_workflows.py", tmp_path / "journal.db", seed(), count)
    assert first == "3 places checked\n"
    assert second == "6 places checked\n"


def stable_part(value: Any) -> Any:
    """Remove what the agent itself generates again in a replay."""
    if isinstance(value, list):
        return list(map(stable_part, value))
    if not isinstance(value, dict):
        return value
    generated = {"run_id", "conversation_id", "request_timestamp", "duration"}
    if value.get("kind") != "response":
        generated.add("timestamp")
    return {name: stable_part(item) for name, item in value.items() if name not in generated}


@pytest.mark.long("clients")
def test_a_conversation_of_pydantic_ai_survives_a_kill(tmp_path: Path) -> None:
    first, second = (
        [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        for output in both_processes("values_agent.py", tmp_path / "journal.db")
    )
    assert [line["label"] for line in first + second] == ["asked"] * 3 + ["returned"]
    returned = second[-1]
    assert returned["classes"] == [
        ["SystemPromptPart", "UserPromptPart"],
        *(["ThinkingPart", "ToolCallPart"], ["ToolReturnPart"]) * 2,
        ["TextPart"],
    ]
    for asked in first + second[:1]:
        count = len(asked["messages"])
        assert asked["classes"] == returned["classes"][:count]
        assert stable_part(asked["messages"]) == stable_part(returned["messages"][:count])
