"""`unanimity abort` has the same effect with and without a running service."""

import asyncio

import pytest

from operating.cli_journals import run_forked
from unanimity import CoordinationRequest, CoordinationService, CoordinationType, Participant

SAGA = CoordinationType.SAGA_ORCHESTRATION


@pytest.mark.parametrize("is_running", [pytest.param(True, marks=pytest.mark.long), False])
@pytest.mark.parametrize(
    ("kind", "charge", "rejection"),
    [
        (SAGA, {"compensation": None}, None),
        (SAGA, {"pivot": True, "type": "hold"}, None),
        (SAGA, {"pivot": True}, "may have taken effect"),
        (CoordinationType.SAGA_CHOREOGRAPHY, {"compensation": None}, "only its steps decide"),
        (CoordinationType.EVENTUAL_CONSISTENCY, {}, "cannot"),
    ],
)
async def test_only_an_abort_that_happens_is_reported(
    tmp_path, is_running, kind, charge, rejection
):
    travel = Participant("travel")
    seats = set()
    is_charging = asyncio.Event()
    may_respond = asyncio.Event()

    @travel.operation("book")
    async def book(request):
        seats.add("12A")

    @book.compensation
    async def cancel(request):
        seats.remove("12A")

    @travel.operation("charge")
    async def charge_card(request):
        is_charging.set()
        await may_respond.wait()

    @travel.operation("hold")
    async def hold(request):
        seats.add("12B")
        is_charging.set()
        await may_respond.wait()

    @hold.compensation
    async def release(request):
        seats.remove("12B")

    journal = str(tmp_path / "journal.db")
    steps = [{"store": "travel", "type": "book"}, {"store": "travel", "type": "charge", **charge}]
    request = CoordinationRequest("trip", kind, ["travel"], steps)
    service = CoordinationService({"travel": travel}, journal=journal)
    caller = asyncio.create_task(service.coordinate_transaction(request))
    await is_charging.wait()
    caller.cancel()
    if not is_running:
        await service.close(0)
        service = CoordinationService({"travel": travel}, journal=journal)
    words = ("abort", "trip", "--journal", journal, "--reason", "by phone")
    done = await asyncio.to_thread(run_forked, *words)
    may_respond.set()
    async with service:
        result = await service.wait_for("trip", 30)
    if rejection is None:
        assert (done.returncode, seats) == (0, set())
        assert result.code == "transaction.aborted.requested"
    else:
        assert (done.returncode, seats, result.success) == (1, {"12A"}, True)
        assert is_running or rejection in done.stderr
