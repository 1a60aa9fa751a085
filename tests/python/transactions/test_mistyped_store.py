"""A service starts with a typo in a store's address, and finds an empty store there.

Nothing is lost: coordinations from an earlier process wait for the correct store, and then finish
automatically.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import forked
from suite import python_path
from unanimity import (
    AbortResult,
    CommitResult,
    CoordinationService,
    Participant,
    Permanent,
    PrepareResult,
    Saga,
)
from unanimity._stores import PythonStore
from unanimity.stores import FileStore, MySqlStore, PostgresStore, RedisStore, SqliteStore
from waiting import PATIENCE, until


class LoggedFiles(FileStore):
    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        return await super().commit_transaction(transaction_id)


STORES: dict[str, Callable[[str], Any]] = {
    "files": lambda address: FileStore(address, "data"),
    "sqlite": lambda address: SqliteStore(address, "data"),
    "postgres": lambda address: PostgresStore(address, "data"),
    "mysql": lambda address: MySqlStore(address, "data"),
    "redis": lambda address: RedisStore(address, "data"),
}
CLASSES = {"files": STORES["files"], "subclass": lambda address: LoggedFiles(address, "data")}
TABLE = "CREATE TABLE facts (id INTEGER PRIMARY KEY)"


def die_if_asked() -> None:
    if "dies" in sys.argv:
        os.kill(os.getpid(), signal.SIGKILL)


class Mail:
    """A store that kills its process when it receives the decision."""

    def prepare_transaction(self, request: Any) -> PrepareResult:
        return PrepareResult("mail", "COMMIT")

    def commit_transaction(self, transaction_id: str) -> CommitResult:
        die_if_asked()
        return CommitResult("mail", "SUCCESS")

    def abort_transaction(self, transaction_id: str) -> AbortResult:
        return AbortResult("mail", "SUCCESS")


shop = Participant("shop")


@shop.operation("refuse")
async def refuse(request: Any) -> None:
    die_if_asked()
    raise Permanent("sold out")


def change(kind: str) -> tuple[str, dict[str, Any], dict[str, Any]]:
    """Return the type, fields and compensation of an operation that adds a fact."""
    if kind in ("files", "subclass", "redis"):
        return "put", {"key": "7", "value": "x"}, {"type": "delete", "key": "7"}
    undo = {"type": "execute", "statement": "DELETE FROM facts"}
    return "execute", {"statement": "INSERT INTO facts VALUES (7)"}, undo


async def has_fact(kind: str, store: Any) -> bool:
    if kind in ("files", "redis"):
        return await store.get("7") is not None
    return bool(await store.fetch("SELECT id FROM facts"))


async def die(kind: str, address: str, journal: str, is_saga: str) -> None:
    stores = {"data": (STORES | CLASSES)[kind](address), "mail": Mail(), "shop": shop}
    async with CoordinationService(stores, journal=journal) as service:
        if kind == "sqlite":
            async with service.transaction() as tx:
                tx.add("data", "execute", statement=TABLE)
        type_, fields, undo = change(kind)
        if is_saga == "saga":
            saga = Saga("order")
            saga.step("data", type_, fields, compensation=undo)
            saga.step("shop", "refuse", compensation=None)
            await saga.run(service)
        async with service.transaction(coordination_id="order") as tx:
            tx.add("data", type_, **fields)
            tx.add("mail", "send")


def die_in_child(*arguments: str) -> None:
    script = "import sys, asyncio, test_mistyped_store as t; asyncio.run(t.die(*sys.argv[1:5]))"
    ended = forked.run(
        [sys.executable, "-c", script, *arguments, "dies"],
        env=os.environ | {"PYTHONPATH": python_path(Path(__file__).parent)},
    )
    assert ended.returncode == -signal.SIGKILL


@pytest.fixture(params=STORES)
def addresses(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, str, str]:
    """The kind of store, its address, and the address of an empty store."""
    kind: str = request.param
    if kind in ("files", "sqlite"):
        return kind, str(tmp_path / "invoices"), str(tmp_path / "invocies")
    server = request.getfixturevalue({"mysql": "mariadb"}.get(kind, kind))
    if kind == "redis":
        return kind, server.fresh_url(), server.fresh_url()
    address = server.url if kind == "mysql" else server.dsn
    return kind, server.database_with(TABLE), address(server.create_database())


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("is_saga", ["transaction", "saga"])
def test_what_was_begun_waits_for_the_right_store(
    addresses: tuple[str, str, str], is_saga: str, tmp_path: Path
) -> None:
    (kind, right, wrong), journal = addresses, str(tmp_path / "journal.db")
    die_in_child(kind, right, journal, is_saga)

    async def start(address: str, *, is_right: bool) -> None:
        stores = {"data": STORES[kind](address), "mail": Mail(), "shop": shop}
        service = CoordinationService(stores, journal=journal)
        await service.start()
        if is_right:
            result = await asyncio.wait_for(service.wait_for("order"), 30)
            assert result.outcome.name == ("ABORTED" if is_saga == "saga" else "COMMITTED")
            assert await has_fact(kind, stores["data"]) == (is_saga != "saga")
            return await service.close()
        message = ""
        while "correct it" not in message:
            await asyncio.sleep(0.01)
            found = await service.get_coordination_status("order")
            assert found is not None
            assert found.final_state.value not in ("committed", "aborted", "failed")
            message = found.error_message or ""
        # Do not wait for the coordination, which needs the correct store.
        await service.close(timeout=0)

    # The second start with the typo finds the tables or files that the first one created.
    for _ in range(2):
        asyncio.run(start(wrong, is_right=False))
    asyncio.run(start(right, is_right=True))


@pytest.mark.parametrize(("old", "new"), [("files", "subclass"), ("subclass", "files")])
async def test_an_open_saga_waits_for_the_class_that_it_began_with(
    old: str, new: str, tmp_path: Path
) -> None:
    address, journal = str(tmp_path / "invoices"), str(tmp_path / "journal.db")
    die_in_child(old, address, journal, "saga")
    service = CoordinationService({"data": CLASSES[new](address), "shop": shop}, journal=journal)
    await service.start()

    async def is_explained() -> bool:
        found = await service.get_coordination_status("order")
        assert found is not None
        assert found.final_state.value not in ("committed", "aborted", "failed")
        return "with the previous class" in (found.error_message or "")

    try:
        await until(is_explained)
    finally:
        await service.close(timeout=0)
    store = CLASSES[old](address)
    async with CoordinationService({"data": store, "shop": shop}, journal=journal) as service:
        result = await asyncio.wait_for(service.wait_for("order"), PATIENCE)
        assert (result.outcome.name, await store.get("7")) == ("ABORTED", None)


@pytest.mark.parametrize("new", ["subclass", "mistyped"])
async def test_stuck_names_the_store_that_was_replaced(new: str, tmp_path: Path) -> None:
    address, journal = str(tmp_path / "invoices"), str(tmp_path / "journal.db")
    die_in_child("files", address, journal, "transaction")
    store = CLASSES[new](address) if new == "subclass" else CLASSES["files"](address + "s")
    service = CoordinationService({"data": store, "mail": Mail()}, journal=journal)
    await service.start()

    async def is_explained() -> bool:
        return any(it.store for it in await service.stuck(after_seconds=0))

    try:
        await until(is_explained)
        [found] = await service.stuck(after_seconds=0)
    finally:
        await service.close(timeout=0)
    assert found.store == "data" and "not responding" not in found.why
    assert ("previous class" if new == "subclass" else "correct it") in found.next_step


def test_a_custom_store_is_not_taken_for_a_subclass_by_an_attribute_name(tmp_path: Path) -> None:
    class Custom(Participant):
        _native = "a client of the application"

    assert not PythonStore.adapt("data", Custom("data")).is_native_subclass
    assert PythonStore.adapt("data", LoggedFiles(tmp_path)).is_native_subclass
