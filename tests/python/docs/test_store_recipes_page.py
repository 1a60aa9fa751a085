"""The recipes in store-recipes.md conform on real servers, which `server_matrix` provides."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

from servers.document_servers import MONGOD, OPENSEARCH, MongoDbServer, OpenSearchServer
from suite import ROOT
from unanimity import PrepareRequest
from unanimity.testing import StoreWords, check_store

PAGE = ROOT / "docs" / "how-to" / "store-recipes.md"


def make(section: str, *arguments: str) -> Any:
    """Make the store of a section of the page."""
    found = re.search(rf"^## {section}\n.*?```python\n(.*?)```", PAGE.read_text(), re.M | re.S)
    assert found is not None
    names: dict[str, Any] = {}
    exec(found[1], names)
    return names["Documents"](*arguments)


def put(key: str, value: str) -> dict[str, Any]:
    return {"type": "put", "key": key, "value": {"text": value}}


async def read(store: Any, key: str) -> str | None:
    document = await store.get(key)
    return None if document is None else str(document["text"])


def check(*arguments: str) -> None:
    report = check_store(make, *arguments, words=StoreWords(put=put, read=read), call_seconds=60)
    assert {result.state for result in report.duties} == {"kept"}, report

    async def vote_on(value: Any) -> str:
        store = make(*arguments)
        request = PrepareRequest("bad", [{"type": "put", "key": "bad", "value": value}], 60)
        vote = await store.prepare_transaction(request)
        await store.close()
        return str(vote.vote)

    assert [asyncio.run(vote_on(value)) for value in ("text", {"_id": 1})] == ["ABORT", "ABORT"]


@pytest.mark.skipif(MONGOD is None, reason="platform: only the server matrix has MongoDB")
def test_mongodb(tmp_path: Path) -> None:
    with MongoDbServer() as server:
        check("MongoDB", server.url, "shop", "documents", str(tmp_path / "staging.db"))


@pytest.mark.skipif(OPENSEARCH is None, reason="platform: only the server matrix has OpenSearch")
def test_opensearch(tmp_path: Path) -> None:
    with OpenSearchServer() as server:
        check("OpenSearch", server.url, "documents", str(tmp_path / "staging.db"))
