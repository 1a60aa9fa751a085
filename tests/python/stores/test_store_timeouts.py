"""A store gives up on a silent server, and its reason for a timeout reaches the caller."""

from __future__ import annotations

import socket
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from servers.server_places import free_ports
from unanimity import CoordinationService, TransactionAborted
from unanimity._stores.clients import chroma, falkor
from unanimity.stores import SqliteStore


async def test_a_timeout_says_that_the_file_is_locked(tmp_path: Path) -> None:
    rows = SqliteStore(tmp_path / "rows.db")
    async with CoordinationService({"rows": rows}, journal=tmp_path / "journal.db") as service:
        with closing(sqlite3.connect(tmp_path / "rows.db")) as other:
            other.execute("BEGIN IMMEDIATE")
            with pytest.raises(TransactionAborted, match="another program has locked") as raised:
                async with service.transaction(timeout_seconds=5) as tx:
                    tx.on(rows).execute("CREATE TABLE notes (id)")
    assert raised.value.code == "transaction.aborted.timeout"


@pytest.mark.long("clients")
async def test_clients_give_up_on_a_silent_server(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv("ANONYMIZED_TELEMETRY", "False")
    monkeypatch.setattr(chroma, "_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setitem(falkor._TIMEOUTS, "socket_timeout", 0.1)
    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        texts = chroma.ChromaStore(f"http://127.0.0.1:{port}", "texts", staging=tmp_path / "a.db")
        graph = falkor.FalkorStore(f"redis://127.0.0.1:{port}", "graph", staging=tmp_path / "b.db")
        for store, read in ((texts, texts.get), (graph, graph.fetch)):
            with pytest.raises(Exception, match=r"timed out|Timeout"):
                await read("RETURN 1")
            await store.close()
