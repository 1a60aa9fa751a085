"""Ctrl-C or SystemExit during the conversion of a value is not reported as an invalid request."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from unanimity import OperationRequest, SqliteStore


class Model:
    """Resembles a pydantic model, and raises when it is converted."""

    __pydantic_fields_set__: frozenset[str] = frozenset()

    def __init__(self, error: type[BaseException]) -> None:
        self.error = error

    def model_dump(self) -> dict[str, Any]:
        raise self.error


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
def test_a_store_passes_on_an_exit_exception(tmp_path: Path, error: type[BaseException]) -> None:
    async def main() -> None:
        store, value = SqliteStore(tmp_path / "rows.db"), Model(error)
        plain = {"type": "execute", "statement": "SELECT 1"}
        try:
            with pytest.raises(error):
                await store.fetch("SELECT ?", [value])
            for operation, context in [
                ({**plain, "parameters": [value]}, {}),
                (plain, {"a": value}),
            ]:
                request = OperationRequest("order-1", "read", operation, 1, context, 30)
                with pytest.raises(error):
                    await store.execute_operation(request)
        finally:
            await store.close()

    asyncio.run(main())
