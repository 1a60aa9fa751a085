"""A rerun reaches the effects that have generated ids, and never reuses a cancelled code."""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from typing import Any
from uuid import UUID, uuid5

import pytest

from unanimity import CoordinationService, MemoryStore, UnanimityError, durable
from unanimity._workflows.replay.run_identity import RunRandom
from waiting import PATIENCE

CUSTOMER = "6f1c2d3e-4a5b-4c6d-8e7f-901234567890"
TENANT = UUID("0b9e1f52-77aa-4c1e-9d43-5e2f8a6c1b07")


def after_other_draws() -> str:
    durable.random().sample(range(10**6), 500)
    return durable.uuid4().hex.upper()


def after_seeding() -> UUID:
    durable.random().seed(7)
    return durable.uuid4()


VALUES = {
    "argument": lambda: CUSTOMER,
    "constant id": lambda: TENANT,
    "constant": lambda: "room 12",
    "short": lambda: durable.uuid4().hex[:8],
    "suffix": lambda: "B-" + durable.uuid4().hex[-6:].upper(),
    "number": lambda: durable.random().randrange(10**12),
    "id": durable.uuid4,
    "nested": lambda: {"files": [f"a/face-{durable.uuid4()}.pdf"]},
    "one of two": lambda: min(durable.uuid4(), durable.uuid4()),
    "late": after_other_draws,
    "seeded": after_seeding,
    "derived": lambda: uuid5(durable.uuid4(), "invoice"),
    "digest": lambda: sha256(durable.uuid4().bytes).hexdigest(),
    "bytes": lambda: durable.random().randbytes(16).hex(),
    "digits": lambda: "".join(durable.random().choices("0123456789abcdef", k=32)),
    "remainder": lambda: durable.uuid4().int % 10**8,
    "large": lambda: "x y " * 100_000,
}
RANDOM_CODES = ["short", "suffix", "number", "remainder", "id", "derived"]
CASES = [
    *((code, it, True) for code in RANDOM_CODES for it in ("argument", "constant id", "large")),
    *(("constant", it, True) for it in ("id", "nested", "late", "seeded", "derived")),
    *(("constant", it, True) for it in ("digest", "bytes", "digits", "one of two")),
    *(("argument", it, True) for it in ("id", "derived")),
    *((code, "id", False) for code in RANDOM_CODES),
]
IN_GATE = {("constant", "digest"), ("number", "id"), ("short", "constant id")}


@pytest.mark.parametrize("draws_first", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("code", "recorded", "completes"),
    [pytest.param(*it, marks=() if it[:2] in IN_GATE else pytest.mark.long) for it in CASES],
)
async def test_only_generated_ids_keep_the_random_values(
    code: str, recorded: str, completes: bool, draws_first: bool, request: pytest.FixtureRequest
) -> None:
    if draws_first and recorded in ("late", "digits"):
        reason = "it stops, because the history does not show that the code is not the drawn number"
        request.applymarker(pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason))
    bookings = []
    records = []
    results = []
    is_broken = True

    async def cancel(code: Any) -> None:
        pass

    @durable.step(compensation=cancel)
    async def book(code: Any) -> None:
        bookings.append(code)

    @durable.transaction
    async def record(tx: Any, value: Any) -> None:
        records.append(value)
        tx.on("guests").put("guest", "known")

    @durable.step(max_retries=0)
    async def confirm() -> None:
        if is_broken:
            raise ValueError("no template")

    @durable.workflow
    async def stay(customer: str) -> None:
        early = VALUES[recorded]() if draws_first else None
        await book(VALUES[code]())
        await record(early or VALUES[recorded]())
        await confirm()

    async with CoordinationService(
        {"guests": MemoryStore()}, journal="memory:", workflows=[stay]
    ) as service:
        run = await service.start_workflow(stay, CUSTOMER)
        with pytest.raises(ValueError, match="no template"):
            await run.result(PATIENCE)
        is_broken = False
        with suppress(UnanimityError, durable.StepFailed):
            # Only the operator knows that the code does not come from the earlier draw.
            allow = ["book"] if draws_first and code == "constant" else []
            results.append(await (await run.rerun(allow=allow)).result(PATIENCE))
    assert (bool(results), len(records)) == (completes, 1)
    assert code not in RANDOM_CODES or len(set(bookings)) == len(bookings)


@pytest.mark.parametrize("is_transaction", [True, False])
@pytest.mark.parametrize("code", ["id", "short", "number"])
async def test_no_stop_advises_keeping_a_call_whose_id_is_drawn_anew(
    code: str, is_transaction: bool
) -> None:
    async def cancel(code: Any) -> None:
        pass

    @durable.step(compensation=cancel)
    async def book(code: Any) -> None:
        pass

    @durable.transaction
    async def record(tx: Any, code: Any) -> None:
        tx.on("guests").put("guest", "known")

    @durable.step
    async def announce(code: Any) -> None:
        pass

    @durable.workflow
    async def stay() -> None:
        await book(drawn := VALUES[code]())
        await (record if is_transaction else announce)(drawn)
        raise LookupError

    stores = {"guests": MemoryStore()}
    async with CoordinationService(stores, journal="memory:", workflows=[stay]) as service:
        run = await service.start_workflow(stay)
        await service.wait_for(run.id, PATIENCE)
        with pytest.raises((UnanimityError, durable.StepFailed), match="rerun with") as stop:
            await (await run.rerun()).result(PATIENCE)
    assert "keep=" not in str(stop.value)


async def test_a_compensated_step_does_not_get_a_code_from_the_old_random_values() -> None:
    async def cancel(code: int) -> None:
        pass

    @durable.step(compensation=cancel)
    async def book(code: int) -> None:
        pass

    @durable.transaction
    async def record(tx: Any, id: str) -> None:
        tx.on("guests").put(id, "known")

    @durable.workflow
    async def stay() -> None:
        id = durable.uuid4()
        await book(id.int % 997)
        await record(str(id))
        raise LookupError

    stores = {"guests": MemoryStore()}
    async with CoordinationService(stores, journal="memory:", workflows=[stay]) as service:
        run = await service.start_workflow(stay)
        await service.wait_for(run.id, PATIENCE)
        with pytest.raises(UnanimityError, match=r"old random values.*allow=\['book'\]"):
            await run.rerun()


async def test_a_rerun_stops_if_its_original_has_recorded_no_draws(monkeypatch: Any) -> None:
    bookings = []

    async def cancel(code: int) -> None:
        pass

    @durable.step(compensation=cancel)
    async def book(code: int) -> None:
        bookings.append(code)

    @durable.transaction
    async def record(tx: Any, id: str) -> None:
        tx.on("guests").put(id, "known")

    @durable.workflow
    async def stay() -> None:
        await book(durable.random().randrange(10**6))
        await record(str(durable.uuid4()))
        raise LookupError

    stores = {"guests": MemoryStore()}
    async with CoordinationService(stores, journal="memory:", workflows=[stay]) as service:
        with monkeypatch.context() as as_in_0_2_0:
            as_in_0_2_0.setattr(RunRandom, "take_draws", lambda _: None)
            run = await service.start_workflow(stay)
            await service.wait_for(run.id, PATIENCE)
        with pytest.raises(durable.StepFailed, match=r"has stopped.*allow=\['book'\]"):
            await (run := await run.rerun()).result(PATIENCE)
        assert len(bookings) == 1
        with pytest.raises(LookupError):
            await (await run.rerun(allow=["book"])).result(PATIENCE)
