"""A program that is killed after its decision to commit, and stores to recover it with."""

from __future__ import annotations

import asyncio
import os
import signal
from typing import Any

from unanimity import AbortResult, CommitResult, CoordinationService, PrepareResult
from unanimity.stores import SqliteStore


class Mail:
    """A store that accepts everything."""

    def prepare_transaction(self, request: Any) -> PrepareResult:
        return PrepareResult("mail", "COMMIT")

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        return CommitResult("mail", "SUCCESS")

    def abort_transaction(self, transaction_id: str) -> AbortResult:
        return AbortResult("mail", "SUCCESS")


class Crashing(Mail):
    async def commit_transaction(self, transaction_id: str) -> Any:
        os.kill(os.getpid(), signal.SIGKILL)


class Failing(Mail):
    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        raise LookupError("the enum is not there")


def without_mail() -> dict[str, Any]:
    return {"rows": SqliteStore("rows.db", "rows")}


def all_stores() -> dict[str, Any]:
    return {**without_mail(), "mail": Mail()}


def mistyped() -> dict[str, Any]:
    return {"rows": SqliteStore("row.db", "rows"), "mail": Mail()}


def failing() -> dict[str, Any]:
    return {**without_mail(), "mail": Failing()}


async def main() -> None:
    stores = {**without_mail(), "mail": Crashing()}
    async with CoordinationService(stores, journal="j.db") as service:
        async with service.transaction() as tx:
            tx.add("rows", "execute", statement="CREATE TABLE facts (id INTEGER)")
        async with service.transaction(coordination_id="order-1") as tx:
            tx.add("mail", "send", text="tea")
            tx.add("rows", "execute", statement="INSERT INTO facts VALUES (1)")


if __name__ == "__main__":
    asyncio.run(main())
