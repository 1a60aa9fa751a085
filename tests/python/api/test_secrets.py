"""No password, token or key appears in an error, a repr, a log record or a file name.

Every public class that takes an address is given valid addresses, and ones with common typing and
copying mistakes.
"""

from __future__ import annotations

import asyncio
import io
import json
import logging
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from servers.server_places import closed_address, free_port
from unanimity import (
    ConfigError,
    CoordinationConfig,
    CoordinationService,
    NatsEventBus,
    PostgresEventBus,
    PostgresLockManager,
    WebhookAlerting,
    ZooKeeperLockManager,
)
from unanimity._config.keys import KEYS
from unanimity._engine import without_secrets
from unanimity._values.masking.credentials import secrets_in_value
from unanimity.cli import main
from unanimity.http_store import HttpStore
from unanimity.stores import MemoryStore, MySqlStore, PostgresStore, RedisStore

SECRET = "s3cret"
SHAPES = (
    "KIND://ann:PW@127.0.0.1:PORT/db",
    "KIND:/ann:PW@127.0.0.1:PORT/db",
    "KIND//ann:PW@127.0.0.1:PORT",
    "ann:PW@127.0.0.1:PORT",
    "host=127.0.0.1 port=PORT user=ann password=PW",
    "host=127.0.0.1 port=PORT user=ann password = 'PW' colour=blue",
    "KIND://ann:PW@127.0.0.1:port/db",
    "KIND://ann:PW@127.0.0.1:PORT/db?colour=blue",
    "KIND://ann:PW\n@127.0.0.1:PORT",
    "KIND://ann:PW@127.0.0.1:PORT,KIND://bob:PW@127.0.0.1:PORT",
    " KIND://ann:PW@127.0.0.1:PORT/ ",
    "KIND://127.0.0.1:PORT/db?password=PW&colour=blue",
    "other://ann:PW@127.0.0.1:PORT",
    "KIND://ann:PW#@127.0.0.1:PORT/db",
    "KIND://localhost:PORT/PW@127.0.0.1:PORT/db",
)


def address_of(shape: str, kind: str) -> str:
    return shape.replace("KIND", kind).replace("PW", SECRET).replace("PORT", str(free_port()))


def config_of(address: str) -> CoordinationConfig:
    section = {"database": {"connection_string": address}}
    return CoordinationConfig.from_mapping({"coordination_service": section})


FACES: dict[str, tuple[str, Callable[[str], Any]]] = {
    "PostgresStore": ("postgresql", PostgresStore),
    "MySqlStore": ("mysql", MySqlStore),
    "RedisStore": ("redis", RedisStore),
    "HttpStore": ("http", lambda address: HttpStore(address, timeout_seconds=0.1)),
    "NatsEventBus": ("nats", NatsEventBus),
    "PostgresEventBus": ("postgresql", PostgresEventBus),
    "PostgresLockManager": ("postgresql", PostgresLockManager),
    "ZooKeeperLockManager": ("zookeeper", ZooKeeperLockManager),
    "journal": (
        "postgresql",
        lambda address: CoordinationService({"memory": MemoryStore()}, journal=address),
    ),
    "configuration": ("postgresql", config_of),
    "webhook": ("http", WebhookAlerting),
}


@pytest.fixture
def log() -> Iterator[io.StringIO]:
    """Capture all log output."""
    heard = io.StringIO()
    handler = logging.StreamHandler(heard)
    root = logging.getLogger()
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.DEBUG)
    yield heard
    root.removeHandler(handler)
    root.setLevel(level)


async def use(made: Any) -> None:
    """Make the object try to connect to its server."""
    if hasattr(made, "__aenter__"):
        async with made:
            return
    for method, arguments in (("fetch", ["SELECT 1"]), ("get", ["k"]), ("commit_transaction", "t")):
        if hasattr(made, method):
            await getattr(made, method)(*arguments)
            return


@pytest.mark.parametrize("name", FACES)
def test_no_address_shows_its_password(
    name: str, log: io.StringIO, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    kind, make = FACES[name]
    shown = []

    async def attempt(shape: str) -> None:
        address = address_of(shape, kind)
        try:
            made = make(address)
            shown.append(repr(made))
            await asyncio.wait_for(use(made), 1)
        except Exception as error:
            shown.extend(traceback.format_exception(error)[-1:])
            shown.extend([str(error), repr(error), str(getattr(error, "details", ""))])

    async def attempt_all() -> None:
        await asyncio.gather(*map(attempt, SHAPES))

    asyncio.run(attempt_all())
    shown += [log.getvalue(), *(path.name for path in tmp_path.rglob("*"))]
    assert len(shown) > len(SHAPES)
    assert [text for text in shown if SECRET in text] == []


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("verb", ["status --journal", "recover --store rows=postgres:", "doctor"])
def test_the_command_line_shows_none(
    verb: str,
    shape: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    address = address_of(shape, "postgresql")
    if verb == "doctor":
        words = ["doctor", "--store", address]
    elif verb.endswith(":"):
        *words, store = verb.split()
        words.append(store + address)
    else:
        words = [*verb.split(), address]
    assert main(words) in (1, 2)
    said = capsys.readouterr()
    assert SECRET not in said.out + said.err
    assert list(tmp_path.rglob("*")) == []


def test_an_address_comes_from_a_file_or_the_environment(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    server = closed_address()
    address = f"postgresql://ann:{SECRET}@{server}/db"
    # As editors save it: with a byte-order mark, an empty line and Windows line endings.
    (tmp_path / "address").write_bytes(b"\xef\xbb\xbf\r\n" + address.encode() + b"\r\n")
    monkeypatch.setenv("ADDRESS", address + "\n")
    for where in ("@address", "env:ADDRESS"):
        assert main(["status", "--journal", where]) == 1
        assert f"{server}, database 'db'" in capsys.readouterr().err
    for where, words in (
        ("@nowhere", "cannot read nowhere: No such file"),
        ("env:NOTHING", "the environment variable NOTHING is not set"),
    ):
        with pytest.raises(SystemExit) as ended:
            main(["status", "--journal", where])
        assert ended.value.code == 2
        assert words in capsys.readouterr().err


def test_a_text_keeps_all_but_its_secrets() -> None:
    assert without_secrets("redis://ann:pw@h:1/0 and password=x y") == (
        "redis://ann:***@h:1/0 and password=*** y"
    )
    assert without_secrets("/data/shop=1/journal.db") == "/data/shop=1/journal.db"


@pytest.mark.parametrize("password", ["ab&cd", "&cd", r"ab\ cd"])
def test_a_password_is_redacted_to_its_end(password: str) -> None:
    for shape in ("host=h password={} user=u", "postgresql://h/db?password={}&user=u"):
        assert without_secrets(shape.format(password)) == shape.format("***")


def test_the_search_for_secrets_keeps_no_personal_data() -> None:
    person = "ann keyes".title()
    references = sys.getrefcount(person)
    assert secrets_in_value({"name": person}) == set()
    assert sys.getrefcount(person) == references


SPELLINGS = (
    "postgresql://ann:PW@127.0.0.1:PORT/db",
    '"postgresql://ann:PW@127.0.0.1:PORT/db"',
    "'host=127.0.0.1 password=PW'",
    "jdbc:postgresql://127.0.0.1:PORT/db?user=ann&password=PW",
    "ann:PW@postgresql://127.0.0.1:PORT/db",
    "${UNSET:postgresql://ann:PW@127.0.0.1:PORT/db}",
    "Host=127.0.0.1;Port=PORT;Username=ann;Password=PW",
    "ann:PW@127.0.0.1",
    "${UNSET-PW}",
    "${UNSET:-PW",
)


@pytest.mark.parametrize("key", [*KEYS, *(f"{it}_file" for it in KEYS if KEYS[it].takes_file)])
def test_no_setting_shows_a_password(
    key: str, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for spelling in SPELLINGS:
        setting: Any = address_of(spelling, "")
        if key in KEYS and KEYS[key].kind.type == "array":
            setting = [setting]
        for name in reversed(key.split(".")):
            setting = {name: setting}
        Path("F").write_text(json.dumps({"coordination_service": setting}))
        for verb in ("check", "show"):
            main(["config", verb, "F"])
        shown = list(capsys.readouterr())
        try:
            shown.append(repr(CoordinationService.from_config("F", {}).config))
        except ConfigError as error:
            shown.append(str(error))
        assert SECRET not in str(shown), spelling
