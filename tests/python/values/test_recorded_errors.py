"""A workflow gets the error that its step raised, in the first execution and from the journal."""

from __future__ import annotations

import asyncio
import builtins
import dataclasses
import json
import socket
import sqlite3
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pydantic
import pytest

from unanimity import CoordinationService, durable
from unanimity._engine import values_from_json, values_to_json
from unanimity._values.tracebacks import report_of
from unanimity._workflows.replay.error_policy import MISTAKES
from unanimity._workflows.replay.recorded_values import error_from_record, record_of_error
from unanimity.testing import memory_service

SECRET = "swordfish-4711"
BUILT_IN = sorted(
    {it for it in vars(builtins).values() if isinstance(it, type) and issubclass(it, Exception)},
    key=repr,
)


def stored(error: BaseException) -> str:
    return values_to_json(record_of_error(error), "error")


def rebuilt(error: BaseException) -> Any:
    return error_from_record(values_from_json(stored(error)))


def raised_by(function: Callable[[], object]) -> Any:
    try:
        function()
    except Exception as error:
        return error
    raise AssertionError("it did not raise")


def through_a_workflow(*errors: Exception) -> list[Any]:
    """Raise each error in a step, and return what the workflow has caught."""
    caught: list[Exception] = []

    @durable.step(max_retries=0)
    async def fail(index: int) -> None:
        raise errors[index]

    @durable.workflow
    async def catch() -> None:
        for index in range(len(errors)):
            try:
                await fail(index)
            except Exception as error:
                caught.append(error)

    async def run() -> None:
        async with memory_service(workflows=[catch]) as service:
            await (await service.start_workflow(catch)).result(timeout=60)

    asyncio.run(run())
    return caught


def instances_of(kind: type[Exception]) -> list[Exception]:
    if kind.__name__ == "ExceptionGroup":
        return [kind("several", [KeyError("a"), kind("inner", [OSError(2, "gone", "f")])])]
    special: dict[type, tuple[Any, ...]] = {
        UnicodeDecodeError: ("utf-8", b"\xff", 0, 1, "invalid"),
        UnicodeEncodeError: ("ascii", "é", 0, 1, "invalid"),
        UnicodeTranslateError: ("é", 0, 1, "invalid"),
    }
    if kind in special:
        return [kind(*special[kind])]
    if issubclass(kind, SyntaxError):
        return [kind("invalid", ("shop.py", 1, 2, "x ="))]
    more = [kind(99, "reason", "a\udc80.csv", None, "b.csv")] if issubclass(kind, OSError) else []
    return [kind(), kind("text"), kind(("key", 1), {2: {3}}), *more]


def described(error: BaseException) -> Any:
    names = ("errno", "strerror", "filename", "filename2", "lineno", "start", "value", "object")
    members = list(map(described, getattr(error, "exceptions", ())))
    attributes = [getattr(error, name, None) for name in names]
    return type(error), str(error), members or error.args, attributes


def test_every_built_in_error_keeps_its_class_and_arguments() -> None:
    errors = [error for kind in BUILT_IN for error in instances_of(kind)]
    assert list(map(described, map(rebuilt, errors))) == list(map(described, errors))
    # Mistakes in the code stop the run, and Python replaces a StopIteration in a coroutine.
    errors = [error for error in errors if not isinstance(error, (*MISTAKES, StopIteration))]
    assert list(map(described, through_a_workflow(*errors))) == list(map(described, errors))


def test_an_error_that_would_end_the_program_is_not_raised_as_such() -> None:
    for kind in (SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError):
        assert type(rebuilt(kind())) is durable.StepFailed


@dataclasses.dataclass
class Card:
    number: str


class PaymentError(ValueError):
    pass


class Declined(PaymentError):
    __slots__ = ("attempt",)

    def __init__(self, card: Card, *, attempt: int) -> None:
        super().__init__(f"card {card.number} was declined")
        self.card, self.attempt, self.lock = card, attempt, threading.Lock()


class NeedsConnection(PaymentError):
    def __init__(self) -> None:
        self.connection = threading.Lock()

    def __str__(self) -> str:
        return f"locked: {self.connection.locked()}"


def test_attributes_causes_and_notes_are_kept() -> None:
    error = Declined(Card("4711"), attempt=2)
    error.__cause__, error.__notes__ = KeyError("limit"), ["second card"]
    error.__cause__.__cause__ = error
    for got in (rebuilt(error), *through_a_workflow(error)):
        assert (type(got), got.args, got.card, got.attempt) == (Declined, error.args, error.card, 2)
        assert (repr(got.__cause__), got.__notes__) == ("KeyError('limit')", ["second card"])
        assert not hasattr(got, "lock")


def test_errors_of_libraries_keep_their_class() -> None:
    database = sqlite3.connect(":memory:")
    errors = [
        raised_by(lambda: json.loads("{")),
        raised_by(lambda: database.execute("SELECT missing")),
        subprocess.CalledProcessError(2, ["ls"], output=b"out"),
        urllib.error.URLError(ConnectionRefusedError(111, "refused")),
        ValueError(threading.Lock()),
    ]
    database.close()
    for error in errors:
        got = rebuilt(error)
        assert (type(got), str(got), repr(vars(got))) == (
            type(error),
            str(error),
            repr(vars(error)),
        )


def test_a_validation_error_keeps_its_details() -> None:
    class Address(pydantic.BaseModel):
        city: str
        floor: int = pydantic.Field(gt=0)
        zip: str

        @pydantic.field_validator("zip")
        @classmethod
        def known(cls, value: str) -> str:
            raise ValueError("unknown")

    for validate in (
        lambda: Address.model_validate({"floor": -1, "zip": "x"}),
        lambda: Address.model_validate_json("[]"),
        lambda: Address.model_validate(object()),
    ):
        error = raised_by(validate)
        got = rebuilt(error)
        assert type(got) is pydantic.ValidationError
        assert repr(got.errors()) == repr(error.errors())


def test_except_matches_an_error_that_cannot_be_rebuilt() -> None:
    got = rebuilt(NeedsConnection())
    assert isinstance(got, NeedsConnection)
    assert str(got) == "locked: False"
    # This is how another process sees a class from a module that it has not imported.
    text = stored(Declined(Card("1"), attempt=1)).replace(f"{__name__}:Declined", "this:Declined")
    for got in (missing := error_from_record(values_from_json(text)), rebuilt(missing)):
        assert isinstance(got, PaymentError)
        assert isinstance(got, durable.StepFailed)
        assert (type(got).__name__, str(got)) == ("Declined", "card 1 was declined")
    assert "this" not in sys.modules


def test_a_record_is_bounded_whatever_the_error_holds() -> None:
    shared: list[Any] = ["x" * 1000]
    for _ in range(40):
        shared = [shared, shared]
    error: Exception = ValueError(shared, "y" * (5 << 20))
    body = b"z" * (1 << 19)
    for _ in range(2000):
        outer = RuntimeError("outer")
        outer.__cause__, outer.body, error = error, body, outer
    assert len(stored(error)) < 4 << 20
    assert len(stored(ValueError(shared, "y" * (5 << 20)))) < 1 << 20


def test_the_stored_form_of_version_2_stays_readable() -> None:
    sample = (
        '{"format":2,"type":"builtins:FileNotFoundError","bases":["builtins:OSError"],'
        '"text":"[Errno 2] gone: \'a\'","args":[2,"gone"],'
        '"state":{"errno":2,"strerror":"gone","filename":"a"},'
        '"cause":{"format":2,"type":"builtins:KeyError","bases":[],"text":"1","args":[1]}}'
    )
    got = error_from_record(values_from_json(sample))
    assert described(got) == described(FileNotFoundError(2, "gone", "a"))
    assert repr(got.__cause__) == "KeyError(1)"


def test_errors_of_earlier_releases_stay_readable() -> None:
    own = {"type": f"{__name__}:PaymentError", "text": "no", "args": ["no"], "state": {"code": 5}}
    got: Any = error_from_record(own)
    assert (type(got), got.args, got.code) == (PaymentError, ("no",), 5)
    text = "[Errno 2] No such file: 'a.csv'"
    record = {"type": "builtins:FileNotFoundError", "text": text, "args": [2, "No such file"]}
    got = error_from_record(record)
    # Earlier releases raised StepFailed for it, and a run may have caught that.
    assert isinstance(got, FileNotFoundError)
    assert isinstance(got, durable.StepFailed)
    assert (got.errno, str(got)) == (2, f"FileNotFoundError: {text}")


class NotFound(BaseHTTPRequestHandler):
    """Responds with 404 and a long body, which repeats the credentials of the request."""

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "bucket" in self.path:
            body = b"<Error><Code>NoSuchKey</Code><Message>gone</Message></Error>"
        else:
            padding = "x" * (200_000 if "long" in self.path else 0)
            body = json.dumps({"error": {"code": "gone", "key": SECRET}, "more": padding}).encode()
        self.send_response(404)
        self.send_header("X-Request-Id", "request-7")
        self.send_header("Set-Cookie", f"session={SECRET}")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), NotFound) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


HEADERS = {"Authorization": f"Bearer {SECRET}", "X-Api-Key": SECRET}


def both_ways(function: Callable[[], object]) -> list[Any]:
    """Return the error of a client from the journal and from a workflow, and check the record."""
    error = raised_by(function)
    record = record_of_error(error)
    assert SECRET not in repr(record)
    assert len(values_to_json(record, "error")) < 250_000
    from_journal = error_from_record(values_from_json(values_to_json(record, "error")))
    errors = [from_journal, rebuilt(from_journal), *through_a_workflow(raised_by(function))]
    for got in errors:
        assert isinstance(got, type(error))
        assert SECRET not in str(got)
    return errors


def test_errors_of_urllib(url: str) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    request = urllib.request.Request(f"{url}/long?api_key={SECRET}&page=2", headers=HEADERS)
    for got in both_ways(lambda: opener.open(request)):
        assert (got.code, got.status, got.headers["x-request-id"]) == (404, 404, "request-7")
        assert got.url == f"{url}/long?api_key=***&page=2"
        assert got.read().startswith(b'{"error": {"code": "gone"')


@pytest.mark.parametrize("library", ["httpx", "requests"])
def test_errors_of_httpx_and_requests(url: str, library: str) -> None:
    module = __import__(library)
    with module.Client(trust_env=False) if library == "httpx" else module.Session() as client:
        if library == "requests":
            client.trust_env = False
        address = url.replace("//", f"//ann:{SECRET}@")
        for got in both_ways(
            lambda: client.get(f"{address}/a?token={SECRET}", headers=HEADERS).raise_for_status()
        ):
            assert (got.response.status_code, got.request.method) == (404, "GET")
            assert got.response.headers["x-request-id"] == "request-7"
            assert got.response.json()["error"]["code"] == "gone"
        for got in both_ways(lambda: client.get(f"{url}/long").raise_for_status()):
            assert 60_000 < len(got.response.content) <= 65_536


def test_failed_attempts_leave_no_credentials_in_the_journal(url: str, tmp_path: Path) -> None:
    import httpx

    @durable.step(max_retries=1)
    def fetch() -> None:
        with httpx.Client(trust_env=False, headers=HEADERS) as client:
            client.get(f"{url}/a?api_key={SECRET}").raise_for_status()

    @durable.workflow
    async def download() -> None:
        await fetch()

    async def run() -> None:
        journal = tmp_path / "journal.db"
        async with CoordinationService({}, journal=journal, workflows=[download]) as service:
            with pytest.raises(httpx.HTTPStatusError):
                await (await service.start_workflow(download)).result(timeout=60)

    asyncio.run(run())
    contents = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"api_key=***" in contents
    assert SECRET.encode() not in contents


def _wrapped_error_of_httpx(url: str, cause: Exception | None) -> None:
    import httpx

    with httpx.Client(trust_env=False, headers=HEADERS) as client:
        try:
            client.get(f"{url}/a?token={SECRET}&page=2").raise_for_status()
        except httpx.HTTPStatusError as error:
            raise PaymentError(f"{error}: {error.response.text}") from cause


@pytest.mark.parametrize("cause", [None, KeyError("other")])
def test_an_error_that_hides_a_clients_error_does_not_repeat_its_credentials(url, cause) -> None:
    for got in both_ways(lambda: _wrapped_error_of_httpx(url, cause)):
        assert "/a?token=***&page=2" in str(got) and '"code": "gone"' in str(got)


class SdkError(Exception):
    def __init__(self, response: Any) -> None:
        super().__init__(response.text)
        self.response = response


@pytest.mark.parametrize("is_hidden", [True, False])
def test_the_credentials_of_any_error_with_a_response_are_masked(url, is_hidden) -> None:
    import httpx

    def fail() -> None:
        try:
            with httpx.Client(trust_env=False, headers=HEADERS) as client:
                raise SdkError(client.get(url))
        except SdkError as error:
            raise PaymentError(str(error)) from (None if is_hidden else error)

    both_ways(fail)
    report = report_of(raised_by(fail))
    assert SECRET not in report.message + report.traceback


@pytest.mark.parametrize(
    "value",
    ["invoice-42.pdf", "https://shop.example/get?object_key=invoice-42", "ssh://git@host/a"],
)
def test_an_error_that_hides_a_clients_error_keeps_its_other_values(url, value) -> None:
    import httpx

    def fail() -> None:
        with httpx.Client(trust_env=False, headers=HEADERS) as client:
            try:
                client.get(url, params={"object_key": value}).raise_for_status()
            except httpx.HTTPStatusError:
                raise PaymentError(value) from None

    assert [got.args for got in both_ways(fail)] == [(value,)] * 3


def test_a_timeout_of_requests() -> None:
    import requests

    with socket.create_server(("127.0.0.1", 0)) as silent, requests.Session() as session:
        session.trust_env = False
        address = f"http://127.0.0.1:{silent.getsockname()[1]}/?key={SECRET}"
        for got in both_ways(lambda: session.get(address, timeout=(30, 0.01))):
            assert isinstance(got, requests.Timeout)


@pytest.mark.long("clients")
def test_errors_of_aiohttp(url: str) -> None:
    import aiohttp

    async def get(address: str) -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            await session.get(f"{address}/a?key={SECRET}", headers=HEADERS)

    for got in both_ways(lambda: asyncio.run(get(url))):
        assert type(got) is aiohttp.ClientResponseError
        assert (got.status, got.headers["x-request-id"]) == (404, "request-7")
        assert got.request_info.url.path == "/a"
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        for got in both_ways(lambda: asyncio.run(get(f"http://127.0.0.1:{port}"))):
            assert (got.port, type(got.os_error)) == (port, ConnectionRefusedError)


def test_errors_of_botocore(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    import botocore.config
    import botocore.session

    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    clients = [
        botocore.session.Session().create_client(
            "s3",
            region_name="us-east-1",
            endpoint_url=url,
            aws_access_key_id="dummy",
            aws_secret_access_key=SECRET,
            config=botocore.config.Config(proxies={}),
        )
        for _ in range(2)
    ]
    for client in clients:
        for got in both_ways(lambda client=client: client.get_object(Bucket="bucket", Key="a")):
            assert isinstance(got, client.exceptions.NoSuchKey)
            assert (got.response["Error"]["Code"], got.operation_name) == ("NoSuchKey", "GetObject")
            metadata = got.response["ResponseMetadata"]
            assert metadata["HTTPStatusCode"] == 404
            assert metadata["HTTPHeaders"]["x-request-id"] == "request-7"
        client.close()


@pytest.mark.long("clients")
def test_errors_of_openai(url: str) -> None:
    import openai

    transport = openai.DefaultHttpxClient(trust_env=False)
    with openai.OpenAI(api_key=SECRET, base_url=url, http_client=transport) as client:
        for got in both_ways(lambda: client.models.retrieve("a")):
            assert type(got) is openai.NotFoundError
            assert (got.status_code, got.code, got.request_id) == (404, "gone", "request-7")
            assert got.response.json()["error"] == got.body
        for got in both_ways(lambda: client.models.retrieve("long")):
            assert got.response.status_code == 404


@pytest.mark.long("clients")
def test_only_the_credentials_that_openai_has_sent_are_masked(url: str) -> None:
    import openai

    transport = openai.DefaultHttpxClient(trust_env=False)
    options = {"base_url": url, "default_headers": HEADERS, "http_client": transport}
    with openai.OpenAI(api_key="unused", **options) as client:
        # The response also has this string, which is no credential.
        fields = {"extra_body": {"token": "request-7"}}
        for got in both_ways(lambda: client.models.retrieve("a", **fields)):
            assert got.request_id == "request-7"
        assert SECRET not in report_of(raised_by(lambda: client.models.retrieve("a"))).message
