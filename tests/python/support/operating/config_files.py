"""Reads configurations from strings, to test their sources and errors."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import pytest

from unanimity import ConfigError, CoordinationConfig

ROOT = "coordination_service:\n"


def read(content: str | bytes, arguments: Any = None, **variables: str) -> CoordinationConfig:
    """Read a file named F with this content, under these variables."""
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        Path("F").write_bytes(content.encode() if isinstance(content, str) else content)
        return CoordinationConfig.from_yaml("F", environment=variables, arguments=arguments)


def problems_of(content: str | bytes, **variables: str) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        read(content, **variables)
    return [str(problem) for problem in caught.value.problems]
