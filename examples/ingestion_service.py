"""Ingest the files of several tenants through a rate-limited model.

    python examples/ingestion_service.py journal.db index.db work &     # any number of workers
    python examples/ingestion_service.py journal.db index.db submit acme README.md docs/README.md

The journal is a file or a PostgreSQL URL. Kill a worker at any time: another resumes its runs,
the limits still hold, and each file gets exactly one row in the index.
"""

import argparse
import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

from unanimity import CoordinationService, SqliteStore, durable

# The limits apply to all workers together. Tenants take turns in both queues.
IMPORTS = durable.Queue("imports", max_running=10, max_per_key=1)
MODEL = durable.Queue("model", max_running=2, max_starts=3, per_seconds=1)


async def stand_in_model(text: str) -> list[str]:
    """Return the most frequent words of a text."""
    await asyncio.sleep(0.05)
    return [word for word, _ in Counter(text.lower().split()).most_common(3)]


class Ingestion:
    def __init__(self, model: Callable[[str], Awaitable[list[str]]] = stand_in_model) -> None:
        self.model = model  # `self` is not recorded, so it can hold clients

    @durable.step(queue=MODEL, read_only=True)
    async def find_keywords(self, text: str) -> list[str]:
        # Called again if the worker is killed before the result is recorded.
        return await self.model(text)

    @durable.workflow(queue=IMPORTS, key="tenant")
    async def ingest(self, tenant: str, name: str, text: str) -> str:
        keywords = " ".join(await self.find_keywords(text))
        # The transaction takes effect exactly once, so a plain INSERT is safe.
        async with durable.transaction() as tx:
            tx.on("index").execute("CREATE TABLE IF NOT EXISTS files (tenant, name, keywords)")
            tx.on("index").execute("INSERT INTO files VALUES (?, ?, ?)", [tenant, name, keywords])
        return keywords

    def service(self, journal: str, index: str) -> CoordinationService:
        return CoordinationService(
            {"index": SqliteStore(index)}, journal=journal, workflows=[self.ingest]
        )

    async def work(self, journal: str, index: str) -> None:
        """Run queued and abandoned ingestions until the process is stopped."""
        async with self.service(journal, index):
            print("ready", flush=True)
            await asyncio.Event().wait()

    async def submit(self, journal: str, index: str, files: list[tuple[str, str, str]]) -> None:
        """Start a run for each (tenant, name, text), and work until all have finished."""
        async with self.service(journal, index) as service:
            # The id makes it safe to submit the same file again.
            runs = [
                await service.start_workflow(self.ingest, tenant, name, text, id=f"{tenant}:{name}")
                for tenant, name, text in files
            ]
            print("submitted", flush=True)
            for run in runs:
                print(run.id, await run.result(), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="Ingest files through a rate-limited model.")
    parser.add_argument("journal", help="a file or a PostgreSQL URL")
    parser.add_argument("index", help="the SQLite file that receives the keywords")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("work")
    submit = commands.add_parser("submit")
    submit.add_argument("tenant")
    submit.add_argument("files", nargs="+", type=Path)
    args = parser.parse_args()
    if args.command == "work":
        asyncio.run(Ingestion().work(args.journal, args.index))
    else:
        files = [(args.tenant, str(path), path.read_text(encoding="utf-8")) for path in args.files]
        asyncio.run(Ingestion().submit(args.journal, args.index, files))


if __name__ == "__main__":
    main()
