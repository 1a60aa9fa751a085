"""original-interface.md is accurate: its query runs on PostgreSQL, and events need a stream."""

from __future__ import annotations

import asyncio
import re

import asyncpg

from operating.cli_journals import run_forked
from servers.postgres_cluster import PostgresCluster
from suite import ROOT
from unanimity import CoordinationRequest, CoordinationService, CoordinationType, MemoryStore

TEXT = (ROOT / "docs" / "reference" / "original-interface.md").read_text(encoding="utf-8")


def test_its_query_finds_a_transaction_by_its_metadata(postgres: PostgresCluster) -> None:
    ((setting, query),) = re.findall(r"```sql\n(.*?;)(.*?)```", TEXT, re.S)
    (command,) = re.findall(r"`unanimity (migrate .*?)`", TEXT)
    dsn = postgres.dsn(postgres.create_database())

    async def scenario() -> None:
        async with CoordinationService({"stock": MemoryStore()}, journal=dsn) as service:
            for tenant in ("acme", "other"):
                metadata = {"tenant": tenant, "region": "eu"}
                async with service.transaction(f"order-{tenant}", metadata=metadata) as tx:
                    tx.on("stock").put(tenant, 1)
        assert run_forked(*command.split(), "--journal", dsn).returncode == 0
        connection = await asyncpg.connect(dsn)
        try:
            await connection.execute(setting)
            assert [row[0] for row in await connection.fetch(query)] == ["order-acme"]
        finally:
            await connection.close()

    asyncio.run(scenario())


def test_an_event_without_a_stream_is_rejected() -> None:
    class Projection:
        def apply_event(self, event):
            raise AssertionError(event)

    async def scenario() -> None:
        async with CoordinationService({"audit": Projection()}, journal="memory:") as service:
            operations = [{"store": "audit", "type": "opened"}]
            kind = CoordinationType.EVENT_SOURCING
            request = CoordinationRequest("open-1", kind, ["audit"], operations)
            result = await service.coordinate_transaction(request)
            assert result.outcome.name == "REFUSED"
            assert "has no 'stream'" in result.error_message

    asyncio.run(scenario())
