"""Every command, on valid and invalid journals: exit codes, one-line errors and JSON output.

Other files test the output of each command. This one tests what they have in common.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sqlite3
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from operating.cli_journals import JOURNAL_VERBS, run, start, write_story
from servers.postgres_cluster import PostgresCluster
from servers.server_places import closed_address
from unanimity.cli import main
from unanimity.cli.completion import verbs

# The commands of the original design.
CONTRACT = (
    *("demo", "status", "list", "show", "locks", "deadlocks", "recover", "resolve"),
    *("dead-letters", "redrive", "events", "raft", "migrate", "config", "node", "bench", "version"),
)
# Commands that use no journal, with arguments that make them succeed.
OTHERS: dict[str, list[str]] = {
    "config": ["check", "CONFIG"],
    "demo": ["FOLDER", "--limit", "3"],
    "bench": ["--seconds", "0.05", "--callers", "2"],
    "completion": ["bash"],
    "version": [],
}
ENDS_WITH_1 = {"status", "stuck", "dead-letters", "doctor"}
"""These exit with 1 if something in the journal waits for an operator."""


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A journal with every kind of state. Tests that change it use a copy."""
    return write_story(tmp_path_factory.mktemp("story") / "journal.db")


@pytest.fixture
def journal(story: Path, tmp_path: Path) -> Path:
    return copied(story, tmp_path / "copy")


def copied(journal: Path, folder: Path) -> Path:
    """Copy a closed journal, including its log."""
    shutil.copytree(journal.parent, folder, dirs_exist_ok=True)
    return folder / journal.name


def call(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    """Run a command in this process, and return its exit code and output."""
    capsys.readouterr()
    try:
        code = main(arguments)
    except SystemExit as ended:
        code = int(str(ended.code))
    return code, *capsys.readouterr()


def told_bad(verb: str, code: int, out: str, err: str) -> str:
    """Check and return a command's one-line error. `doctor` reports errors in its table."""
    assert code == 1
    assert "Traceback" not in err and "report it" not in err
    if verb == "doctor":
        assert err == "" and out.splitlines()[2].startswith("bad "), out
        return out
    assert out == "" and err.count("\n") == 1 and err.startswith("unanimity: "), (out, err)
    return err


# ---- help ----------------------------------------------------------------------------------------


def test_the_verbs_of_the_contract_are_there() -> None:
    assert set(CONTRACT) <= {verb.name for verb in verbs()}


def test_the_help_lists_every_verb_once(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--help"])
    listed = re.findall(r"^  ([a-z][a-z-]+)(?:  |$)", capsys.readouterr().out, re.M)
    assert listed[0] == "status" and sorted(listed) == sorted(it.name for it in verbs())


def test_every_verb_is_called_by_some_test_of_this_file() -> None:
    # These have separate tests: test_control, test_console, test_backup, test_audit,
    # test_workflows_processes, test_adopt, test_move, test_every_journal, test_cli_worker,
    # test_cli_operating, test_token_floors and test_rewound_journals.
    own = ("reset-tokens", "abort", "pause", "resume", "console", "backup", "restore", "compare")
    own += ("send", "check-workflows", "adopt", "move", "erase", "worker")
    own += ("queue", "rerun", "cancel-all", "retry-all", "rerun-all", "reconcile")
    ways = {*JOURNAL_VERBS, *OTHERS, *own, "deadlocks", "raft", "node"}
    assert {verb.name for verb in verbs()} == ways


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("verb", [verb.name for verb in verbs()])
def test_help_of_every_verb_has_an_example_that_can_be_parsed(
    verb: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, out, err = call(capsys, verb, "-h")
    assert (code, err) == (0, "")
    example = out.rpartition("example:\n  unanimity ")[2].strip()
    assert example.startswith(verb) and "\n" not in example
    assert "--json" in out
    import shlex

    from unanimity.cli.parser import build_parser

    assert build_parser().parse_args(shlex.split(example)).verb == verb


# ---- json ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("verb", JOURNAL_VERBS)
def test_json_is_one_document_and_says_what_the_text_says(
    verb: str, journal: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = [verb, *JOURNAL_VERBS[verb], "--journal", str(journal)]
    if verb == "recover":
        # The other stores are not given, so nothing is taken over.
        (journal.parent / "left").mkdir()
        arguments[2] = f"left=files:{journal.parent / 'left'}"
    code, out, err = call(capsys, *arguments, "--json")
    assert (code, err) == (int(verb in {*ENDS_WITH_1, "recover"}), ""), out
    document = json.loads(out)
    assert isinstance(document, (dict, list))
    assert document or verb == "locks", "the story holds no locks"
    if verb not in ("recover", "redrive"):
        again, text, _ = call(capsys, *arguments)
        assert again == code and text


@pytest.mark.parametrize("verb", OTHERS)
def test_json_of_verbs_without_a_journal(
    verb: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "note.txt").write_text("a document\n")
    (tmp_path / "config.yaml").write_text("coordination_service:\n  journal: journal.db\n")
    places = {"CONFIG": str(tmp_path / "config.yaml"), "FOLDER": str(tmp_path)}
    arguments = [places.get(argument, argument) for argument in OTHERS[verb]]
    code, out, err = call(capsys, verb, *arguments, "--json")
    assert (code, err) == (0, "")
    assert isinstance(json.loads(out), dict)


# ---- invalid journals ----------------------------------------------------------------------------


def _missing(place: Path, story: Path) -> str:
    return str(place / "nothing.db")


def _folder(place: Path, story: Path) -> str:
    return str(place)


def _letter(place: Path, story: Path) -> str:
    (place / "letter.db").write_text("dear friend\n" * 1000)
    return str(place / "letter.db")


def _empty(place: Path, story: Path) -> str:
    (place / "empty.db").touch()
    return str(place / "empty.db")


def _of_another_program(place: Path, story: Path) -> str:
    with sqlite3.connect(place / "other.db") as connection:
        connection.execute("CREATE TABLE addresses (name TEXT)")
    connection.close()
    return str(place / "other.db")


def _newer(place: Path, story: Path) -> str:
    path = copied(story, place / "newer")
    with sqlite3.connect(path) as connection:
        connection.execute("PRAGMA user_version = 999")
    connection.close()
    return str(path)


def _damaged(place: Path, story: Path) -> str:
    path = copied(story, place / "damaged")
    content = path.read_bytes()
    path.write_bytes(content[: len(content) // 2])
    return str(path)


def _unreachable(place: Path, story: Path) -> str:
    # The password must not appear in any message.
    return f"postgresql://somebody:s3cret@{closed_address()}/shop"


def _no_place(place: Path, story: Path) -> str:
    return str(place / "no" / "such" / "folder" / "journal.db")


NO_JOURNALS = {
    "missing": (_missing, "there is no journal at"),
    "a folder": (_folder, "there is no journal at"),
    "a folder that is missing": (_no_place, "there is no journal at"),
    "empty": (_empty, "is empty"),
    "a letter": (_letter, "it is not a SQLite file; use a different file"),
    "SQLite of another program": (
        _of_another_program,
        "another program's SQLite file; use a different file",
    ),
    "newer": (_newer, "has schema 999, .* upgrade unanimity"),
    "damaged": (_damaged, "restore it from a backup"),
    "an unreachable PostgreSQL": (_unreachable, "check that the server is running"),
}


@pytest.mark.sampled(every=7)
@pytest.mark.parametrize("case", NO_JOURNALS)
@pytest.mark.parametrize("verb", JOURNAL_VERBS)
def test_an_invalid_journal_is_reported_in_one_line_with_a_fix(
    verb: str, case: str, story: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    make, words = NO_JOURNALS[case]
    place = make(tmp_path, story)
    before = sorted(tmp_path.rglob("*"))
    arguments = JOURNAL_VERBS[verb]
    if verb == "recover":
        arguments = ["--store", f"left=files:{tmp_path / 'left'}"]
    line = told_bad(verb, *call(capsys, verb, *arguments, "--journal", place))
    assert re.search(words, line), line
    assert "s3cret" not in line
    if make is not _unreachable:
        assert sorted(tmp_path.rglob("*")) == before, "nothing is made where there is no journal"


@pytest.mark.parametrize("verb", ["show", "resolve", "redrive"])
def test_an_unknown_id_is_named(
    verb: str, journal: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["nobody", *JOURNAL_VERBS[verb][1:], "--journal", str(journal)]
    assert "nobody" in told_bad(verb, *call(capsys, verb, *arguments))


def _ends_of_all(journal: Path, user: int | None = None) -> Iterator[tuple[str, int, str, str]]:
    """Run all commands concurrently in separate processes, so that their waits overlap."""
    running = {}
    for verb, arguments in JOURNAL_VERBS.items():
        if verb == "recover":
            arguments = ["--store", f"left=files:{journal.parent / 'left'}"]
        command = (verb, *arguments, "--journal", str(journal))
        running[verb] = start(*command)
    for verb, process in running.items():
        with process:
            out, err = process.communicate(timeout=300)
        yield verb, process.returncode, out, err


@contextmanager
def held(journal: Path) -> Iterator[None]:
    """Lock the file exclusively, as another program might."""
    connection = sqlite3.connect(journal, isolation_level=None)
    try:
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        connection.execute("BEGIN EXCLUSIVE")
        yield
        connection.execute("COMMIT")
    finally:
        connection.close()


@pytest.mark.long
def test_a_file_that_another_program_holds_is_told_in_one_line(journal: Path) -> None:
    with held(journal):
        for verb, *ended in _ends_of_all(journal):
            line = told_bad(verb, *ended)  # type: ignore[arg-type]
            assert "another process has locked it, so try again" in line, line


@contextmanager
def somebody_else() -> Iterator[None]:
    """Switch to an unprivileged user temporarily, because root can read everything."""
    if os.geteuid() != 0:
        yield
        return
    os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(0)


def test_a_journal_that_may_not_be_read_is_told_in_one_line(
    story: Path,
    journal: Path,
    tmp_path_factory: pytest.TempPathFactory,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # As on Python 3.14, these return False for any error.
    for name, test in (("exists", os.path.exists), ("is_file", os.path.isfile)):
        monkeypatch.setattr(Path, name, lambda path, test=test: test(path))
    place = copied(story, tmp_path_factory.mktemp("closed") / "inner")
    place.parent.chmod(0)
    try:
        for verb, arguments in JOURNAL_VERBS.items():
            if verb == "recover":
                arguments = ["--store", f"left=files:{journal.parent / 'left'}"]
            # Run it once first, so that its imports happen while the files are readable.
            call(capsys, verb, *arguments, "--journal", str(journal))
            with somebody_else():
                ended = call(capsys, verb, *arguments, "--journal", str(place))
            line = told_bad(verb, *ended)
            assert str(place) in line, line
            assert re.search("(?i)permission denied", line), line
    finally:
        place.parent.chmod(stat.S_IRWXU)


def test_a_database_without_a_journal_is_told_in_one_line(
    postgres: PostgresCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    dsn = postgres.dsn(postgres.create_database())
    for verb in ("status", "list", "stuck", "gc", "export", "doctor"):
        line = told_bad(verb, *call(capsys, verb, "--journal", dsn))
        assert "journal" in line, line
    assert (
        postgres.query(
            dsn.rpartition("/")[2], "SELECT 1 FROM pg_tables WHERE schemaname = 'public'"
        )
        == []
    ), "looking makes no tables"


# ---- where the journal is ------------------------------------------------------------------------


def test_the_journal_is_found_as_the_library_finds_it(journal: Path, tmp_path: Path) -> None:
    def ids(*arguments: str, **variables: str) -> list[Any]:
        done = run("list", "--json", *arguments, cwd=tmp_path, **variables)
        assert done.returncode == 0, done.stderr
        return [each["coordination_id"] for each in json.loads(done.stdout)]

    everything = ids("--journal", str(journal))
    assert "good" in everything
    assert ids(UNANIMITY_JOURNAL=str(journal)) == everything
    shutil.copytree(journal.parent, tmp_path / "here")
    (tmp_path / "here" / journal.name).rename(tmp_path / "unanimity.db")
    for rest in ("-log", "-instances"):
        (tmp_path / "here" / f"{journal.name}{rest}").rename(tmp_path / f"unanimity.db{rest}")
    assert ids() == everything
    (tmp_path / "c.yaml").write_text(f"coordination_service:\n  journal: {journal}\n")
    assert ids("--config", "c.yaml") == everything
    wrong = run("list", cwd=tmp_path, UNANIMITY_JOURNALL="x.db")
    assert wrong.returncode == 0, "without a variable that names a journal none is read"
