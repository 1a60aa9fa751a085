"""Operator actions are recorded with user, time and reason, and are shown and logged."""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from test_control import in_words, parked, told
from unanimity import CommitResult, CoordinationService, JournalError
from unanimity._engine import Coordinator
from unanimity._observe.history.operators import Intervention, interventions_in, signed, unsigned

__all__ = ["in_words", "told"]

MOMENT = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"


def test_every_retry_of_a_step_keeps_who_asked_for_it(
    tmp_path: Path, told: Any, in_words: Any, monkeypatch: Any, caplog: Any
) -> None:
    caplog.set_level(logging.WARNING, "unanimity.control")

    async def run() -> None:
        place = ["--journal", str(tmp_path / "journal.db")]
        async with parked(tmp_path / "journal.db") as (service, bank):
            for name, reason in (("ada", "a first try"), ("grace", "it is open (ticket 7)")):
                bank.is_open = name == "grace"
                monkeypatch.setenv("SUDO_USER", name)
                before = (await service.dead_letters())[0].parked_at
                assert (await told("redrive", "trip:0", *place, "--reason", reason))[0] == 0
                while any(one.parked_at == before for one in await service.dead_letters()):
                    await asyncio.sleep(0.01)
                while name == "ada" and not await service.dead_letters():
                    await asyncio.sleep(0.01)
            assert (await service.wait_for("trip", 30)).success
            _, record = await told("show", "trip", *place)
            assert record["steps"][0]["note"] == "redriven by an operator: it is open (ticket 7)"
            assert [re.sub(MOMENT, "T", one) for one in record["steps"][0]["redrives"]] == [
                "redriven by an operator: a first try (ada, TZ)",
                "redriven by an operator: it is open (ticket 7) (grace, TZ)",
            ]
            found = await service.describe("trip")
            assert found is not None
            assert [(one.who, one.did, one.why) for one in interventions_in(found)] == [
                ("ada", "retried: trip:0", "a first try"),
                ("grace", "retried: trip:0", "it is open (ticket 7)"),
            ]
            _, text = await asyncio.to_thread(in_words, "show", "trip", *place)
            assert re.search(rf"{MOMENT}.* grace +retried: trip:0 +it is open", text), text

    asyncio.run(run())
    assert "an operator asked to retry the step trip:0 of" in caplog.text
    assert "it is open (ticket 7) (grace, " in caplog.text


def test_a_decision_and_an_abort_have_their_operator(
    tmp_path: Path, told: Any, monkeypatch: Any
) -> None:
    monkeypatch.setenv("SUDO_USER", "ada")

    async def run() -> None:
        place = ["--journal", str(tmp_path / "journal.db"), "--reason", "repaired"]
        left = Ledger("left")
        left.commit_answer = CommitResult("left", "FAILED", "disk on fire")
        async with CoordinationService({"left": left}, journal=place[1]) as service:
            await service.coordinate_transaction(request("torn", "left"))
            assert (await told("resolve", "torn", "commit", *place))[0] == 0
            record = await service.describe("torn")
            assert record is not None
            (found,) = interventions_in(record)
            assert (found.who, found.did, found.why) == ("ada", "resolved", "repaired")
            assert found.at is not None

    asyncio.run(run())


@pytest.mark.parametrize("who", ["Ada", "Ada (on call)", "李雷", "a\nb"])
def test_a_signature_is_found_again(who: str) -> None:
    for reason in ("it is open", "see (ticket 7)", "(a)", "two\nlines"):
        text = signed(reason, who)
        assert unsigned(text) == reason
        assert text.count("\n") == reason.count("\n")
    assert unsigned("it is open (ticket 7)") == "it is open (ticket 7)"


def test_a_parked_step_that_a_program_repeats_has_no_name(tmp_path: Path) -> None:
    async def run() -> None:
        async with parked(tmp_path / "journal.db") as (service, bank):
            bank.is_open = True
            assert await service.redrive_all(reason="the bank has opened")
            assert (await service.wait_for("trip", 30)).success
            record = await service.describe("trip")
            assert record is not None
            did = "retried: trip:0"
            assert interventions_in(record) == [Intervention(None, "", did, "the bank has opened")]

    asyncio.run(run())


@pytest.mark.parametrize("failing_write", [1, 2])
async def test_no_action_takes_effect_without_a_record(
    tmp_path: Path, monkeypatch: Any, failing_write: int
) -> None:
    async with parked(tmp_path / "journal.db") as (service, _):
        write, numbers = service._record_action, count(1)

        async def unreliable(*arguments: Any) -> Any:
            if next(numbers) == failing_write:
                raise JournalError("the disk is full")
            return await write(*arguments)

        assert not await service.redrive("no such step")
        monkeypatch.setattr(service, "_record_action", unreliable)
        with suppress(JournalError):
            await service.resolve("trip", "commit", "by hand")
        actions = [it["did"] for it in await service._call_coordinator(Coordinator.actions, 9)]
        if failing_write == 1:
            assert not actions and await service.dead_letters()
        else:
            assert actions == ["resolved: commit (unconfirmed)"]
            assert await service.wait_for("trip")


async def test_an_action_waits_for_a_slow_journal(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("unanimity._coordination.service._RECORD_ACTION_SECONDS", 0)
    async with parked(tmp_path / "journal.db") as (service, bank):
        bank.is_open = True
        assert await service.redrive_all() == 1
        assert (await service.wait_for("trip", 30)).success
