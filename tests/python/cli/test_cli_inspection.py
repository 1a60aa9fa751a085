"""The commands stuck, top, export, events tail and gc, on a journal with every kind of state."""

from __future__ import annotations

import asyncio
import csv
import io
import json
import shutil
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from ledger import Ledger, request
from operating.cli_journals import copy_coordination, run, start, wait_until_recorded, write_story
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    OperationRequest,
    Participant,
    Saga,
    TransactionState,
)
from unanimity._observe.history import export
from unanimity._observe.history.records import CoordinationRecord
from unanimity._operate.control import stuck
from unanimity.cli import main
from unanimity.stores import FileStore, MemoryStore
from waiting import until

Told = tuple[int, Any]


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_story(tmp_path_factory.mktemp("story") / "journal.db")


@pytest.fixture
def journal(story: Path, tmp_path: Path) -> str:
    shutil.copytree(story.parent, tmp_path / "copy")
    return str(tmp_path / "copy" / story.name)


@pytest.fixture
def told(capsys: pytest.CaptureFixture[str]) -> Any:
    """Run a command in this process, and return its exit code and JSON output."""

    def ask(*arguments: str) -> Told:
        capsys.readouterr()
        code = main([*arguments, "--json"])
        out, err = capsys.readouterr()
        assert err == ""
        return code, json.loads(out)

    return ask


# ---- stuck ---------------------------------------------------------------------------------------


def test_stuck_says_of_each_why_and_the_next_step(journal: str, told: Any) -> None:
    code, found = told("stuck", "--journal", journal)
    assert code == 1
    kinds = {each["coordination_id"]: each for each in found}
    assert {name: each["kind"] for name, each in kinds.items()} == {
        "parked": "parked",
        "contrary": "operator",
        "orphan": "orphaned",
    }
    assert "the bank is closed" in kinds["parked"]["why"]
    assert "unanimity redrive parked:0" in kinds["parked"]["next_step"]
    assert "the command 'resolve'" in kinds["parked"]["next_step"]
    assert "disk on fire" in kinds["contrary"]["why"]
    assert "unanimity resolve contrary" in kinds["contrary"]["next_step"]
    assert "is dead" in kinds["orphan"]["why"]
    assert "unanimity recover" in kinds["orphan"]["next_step"]
    assert "it will be finished" in kinds["orphan"]["next_step"]


def test_a_parked_step_has_its_time_also_after_a_restart(journal: str, told: Any) -> None:
    def parked() -> dict[str, Any]:
        found = told("stuck", "--journal", journal)[1]
        return next(each for each in found if each["coordination_id"] == "parked")

    async def restarted() -> dict[str, Any]:
        # Without a control socket, the command is passed through the journal.
        silent = {"control": {"enabled": False}}
        stores = {"bank": Participant("bank")}
        async with CoordinationService(stores, journal=journal, config=silent) as service:
            await service.recover()
            return await asyncio.to_thread(parked)

    before, now = parked(), asyncio.run(restarted())
    assert now["since"] == before["since"]
    assert now["next_step"] == before["next_step"]


def test_nothing_is_stuck_after_the_recommended_steps(journal: str, told: Any) -> None:
    assert told("redrive", "parked:0", "--journal", journal)[0] == 0
    resolve = ["resolve", "contrary", "commit", "--reason", "repaired"]
    assert told(*resolve, "--journal", journal)[0] == 0
    still = told("stuck", "--journal", journal)[1]
    left = {each["coordination_id"]: each["kind"] for each in still}
    assert left == {"parked": "orphaned", "orphan": "orphaned"}

    bank = Participant("bank")

    @bank.operation("charge")
    async def charge(request: object) -> dict[str, bool]:
        return {"charged": True}

    async def recover() -> None:
        stores = {"left": Ledger("left"), "right": Ledger("right"), "bank": bank}
        async with CoordinationService(stores, journal=journal) as service:
            await service.recover()
            for name in ("orphan", "parked"):
                assert (await service.wait_for(name, timeout=30)).success

    asyncio.run(recover())
    assert told("stuck", "--journal", journal) == (0, [])
    assert told("status", "--journal", journal)[0] == 0


@pytest.mark.long
def test_ten_thousand_and_more_are_all_counted(journal: str, told: Any) -> None:
    copy_coordination(journal, "parked", 10_500)
    copy_coordination(journal, "orphan", 10_500)
    _, causes = told("stuck", "--summary", "--journal", journal)
    counts = {cause["kind"]: cause["count"] for cause in causes}
    assert (counts["parked"], counts["orphaned"]) == (10_501, 10_501)
    _, screen = told("top", "--journal", journal)
    assert screen["stuck"] == sum(counts.values())
    store = ["--store", f"left=files:{Path(journal).parent}"]
    _, preview = told("recover", "--dry-run", *store, "--journal", journal)
    assert len(preview["would"]) == sum(counts.values())


def test_running_work_is_stuck_only_without_progress(tmp_path: Path, told: Any) -> None:
    journal = str(tmp_path / "journal.db")

    async def find_open_work() -> tuple[Told, Told, Told]:
        left = Ledger("left")
        left.gate = asyncio.Event()
        async with CoordinationService({"left": left}, journal=journal) as service:
            running = asyncio.ensure_future(
                service.coordinate_transaction(request("slow", "left", timeout_seconds=300))
            )
            while not left.asked("prepare"):
                await asyncio.sleep(0.01)
            moving = await asyncio.to_thread(told, "stuck", "--journal", journal)
            standing = await asyncio.to_thread(told, "stuck", "--after", "0", "--journal", journal)
            top = await asyncio.to_thread(told, "top", "--journal", journal)
            left.gate.set()
            assert (await running).success
            return moving, standing, top

    moving, standing, top = asyncio.run(find_open_work())
    # A begin that is not forced may be in the journal only a moment later.
    assert moving == (0, [])
    assert [each["kind"] for each in standing[1]] in ([], ["waiting"])
    assert (top[0], top[1]["processes"]) == (0, 1)
    assert top[1]["running"] == len(top[1]["rows"]) <= 1


def test_a_step_that_fails_again_and_again_is_named_with_its_error(
    tmp_path: Path, told: Any
) -> None:
    journal = str(tmp_path / "journal.db")
    shop, is_repaired = Participant("shop"), False

    @shop.operation("pay")
    def pay(_: OperationRequest) -> None:
        """Take the money. This cannot be undone."""

    @shop.operation("mail")
    def mail(request: OperationRequest) -> None:
        if not is_repaired:
            raise KeyError("adress")

    async def find_open_work() -> Told:
        nonlocal is_repaired
        saga = Saga("order-1")
        saga.pivot("shop", "pay", id="pay")
        saga.step("shop", "mail", id="mail")
        answers: list[Told] = []

        async def is_reported() -> bool:
            stuck = ("stuck", "--after", "0", "--journal", journal)
            answers.append(await asyncio.to_thread(told, *stuck))
            return any("is still failing" in row["why"] for row in answers[-1][1])

        async with CoordinationService({"shop": shop}, journal=journal) as service:
            running = asyncio.ensure_future(saga.run(service))
            await until(is_reported)
            is_repaired = True
            assert (await running).success
        return answers[-1]

    code, [row] = asyncio.run(find_open_work())
    assert (code, row["kind"]) == (1, "waiting")
    assert "'mail' is still failing" in row["why"] and "KeyError: 'adress'" in row["why"]


def test_top_puts_what_is_stuck_first_and_counts(journal: str, told: Any) -> None:
    code, screen = told("top", "--journal", journal)
    assert (code, screen["stuck"], screen["running"], screen["processes"]) == (0, 3, 0, 0)
    assert [row["coordination_id"] for row in screen["rows"]] == ["contrary", "parked", "orphan"]
    assert screen["states"]["committed"] == 2
    limited = told("top", "--limit", "1", "--journal", journal)[1]
    assert [row["coordination_id"] for row in limited["rows"]] == ["contrary"]


# ---- export --------------------------------------------------------------------------------------


def lines_of(*arguments: str) -> list[Any]:
    done = run("export", *arguments)
    assert (done.returncode, done.stderr) == (0, "")
    return [json.loads(line) for line in done.stdout.splitlines()]


def test_export_has_every_coordination_once_in_each_form(journal: str, told: Any) -> None:
    lines = lines_of("--journal", journal)
    listed = told("list", "--journal", journal)[1]
    assert lines == listed == told("export", "--journal", journal)[1]
    table = run("export", "--format", "csv", "--journal", journal).stdout
    rows = list(csv.DictReader(io.StringIO(table)))
    assert [row["coordination_id"] for row in rows] == [one["coordination_id"] for one in listed]
    good = next(row for row in rows if row["coordination_id"] == "good")
    assert (good["state"], good["participating_stores"]) == ("committed", "left right")
    assert float(good["duration_ms"]) >= 0
    assert datetime.fromisoformat(good["created_at"]).tzinfo == timezone.utc


def test_two_forms_at_once_are_refused(journal: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["export", "--json", "--format", "csv", "--journal", journal]) == 2
    assert capsys.readouterr().err.count("\n") == 1


@pytest.mark.long
def test_export_filters_as_list_does(journal: str, told: Any) -> None:
    everything = lines_of("--journal", journal)
    for arguments in (
        ["--state", "failed"],
        ["--state", "committed", "--state", "aborted"],
        ["--store", "bank"],
        ["--type", "event_sourcing"],
        ["--since", everything[2]["created_at"]],
        ["--until", everything[2]["created_at"]],
        ["--since", "2999-01-01"],
    ):
        found = lines_of(*arguments, "--journal", journal)
        assert found == told("list", *arguments, "--journal", journal)[1], arguments
    assert lines_of("--until", everything[2]["created_at"], "--journal", journal) == everything[2:]


@pytest.mark.parametrize("page", [1, 2, 3, 100])
def test_export_goes_page_by_page_and_misses_none_of_one_microsecond(
    page: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The journal's rows, the latest first; several began in the same microsecond.
    times = [9, 9, 9, 7, 7, 5, 5, 5, 5, 1]
    rows = [{"coordination_id": f"c{number}", "created_at": at} for number, at in enumerate(times)]

    class Reader:
        asked_most = 0

        def history(self, chosen: dict[str, Any]) -> list[dict[str, Any]]:
            until = chosen["until"]
            found = [row for row in rows if until is None or row["created_at"] <= until]
            self.asked_most = max(self.asked_most, chosen["limit"])
            return found[: chosen["limit"]]

    monkeypatch.setattr(export, "PAGE", page)
    monkeypatch.setattr(CoordinationRecord, "from_engine", lambda row: row)
    reader = Reader()
    found: list[Any] = list(export.pages(reader, {"until": None}))  # type: ignore[arg-type]
    assert found == rows
    assert reader.asked_most <= page + 4, "a page and what began in one microsecond"


# ---- events --------------------------------------------------------------------------------------


def numbers(told: Any, journal: str, *arguments: str) -> list[int]:
    found = told("events", "tail", *arguments, "--journal", journal)[1]
    return [event["data"]["number"] for event in found]


@pytest.mark.long
def test_events_are_chosen_by_stream_type_and_place(journal: str, told: Any) -> None:
    assert numbers(told, journal) == [0, 1, 2, 3, 4]
    assert numbers(told, journal, "--limit", "2") == [3, 4]
    assert numbers(told, journal, "--type", "Counted") == [1, 3]
    assert numbers(told, journal, "--type", "Started", "--limit", "2") == [2, 4]
    assert numbers(told, journal, "--stream", "s0") == [0, 2, 4]
    assert numbers(told, journal, "--stream", "s0", "--from", "2") == [2, 4]
    assert numbers(told, journal, "--from", "2", "--limit", "2") == [1, 2]
    assert numbers(told, journal, "--from", "2", "--type", "Started") == [2, 4]
    assert numbers(told, journal, "--from", "6") == []
    assert numbers(told, journal, "--stream", "nobody") == []


@pytest.mark.long
def test_follow_goes_on_with_what_a_service_appends(journal: str) -> None:
    following = start(
        "events", "tail", "--follow", "--type", "Counted", "--from", "3", "--journal", journal
    )
    with following:
        assert following.stdout is not None
        assert '{"number": 3}' in following.stdout.readline()

        class Balances(Ledger):
            async def apply_event(self, event: Any) -> None:
                self.values[event.stream_id] = event.data

        async def append() -> None:
            async with CoordinationService({"left": Balances("left")}, journal=journal) as service:
                for number, kind in enumerate(("Started", "Counted"), 10):
                    operation = {"stream": "s9", "type": kind, "data": {"number": number}}
                    appended = await service.coordinate_transaction(
                        request(
                            f"more-{number}",
                            "left",
                            coordination_type="event_sourcing",
                            operations=[{"store": "left", **operation}],
                        )
                    )
                    assert appended.success, appended

        asyncio.run(append())
        assert '{"number": 11}' in following.stdout.readline()
        following.terminate()
        following.communicate(timeout=60)


def test_follow_and_json_are_mutually_exclusive(
    journal: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["events", "tail", "--follow", "--json", "--journal", journal]) == 2
    assert "--follow" in capsys.readouterr().err


# ---- gc ------------------------------------------------------------------------------------------


@pytest.mark.long
def test_gc_removes_what_has_ended_and_never_what_is_open(journal: str, told: Any) -> None:
    before = {one["coordination_id"] for one in lines_of("--journal", journal)}
    _, dry = told("gc", "--older-than", "0", "--dry-run", "--journal", journal)
    assert (dry["old"], dry["removed"]) == (3, 0)
    assert {one["coordination_id"] for one in lines_of("--journal", journal)} == before
    _, done = told("gc", "--older-than", "0", "--batch", "1", "--journal", journal)
    assert (done["old"], done["removed"]) == (3, 3)
    left = {one["coordination_id"] for one in lines_of("--journal", journal)}
    assert left == {"contrary", "parked", "orphan"}
    assert numbers(told, journal) == [0, 1, 2, 3, 4], "events are for ever"
    assert told("gc", "--older-than", "0", "--journal", journal)[1]["removed"] == 0


def test_gc_keeps_what_a_store_remembers_that_is_not_named_and_says_so_before(
    tmp_path: Path, told: Any
) -> None:
    journal, files = str(tmp_path / "journal.db"), FileStore(tmp_path / "files")
    kind = CoordinationType.SAGA_ORCHESTRATION

    async def run() -> None:
        other = MemoryStore("other")
        async with CoordinationService({"files": files, "other": other}, journal=journal) as it:
            for stores in (["files"], ["files", "other"]):
                steps = [
                    {"store": name, "type": "put", "key": "k", "value": "1", "compensation": None}
                    for name in stores
                ]
                saga = CoordinationRequest("-".join(stores), kind, stores, steps)
                assert (await it.coordinate_transaction(saga)).success

    asyncio.run(run())
    gc = ["gc", "--older-than", "0s", "--journal", journal]
    one = ["--store", f"files=files:{tmp_path / 'files'}"]
    for arguments, gone, kept in (([], 0, 2), (one, 1, 1)):
        _, dry = told(*gc, *arguments, "--dry-run")
        _, done = told(*gc, *arguments)
        assert (dry["old"], dry["kept"], dry["removed"]) == (gone, kept, 0)
        assert (done["old"], done["kept"], done["removed"]) == (gone, kept, gone)
    assert [row["coordination_id"] for row in told("list", "--journal", journal)[1]] == [
        "files-other"
    ]
    # Both reject a mistyped path.
    for more in ([], ["--dry-run"]):
        assert main([*gc, "--store", "files=files:nowhere", *more]) == 1


def test_gc_keeps_thirty_days_by_default_and_what_the_configuration_says(
    journal: str, tmp_path: Path, told: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    _, done = told("gc", "--journal", journal)
    assert (done["older_than_seconds"], done["removed"]) == (30 * 86_400, 0)
    config = tmp_path / "c.yaml"
    config.write_text(
        f"coordination_service:\n  journal: {journal}\n  retention:\n    finished_days: 0.5\n"
    )
    assert told("gc", "--config", str(config))[1]["older_than_seconds"] == 43_200
    config.write_text(
        f"coordination_service:\n  journal: {journal}\n  retention:\n    finished_days: null\n"
    )
    assert main(["gc", "--config", str(config)]) == 2
    assert "--older-than" in capsys.readouterr().err
    assert told("gc", "--older-than", "0", "--config", str(config))[1]["removed"] == 3


@pytest.mark.parametrize("age", ["soon", "-1d", "", "d", "1e99d", "nan"])
def test_an_invalid_age_is_a_usage_error(age: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["gc", f"--older-than={age}"])
    assert ended.value.code == 2
    assert "30d" in capsys.readouterr().err


@pytest.mark.long
def test_gc_and_its_shrinking_go_on_beside_a_service(tmp_path: Path, told: Any) -> None:
    journal = str(tmp_path / "journal.db")

    async def work() -> dict[str, Any]:
        stores = {"left": Ledger("left"), "right": Ledger("right")}
        async with CoordinationService(stores, journal=journal) as service:
            for number in range(300):
                assert (await service.coordinate_transaction(request(f"c{number}"))).success
            await asyncio.to_thread(wait_until_recorded, "--journal", journal)
            gc = ("gc", "--older-than", "0", "--batch", "50", "--shrink", "--journal", journal)
            done = (await asyncio.to_thread(told, *gc))[1]
            assert (await service.coordinate_transaction(request("after"))).success
            found = await service.history()
            assert [record.coordination_id for record in found] == ["after"]
            return done  # type: ignore[no-any-return]

    done = asyncio.run(work())
    assert done["removed"] == 300
    assert done["bytes_given_back"] > 0


def test_inspection_and_gc_work_on_postgresql(postgres: PostgresCluster, told: Any) -> None:
    dsn = postgres.dsn(postgres.create_database())

    async def fill() -> None:
        left, right = Ledger("left"), Ledger("right")
        async with CoordinationService({"left": left, "right": right}, journal=dsn) as service:
            for number in range(7):
                assert (await service.coordinate_transaction(request(f"c{number}"))).success

    asyncio.run(fill())
    assert told("stuck", "--journal", dsn) == (0, [])
    assert [one["coordination_id"] for one in lines_of("--journal", dsn)][::6] == ["c6", "c0"]
    assert told("gc", "--dry-run", "--older-than", "0", "--journal", dsn)[1]["old"] == 7
    assert told("gc", "--older-than", "0", "--batch", "3", "--journal", dsn)[1]["removed"] == 7
    assert told("list", "--journal", dsn) == (0, [])
    assert told("top", "--journal", dsn)[0] == 0


# ---- the reasons of stuck, each from one record --------------------------------------------------


def record_of(**changes: Any) -> CoordinationRecord:
    """An open coordination that began 100 s ago and last made progress 50 s ago."""
    now = datetime.now(timezone.utc)
    fields: dict[str, Any] = dict.fromkeys(CoordinationRecord.__dataclass_fields__)
    fields |= {
        "coordination_id": "t1",
        "coordination_type": CoordinationType.TWO_PHASE_COMMIT,
        "state": TransactionState.PREPARING,
        "participating_stores": ["left", "right"],
        "timeout_seconds": 1_000.0,
        "owner": "me",
        "created_at": now - timedelta(seconds=100),
        "updated_at": now - timedelta(seconds=50),
    }
    return CoordinationRecord(**{**fields, **changes})


SAGA = CoordinationType.SAGA_ORCHESTRATION
LATE = {"timeout_seconds": 10.0}
COMMITTING = {"state": TransactionState.COMMITTING, "decision": "COMMIT"}
CASES: list[tuple[dict[str, Any], bool, float, str | None, str]] = [
    # Changes, whether its process is alive, --after, the kind, and part of the message.
    ({}, True, 60, None, ""),
    ({}, True, 30, "waiting", "there has been no progress"),
    (LATE, True, 60, "in doubt", "its timeout of 10 s has expired"),
    (
        {"timeout_seconds": 10.0, "coordination_type": SAGA},
        True,
        60,
        "waiting",
        "there has been no progress",
    ),
    ({"state": TransactionState.PREPARED}, True, 30, "in doubt", "unanimity doctor"),
    (COMMITTING, True, 30, "waiting", "the decision is to commit, but not every store"),
    (COMMITTING, True, 60, None, ""),
    (COMMITTING, False, 60, "orphaned", "it will be finished"),
    ({}, False, 60, "orphaned", "rolled back, unless its last resource"),
    ({"coordination_type": SAGA}, False, 60, "orphaned", "will resume where it stopped"),
    ({"state": TransactionState.FAILED}, True, 60, "operator", "unanimity resolve t1"),
    ({"state": TransactionState.FAILED}, False, 60, "operator", "unanimity resolve t1"),
]


@pytest.mark.parametrize(("changes", "is_driven", "after", "kind", "words"), CASES)
def test_only_stalled_work_gets_a_reason(
    changes: dict[str, Any], is_driven: bool, after: float, kind: str | None, words: str
) -> None:
    live = {"me": "process 7"} if is_driven else {}
    found = list(stuck._stuck([record_of(**changes)], [], live, after))
    assert [one.kind for one in found] == ([] if kind is None else [kind])
    if found:
        assert words in f"{found[0].why} {found[0].next_step}"
