"""An internal error is an ordinary exception, and the engine's messages go to `logging`.

An environment variable triggers the error at one of the engine's failpoints, which release builds
also have.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

import pytest

from boundary.programs import run, run_forked
from ledger import Ledger, request
from unanimity import CommitResult, CoordinationService
from waiting import until

Make = Callable[..., CoordinationService]

TELL = """
class Keep(logging.Handler):
    def emit(self, record):
        kept.append(record)
kept = []
logging.getLogger("unanimity").addHandler(Keep())

async def ask(service, name):
    try:
        return (await asyncio.wait_for(service.coordinate_transaction(put(name)), 60)).outcome.value
    except UnanimityError as error:
        return f"{type(error).__name__}: {error}"

async def main():
    service = CoordinationService({"left": Ledger("left"), "right": Ledger("right")})
    for name in ("a", "b", "c"):
        print(await ask(service, name))
    # What lost its answer by the mistake never gets it.
    await service.close(timeout=1)
asyncio.run(main())
for record in kept:
    print(record.levelname, record.getMessage())
"""


def test_a_panic_is_an_internal_error_now_and_later_and_recovery_finishes(tmp_path: Path) -> None:
    point = "before_ask:commit:right"
    # Every later call raises, and closing does not wait, because nothing is running.
    closing = "    await service.close(timeout=1)"
    source = TELL.replace(
        f"    # What lost its answer by the mistake never gets it.\n{closing}",
        """
    for question in (service.get_coordination_status("a"), service.abort_coordination("a", "no")):
        try:
            print("answered", await question)
        except UnanimityError as error:
            print("asked later:", type(error).__name__)
    await asyncio.wait_for(service.close(), 30)""",
    )
    code, output, complaints = run_forked(source, tmp_path, UNANIMITY_PANIC_AT=point)
    assert (code, complaints) == (0, "")
    assert output.count("asked later: InternalError") == 2, output
    answers = [line for line in output.splitlines() if line.startswith("InternalError: ")]
    assert len(answers) == 3, output
    assert point in answers[0] and "report it" in answers[0]
    told = [line for line in output.splitlines() if line.startswith("ERROR ")]
    assert any("internal error in unanimity" in line and "failpoint.rs" in line for line in told), (
        output
    )
    assert any("has stopped making decisions" in line for line in told), output

    code, output, complaints = run_forked(
        """
        async def main():
            stores = {"left": Ledger("left"), "right": Ledger("right")}
            async with CoordinationService(stores) as service:
                print((await service.wait_for("a", timeout=30)).final_state.value)
        asyncio.run(main())
        """,
        tmp_path,
    )
    assert (code, output, complaints) == (0, "committed\n", "")


@pytest.mark.long
def test_a_panic_where_an_answer_comes_in_breaks_no_runner(tmp_path: Path) -> None:
    source = TELL.replace("put(name)", "request(name, timeout_seconds=2 if name == 'a' else 30)")
    code, output, complaints = run(source, tmp_path, UNANIMITY_PANIC_AT="after_ask:prepare:left")
    assert (code, complaints) == (0, "")
    first, *later = output.splitlines()[:3]
    # Its vote is lost, so it aborts at its deadline. The others are unaffected.
    assert first == "aborted"
    assert later == ["committed", "committed"]
    assert "internal error in unanimity" in output


def test_nothing_is_logged_without_an_armed_failpoint(tmp_path: Path) -> None:
    code, output, complaints = run_forked(TELL, tmp_path)
    assert (code, output, complaints) == (0, "committed\n" * 3, "")


def test_the_engines_records_reach_logging_with_their_fields(
    make_service: Make, caplog: pytest.LogCaptureFixture, capfd: pytest.CaptureFixture[str]
) -> None:
    right = Ledger("right")
    right.commit_answer = CommitResult("right", "FAILED", "disk on fire")

    async def scenario() -> None:
        async with make_service({"left": Ledger("left"), "right": right}) as service:
            await service.coordinate_transaction(request("t1"))
            await until(lambda: "manual intervention required" in caplog.text)

    handlers = list(logging.getLogger("unanimity").handlers)
    with caplog.at_level(logging.INFO, logger="unanimity.engine"):
        asyncio.run(scenario())
    told = [record for record in caplog.records if record.name == "unanimity.engine"]
    (record,) = [record for record in told if record.levelno == logging.ERROR]
    assert record.getMessage().startswith("manual intervention required")
    fields = vars(record)
    assert "t1" in (fields.get("unanimity_id"), fields.get("unanimity_coordination"))
    assert any(
        "disk on fire" in str(value)
        for name, value in fields.items()
        if name.startswith("unanimity_")
    )
    assert fields["unanimity_target"].startswith("unanimity")
    # Nothing was printed, and the package installed no handlers.
    assert capfd.readouterr() == ("", "")
    assert logging.getLogger("unanimity").handlers == handlers
    assert logging.getLogger("unanimity.engine").handlers == []


def test_a_user_whose_logging_raises_is_served_all_the_same(
    make_service: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[object] = []
    monkeypatch.setattr("sys.unraisablehook", told.append)

    class Broken(logging.Filter):
        def filter(self, record: logging.LogRecord) -> bool:
            raise LookupError("a filter of the user's")

    right = Ledger("right")
    right.commit_answer = CommitResult("right", "FAILED", "disk on fire")
    broken = Broken()

    async def scenario() -> None:
        async with make_service({"left": Ledger("left"), "right": right}) as service:
            for turn in range(3):
                asked = service.coordinate_transaction(request(f"t{turn}"))
                assert not (await asyncio.wait_for(asked, 30)).success
            await until(lambda: told)

    logger = logging.getLogger("unanimity.engine")
    logger.addFilter(broken)
    try:
        asyncio.run(scenario())
    finally:
        logger.removeFilter(broken)
    assert told
