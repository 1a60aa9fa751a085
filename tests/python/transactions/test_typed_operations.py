"""Operations as methods: `tx.on(store)`, in sagas, after a commit, and without asyncio."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import unanimity.sync
from unanimity import (
    CoordinationService,
    InvalidRequest,
    InvalidUse,
    Participant,
    Permanent,
    Saga,
    TransactionAborted,
)
from unanimity._stores import operations
from unanimity._stores.operations import COMMON_FIELDS, Operations, operations_of, types_of
from unanimity.staged import StagedStore
from unanimity.stores import FileStore, MemoryStore, SqliteStore

Make = Callable[..., CoordinationService]
SHIPPED = [one for one in vars(operations).values() if isinstance(one, type)]
SHIPPED = [one for one in SHIPPED if issubclass(one, Operations) and one.fields is not None]


@pytest.mark.parametrize("kind", SHIPPED)
def test_each_method_emits_only_declared_fields(kind: Any) -> None:
    added: list[tuple[str, dict[str, Any]]] = []
    made = kind(lambda type, fields: added.append((type, fields)) or "id")
    for name in types_of(type("Store", (), {"operations_for": lambda self, add: kind(add)})()):
        method = getattr(made, name)
        method(**dict.fromkeys(inspect.signature(method).parameters, "x"))
        assert added[-1][0] == name
        assert set(added[-1][1]) <= kind.fields | COMMON_FIELDS
    assert len(added) >= 1


def test_operations_of_several_stores_are_methods(make_service: Make, tmp_path: Path) -> None:
    class Vectors(StagedStore):
        index: dict[str, Any] = {}  # noqa: RUF012

        def read(self, key: str) -> Any:
            return self.index.get(key)

        def write(self, key: str, value: Any) -> None:
            self.index[key] = value

        def delete(self, key: str) -> None:
            self.index.pop(key, None)

    async def scenario() -> None:
        rows, files = SqliteStore(tmp_path / "rows.db"), FileStore(tmp_path / "files")
        vectors = Vectors(tmp_path / "staging.db")
        async with make_service({"a": rows, "b": files, "c": vectors}) as service:
            async with service.transaction("one") as tx:
                assert tx.on(rows).execute("CREATE TABLE t (n)") == "one:0"
                tx.on(rows).execute("INSERT INTO t VALUES (?)", [7], expect_rows=1)
                tx.on(files).put("a/b.txt", "text")
                tx.on("c").put("sea", [0.5])
            assert await rows.fetch("SELECT n FROM t") == [{"n": 7}]
            assert await files.get_text("a/b.txt") == "text"
            assert await vectors.get("sea") == [0.5]
            with pytest.raises(TransactionAborted):
                async with service.transaction() as tx:
                    tx.on(rows).execute("DELETE FROM t", expect_rows=2)
            async with service.transaction() as tx:
                with pytest.raises(InvalidRequest, match="'a', 'b', 'c'"):
                    tx.on(MemoryStore())
                with pytest.raises(InvalidRequest, match="unknown store 'd'"):
                    tx.on("d")

    asyncio.run(scenario())


payments = Participant("payments")
paid: list[object] = []


@payments.step
def charge(guest: str, amount: int, currency: str = "EUR") -> str:
    if amount > 100:
        raise Permanent("too much")
    return f"{guest} {amount} {currency} {payments.request.operation_id}"


@charge.compensation
async def refund(guest: str, *, result: object) -> None:
    paid.append((guest, result))


@payments.step
async def mail(to: str) -> None:
    paid.append(to)


def test_a_saga_takes_functions_with_arguments_and_operations_of_stores(make_service: Make) -> None:
    async def scenario() -> None:
        seats = MemoryStore()
        # These differ from the stores' own names.
        async with make_service({"places": seats, "pay": payments}) as service:
            for id, amount in (("good", 90), ("bad", 900)):
                saga = Saga(id)
                saga.on(seats, compensation=lambda undo: undo.delete("12A")).put("12A", "ann")
                saga.step(charge.bind("ann", 1), id=f"{id}-first")
                saga.step(charge.bind("ann", amount=amount))
                saga.pivot(mail.bind("ann"))
                if id == "good":
                    assert (await saga.run(service, check=True)).success
                    assert await seats.get("12A") == "ann"
                    assert paid == ["ann"]
                    record = await service.describe("good")
                    assert record is not None
                    assert record.operations[1]["currency"] == "EUR"
                else:
                    with pytest.raises(TransactionAborted, match="too much"):
                        await saga.run(service, check=True)
                    assert await seats.get("12A") is None
                    assert paid == ["ann", ("ann", "ann 1 EUR bad-first")]

    asyncio.run(scenario())


def test_a_refused_saga_raises_if_it_is_checked(make_service: Make) -> None:
    async def scenario() -> None:
        async with make_service({"pay": payments}) as service:
            saga = Saga()
            saga.pivot("payments", "mail", {"to": "ann"})
            assert not (await saga.run(service)).success
            with pytest.raises(InvalidRequest, match="'payments' is unknown"):
                await saga.run(service, check=True)

    asyncio.run(scenario())


def test_the_blocking_api_has_the_same_methods(tmp_path: Path) -> None:
    stock = unanimity.sync.MemoryStore("stock")
    with unanimity.sync.CoordinationService(
        {"stock": stock, "pay": payments}, journal=tmp_path / "journal.db"
    ) as service:
        with service.transaction("one") as tx:
            tx.on(stock).put("lamp", 1)
        with pytest.raises(InvalidRequest, match="colour"), service.transaction() as tx:
            tx.add("stock", "put", key="lamp", value=2, colour="red")
        saga = unanimity.sync.Saga()
        saga.on(stock, compensation=None).put("lamp", 3)
        assert saga.run(service, check=True).success
        assert stock.get("lamp") == 3


def test_a_step_has_parameters_that_can_be_recorded() -> None:
    def any_number(*guests: str) -> None: ...

    def taken(type: str) -> None: ...

    with pytest.raises(ValueError, match="a named parameter for each argument"):
        payments.step(any_number)
    with pytest.raises(ValueError, match="'type', which is a reserved operation field"):
        payments.step(taken)
    with pytest.raises(TypeError, match="amount"):
        charge.bind("ann", amont=90)  # type: ignore[call-arg]
    with pytest.raises(InvalidRequest, match="no step is running"):
        _ = payments.request


def test_a_store_without_methods_says_what_to_use() -> None:
    assert operations_of(object(), lambda type, fields: "") is None
    with pytest.raises(InvalidRequest, match=r"use step\(\)"):
        Saga().on(object())  # type: ignore[arg-type]


def test_a_call_without_await_does_not_commit(make_service: Make) -> None:
    async def scenario() -> None:
        stock = MemoryStore()
        async with make_service({"stock": stock}) as service:
            for call in ("lock", "enlist"):
                with pytest.raises(InvalidUse, match=rf"{call}\(\) had no effect on the"):
                    async with service.transaction() as tx:
                        getattr(tx, call)(stock, "lamp")
                        tx.on(stock).put("lamp", 1)
            assert await stock.get("lamp") is None
            # The first transaction's lock was released.
            async with service.transaction() as tx:
                await asyncio.create_task(tx.lock(stock, "lamp", timeout_seconds=0))

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("store", "type", "fields"),
    [
        ("stock", "putt", {"key": "lamp", "value": 1}),
        ("stock", "put", {"value": 1}),
        ("stock", "put", {"key": 7, "value": 1}),
        ("stock", "put", {"key": "lamp"}),
        ("rows", "insert", {"statement": "INSERT"}),
        ("rows", "execute", {}),
        ("rows", "execute", {"statement": "SELECT 1", "parameters": 7}),
        ("files", "put", {"key": "lamp", "value": 7}),
    ],
)
def test_an_invalid_operation_does_not_suggest_a_retry(
    store: str, type: str, fields: dict[str, Any], make_service: Make, tmp_path: Path
) -> None:
    async def scenario() -> None:
        stores = {"stock": MemoryStore(), "files": FileStore(tmp_path / "files")}
        async with make_service({**stores, "rows": SqliteStore(tmp_path / "rows.db")}) as service:
            with pytest.raises(TransactionAborted) as refused:
                async with service.transaction() as tx:
                    tx.add(store, type, **fields)
            assert refused.value.hint is None and "try again" not in str(refused.value)

    asyncio.run(scenario())


def test_an_unsupported_method_lists_the_available_ones(make_service: Make) -> None:
    async def scenario() -> None:
        rows, stock = SqliteStore("rows.db"), MemoryStore()
        tx = make_service({"rows": rows, "stock": stock}).transaction()
        with pytest.raises(AttributeError, match=r"has check\(\), delete\(\), put\(\); "):
            tx.on(stock).execute("SELECT 1")  # type: ignore[attr-defined]
        with pytest.raises(
            AttributeError, match=r"no put\(\); it has execute\(\); .* such as FileStore"
        ):
            tx.on(rows).put("lamp", 1)  # type: ignore[attr-defined]

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("type", "fields", "message"),
    [
        (
            "charge",
            {"guest": "ann", "amont": 90},
            r"'amont', which .* did you mean 'amount'",
        ),
        ("charge", {"guest": "ann"}, "is missing 'amount', which charge"),
        (
            "charg",
            {"guest": "ann"},
            "'charg', which the store 'pay' does not support.*'charge', 'mail'",
        ),
    ],
)
def test_a_step_that_cannot_run_is_refused_before_the_first_one(
    type: str, fields: dict[str, Any], message: str, make_service: Make
) -> None:
    async def scenario() -> None:
        stock = MemoryStore()
        async with make_service({"stock": stock, "pay": payments}) as service:
            saga = Saga()
            saga.step("stock", "put", {"key": "lamp", "value": 1}, compensation=None)
            saga.step("pay", type, fields)
            with pytest.raises(InvalidRequest, match=message):
                await saga.run(service)
            saga = Saga()
            undoing = {"type": "mail", "too": "ann"}
            saga.step("stock", "put", {"key": "lamp", "value": 1}, compensation=None)
            saga.step(charge.bind("ann", 1), compensation=undoing)
            with pytest.raises(InvalidRequest, match=r"has the field 'too', .* did you mean 'to'"):
                await saga.run(service)
            assert await stock.get("lamp") is None

    asyncio.run(scenario())


def test_mixing_async_and_blocking_sagas_and_services_is_rejected(make_service: Make) -> None:
    blocking = unanimity.sync.CoordinationService({"stock": MemoryStore()}, journal="memory:")
    with pytest.raises(InvalidUse, match=r"import Saga from unanimity\.sync"):
        Saga().run(blocking)  # type: ignore[arg-type]
    with pytest.raises(InvalidUse, match=r"`service\.blocking`"):
        unanimity.sync.Saga().run(make_service({"stock": MemoryStore()}))  # type: ignore[arg-type]


@pytest.mark.parametrize("compensation", [None, lambda undo: undo.delete("12A")])
def test_a_saga_rejects_a_name_in_place_of_a_store(compensation):
    with pytest.raises(InvalidRequest, match="pass the store itself"):
        Saga().on("seats", compensation=compensation)
