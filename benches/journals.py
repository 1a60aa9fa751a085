"""Opens a service on the kind of journal that a case asks for."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from cluster import cluster
from measure import Case

from unanimity import CoordinationService


@asynccontextmanager
async def service_for(
    case: Case, stores: Mapping[str, Any], workflows: Sequence[Any] = ()
) -> AsyncIterator[CoordinationService]:
    """Start a service with default settings. In a cluster, its node is the leader."""
    async with AsyncExitStack() as stack:
        if case.journal == "cluster":
            node = await stack.enter_async_context(cluster(case.folder))
            service = CoordinationService(stores, node, workflows=workflows)
        else:
            is_file = case.journal == "file"
            journal = case.folder / "journal.db" if is_file else case.databases[0]
            service = CoordinationService(stores, journal=journal, workflows=workflows)
        yield await stack.enter_async_context(service)
