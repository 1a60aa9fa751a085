"""An adapter fails with the supported versions if a library's private name has changed."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import psycopg
import pytest

from unanimity import ConfigError, CoordinationService, PostgresStore, SqliteStore
from unanimity._base.extras import SUPPORTED
from unanimity.memory import Memory


def names_versions(extra: str) -> Any:
    return pytest.raises(ConfigError, match=re.escape(SUPPORTED[extra]))


def test_the_extras_declare_the_supported_versions() -> None:
    project = (Path(__file__).parents[3] / "pyproject.toml").read_text()
    for extra, requirement in SUPPORTED.items():
        assert f'\n{extra} = ["{requirement}"]\n' in project


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("langgraph.pregel.main", "CONFIG_KEY_DURABILITY"),
        ("langgraph.pregel._algo", "CONFIG_KEY_CHECKPOINT_MAP"),
        ("langgraph.pregel._runner", "ERROR"),
    ],
)
def test_a_renamed_key_of_langgraph_is_detected(
    module: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from unanimity.contrib._langgraph_parts.check import check_langgraph
    from unanimity.contrib.langgraph import LangGraphCheckpointer

    memory = Memory(SqliteStore(tmp_path / "facts.db"), journal="memory:")
    monkeypatch.setattr(f"{module}.{name}", "__renamed__")
    check_langgraph.cache_clear()
    with names_versions("langgraph"):
        LangGraphCheckpointer(memory)
    monkeypatch.undo()
    LangGraphCheckpointer(memory)


@pytest.mark.parametrize("name", ["_patched", "_records_wrapper_toolset_leaves"])
def test_a_removed_attribute_of_pydantic_ai_is_detected(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("pydantic_ai", reason="platform: pydantic-ai needs Python 3.11")
    from unanimity.contrib import _pydantic_ai

    monkeypatch.delattr(_pydantic_ai.BaseDurabilityCapability, name)
    _pydantic_ai._check_framework.cache_clear()
    with names_versions("pydantic-ai"):
        _pydantic_ai.UnanimityDurability()


async def test_a_removed_attribute_of_psycopg_is_detected(postgres: Any) -> None:
    dsn = postgres.dsn(postgres.create_database())
    rows = PostgresStore(dsn)
    async with (
        CoordinationService({"rows": rows}, journal="memory:") as service,
        await psycopg.AsyncConnection.connect(dsn) as connection,
    ):
        del connection._num_transactions
        with names_versions("staging"):
            async with service.transaction() as tx:
                await tx.enlist(connection)
        connection._num_transactions = 0
