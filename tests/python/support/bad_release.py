"""A workflow with a bad release, on each kind of journal, for the tests of operators' tools."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from clusters.cluster_service import ClusterService
from servers.journal_databases import journal_dsn
from servers.server_places import free_ports
from unanimity import CoordinationService, durable
from waiting import until

MARKUP = "<img src=x onerror=alert(1)> 100%25"


class Incident:
    """The runs of `ingest` fail, and those of `tally` are parked, until `is_fixed` is set."""

    def __init__(self, journal: str, port: int | None) -> None:
        """With a port, `journal` is the folder of a cluster node."""
        self.journal, self._port = journal, port
        self.is_fixed, self.fetched = False, Counter[str]()

        @durable.step(read_only=True)
        async def fetch(name: str) -> None:
            self.fetched[name] += 1

        @durable.step(max_retries=0)
        async def store() -> None:
            if not self.is_fixed:
                raise ValueError("the release is bad")

        @durable.step(pivot=True)
        async def charge() -> None: ...

        @durable.workflow(queue=durable.Queue("model", max_running=50))
        async def ingest(name: str) -> str:
            await fetch(name)
            await store()
            return name

        @durable.workflow
        async def tally(name: str) -> str:
            await charge()
            await store()
            return name

        @durable.step
        async def note(text: str) -> None: ...

        @durable.step
        async def report() -> None: ...

        @durable.workflow
        async def reworded(name: str) -> None:
            await note("new" if self.is_fixed else "old")
            try:
                await store()
            except ValueError:
                await report()
                raise

        self.ingest, self.tally, self.reworded = ingest, tally, reworded

    def _service(self, workflows: list[Any]) -> CoordinationService:
        if self._port is None:
            return CoordinationService({}, journal=self.journal, workflows=workflows)
        return ClusterService({}, Path(self.journal).parent, self._port, workflows=workflows)

    def worker(self) -> CoordinationService:
        """Create a service that executes the workflows."""
        return self._service([self.ingest, self.tally, self.reworded])

    @asynccontextmanager
    async def without_worker(self) -> AsyncIterator[None]:
        """Run only what the tools need: nothing, or in a cluster a service without the code."""
        if self._port is None:
            yield
        else:
            async with self._service([]):
                yield

    async def start(
        self, service: Any, workflow: Any, state: str, *ids: str, **labels: str
    ) -> None:
        """Start runs, and wait until they have this state."""
        labelled = workflow.options(labels=labels)
        await asyncio.gather(*(service.start_workflow(labelled, id, id=id) for id in ids))
        await reach(service, state, *ids)


async def ids_in(service: CoordinationService, state: str) -> set[str]:
    """Return the ids of the runs that have this state."""
    return {it.id async for it in service.list_workflows(state=state)}


async def reach(service: CoordinationService, state: str, *ids: str) -> None:
    """Wait until these runs have this state."""

    async def have_state() -> bool:
        return await ids_in(service, state) >= set(ids)

    await until(have_state, f"the runs are {state}")


@pytest.fixture(
    params=["file", *(pytest.param(it, marks=pytest.mark.long) for it in ("postgres", "cluster"))]
)
def incident(request: Any, tmp_path: Path) -> Incident:
    """An incident on each kind of journal."""
    if request.param == "cluster":
        return Incident(str(tmp_path / "node"), free_ports(1)[0])
    if request.param == "file":
        return Incident(str(tmp_path / "journal.db"), None)
    postgres = request.getfixturevalue("postgres")
    return Incident(journal_dsn(postgres), None)
