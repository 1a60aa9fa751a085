"""The commands that are recommended to an operator have the promised effect."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from operating.cli_journals import run_forked, write_story
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    Outcome,
    Participant,
    Permanent,
    Saga,
)
from unanimity.cli import main

booked: set[str] = set()
hotel, mail = Participant("hotel"), Participant("mail")


@hotel.operation("book")
def book(request: object) -> None:
    booked.add("hotel")


@book.compensation
def cancel(request: object) -> None:
    booked.discard("hotel")


@mail.operation("send")
def send(request: object) -> None:
    raise RuntimeError("nobody knows whether it was sent")


@send.compensation
def recall(request: object) -> None:
    raise Permanent("a mail cannot be recalled")


@mail.operation("post")
def post(request: object) -> None:
    raise Permanent("no stamps")


def resolve(journal: str, decision: str) -> subprocess.CompletedProcess[str]:
    reason = ("--reason", "told by telephone")
    return run_forked("resolve", "trip", decision, "--journal", journal, *reason)


async def end_of_trip(journal: str) -> str:
    stores = {"hotel": hotel, "mail": mail}
    async with CoordinationService(stores, journal=journal) as service:
        return (await service.wait_for("trip", 30)).final_state.value


@pytest.mark.parametrize(
    ("decision", "ends", "is_booked"),
    [("abort", "aborted", False), ("commit", None, True)],
)
def test_what_was_undone_by_hand_lets_the_rest_be_undone(
    tmp_path: Path, decision: str, ends: str | None, is_booked: bool
) -> None:
    journal = str(tmp_path / "journal.db")

    async def leave_parked() -> None:
        async with CoordinationService({"hotel": hotel, "mail": mail}, journal=journal) as service:
            saga = Saga("trip")
            saga.step("hotel", "book")
            saga.step("mail", "send", max_retries=0)
            result = await saga.run(service)
            assert "resolve the coordination as ABORT" in str(result.error_message)

    booked.clear()
    asyncio.run(leave_parked())
    said = resolve(journal, decision)
    assert (said.returncode == 0) is (ends is not None), said.stderr
    # After a rejected decision, it still waits for an operator, and reports that immediately.
    assert asyncio.run(end_of_trip(journal)) == (ends or "failed")
    assert bool(booked) is is_booked


@pytest.mark.parametrize(
    ("decision", "ends", "outcome"),
    [("commit", "committed", Outcome.COMMITTED), ("abort", "failed", Outcome.HEURISTIC)],
)
def test_a_parked_delivery_is_done_by_hand_or_given_up_and_those_behind_it_go_on(
    tmp_path: Path, decision: str, ends: str, outcome: Outcome
) -> None:
    journal = str(tmp_path / "journal.db")

    async def leave_parked() -> None:
        async with CoordinationService({"hotel": hotel, "mail": mail}, journal=journal) as service:
            operations = [
                {"store": "mail", "type": "post", "key": "a"},
                {"store": "hotel", "type": "book", "key": "b"},
            ]
            kind, names = CoordinationType.EVENTUAL_CONSISTENCY, ["mail", "hotel"]
            request = CoordinationRequest("trip", kind, names, operations, 30, "session")
            assert not (await service.coordinate_transaction(request)).success
            while not booked:
                await asyncio.sleep(0.01)

    booked.clear()
    asyncio.run(leave_parked())
    said = resolve(journal, decision)
    assert said.returncode == 0, said.stderr
    assert asyncio.run(end_of_trip(journal)) == ends

    async def look() -> None:
        """Every query reports the same outcome."""
        async with CoordinationService({"hotel": hotel, "mail": mail}, journal=journal) as service:
            told = await service.get_coordination_status("trip")
            (listed,) = await service.history(state=ends)
            described = await service.describe("trip")
            assert told is not None and described is not None
            assert (told.outcome, listed.outcome, described.outcome) == (outcome,) * 3
            assert told.success is (decision == "commit")
            assert described.completed_at is not None

    asyncio.run(look())
    assert run_forked("stuck", "--journal", journal).returncode == 0


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_story(tmp_path_factory.mktemp("story") / "journal.db").parent


def printed_commands(text: str) -> list[list[str]]:
    return [shlex.split(line)[1:] for line in re.findall(r"`(unanimity [^`]+)`", text)]


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("way", ["argument", "from another folder", "env", "variable", "config"])
def test_each_printed_command_works_however_the_journal_was_named(
    way: str,
    story: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Each kind of stuck coordination is resolved by the command that is recommended for it."""
    shutil.copytree(story, tmp_path / "data")
    (tmp_path / "shop.yaml").write_text("coordination_service:\n  journal: data/journal.db\n")
    (tmp_path / "left").mkdir()
    options, folder, variables = {
        "argument": (["--journal", "data/journal.db"], tmp_path, {}),
        "from another folder": (["--journal", "../data/journal.db"], tmp_path / "left", {}),
        "env": (["--journal", "env:PLACE"], tmp_path, {"PLACE": "data/journal.db"}),
        "variable": ([], tmp_path, {"UNANIMITY_JOURNAL": "data/journal.db"}),
        "config": (["--config", "shop.yaml"], tmp_path, {}),
    }[way]

    monkeypatch.chdir(folder)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    def said(*arguments: str) -> str:
        main(arguments)
        text, errors = capsys.readouterr()
        assert errors == "", arguments
        return text

    texts = [said("status", *options), said("doctor", *options), said("show", "parked", *options)]
    (of_status,), of_doctor, of_show = map(printed_commands, texts)
    found = said(*of_status)
    assert "parked" in found and "operator" in found and "orphaned" in found
    recover, *mends = printed_commands(found)
    assert sorted(map(str, [recover, *mends])) == sorted(map(str, of_doctor))
    assert of_show == [next(words for words in mends if words[0] == "redrive")]
    # Only the operator knows where the stores are.
    places = [word.replace("KIND:WHERE", f"files:{tmp_path / 'left'}") for word in recover]
    assert "it will be finished" in said(*places, "--dry-run")
    assert {words[0] for words in mends} == {"redrive", "resolve"}
    for words in mends:
        assert said(*words)
    kinds = {one["kind"] for one in json.loads(said("stuck", "--json", *options))}
    assert kinds == {"orphaned"}
