"""An outage is recognized whichever client reports it, and whatever wraps the error."""

from __future__ import annotations

import asyncio
import errno
import socket
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from unanimity import Participant, Permanent, Saga, durable
from unanimity._base.outages import is_outage, may_have_succeeded
from unanimity.testing import memory_service

pytestmark = pytest.mark.skipif(
    sys.version_info < (3, 11), reason="platform: exception groups need Python 3.11"
)
AT_ONCE = durable.Backoff(0.001, 1, 0.001)


def status(code: int) -> bytes:
    return f"HTTP/1.1 {code} Status\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{{}}".encode()


@contextmanager
def server(response: bytes | None) -> Iterator[int]:
    """Yield a port that sends this and closes each connection, or that refuses connections."""

    def serve() -> None:
        while not is_done.is_set():
            with suppress(OSError), listener.accept()[0] as connection:
                connection.settimeout(0.2)
                with suppress(TimeoutError):
                    connection.recv(65536)
                connection.sendall(response)
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(65536):
                    pass

    is_done, thread = threading.Event(), threading.Thread(target=serve)
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if response is None:
            yield listener.getsockname()[1]
            return
        listener.listen()
        listener.settimeout(0.02)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            is_done.set()
            thread.join()


def error_of(call: Callable[[int], Any], response: bytes | None) -> Exception:
    with server(response) as port, pytest.raises(Exception) as raised:
        call(port)
    return raised.value


def url(port: int) -> str:
    return f"http://127.0.0.1:{port}/"


def by_httpx(port: int) -> None:
    import httpx

    httpx.get(url(port), trust_env=False, verify=False).raise_for_status()


def by_httpx2(port: int) -> None:
    import httpx2

    httpx2.get(url(port), trust_env=False, verify=False).raise_for_status()


def by_async_httpx2_in_a_task_group(port: int) -> None:
    import httpx2

    async def get() -> None:
        async with httpx2.AsyncClient(trust_env=False, verify=False) as client:
            (await client.get(url(port))).raise_for_status()

    async def call() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(get())

    asyncio.run(call())


def by_model_client(make: Any, port: int) -> None:
    import httpx2

    http = httpx2.Client(trust_env=False, verify=False)
    with make(base_url=url(port), api_key="test", max_retries=0, http_client=http) as client:
        client.models.list()


def by_openai(port: int) -> None:
    import openai

    by_model_client(openai.OpenAI, port)


def by_anthropic(port: int) -> None:
    import anthropic

    by_model_client(anthropic.Anthropic, port)


def by_requests(port: int) -> None:
    import requests

    with requests.Session() as session:
        session.trust_env = False
        session.get(url(port), timeout=60).raise_for_status()


def by_requests_with_retries(port: int) -> None:
    import requests
    from urllib3 import Retry

    with requests.Session() as session:
        session.trust_env = False
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=Retry(1)))
        session.get(url(port), timeout=60).raise_for_status()


def by_urllib(port: int) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url(port), timeout=60) as response:
            response.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def by_aiohttp(port: int) -> None:
    import aiohttp

    async def call() -> None:
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            await (await session.get(url(port))).read()

    asyncio.run(call())


def by_redis(port: int) -> None:
    import redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    redis.Redis("127.0.0.1", port, retry=Retry(NoBackoff(), 0)).ping()


def by_pymysql(port: int) -> None:
    import pymysql

    pymysql.connect(host="127.0.0.1", port=port, user="test")


def by_psycopg(port: int) -> None:
    import psycopg

    psycopg.connect(host="127.0.0.1", port=port, user="test", password="test", sslmode="disable")


def by_sqlalchemy(port: int) -> None:
    import sqlalchemy

    sqlalchemy.create_engine(f"mysql+pymysql://test@127.0.0.1:{port}").connect()


@pytest.mark.parametrize(
    "call",
    [
        *(by_httpx, by_httpx2, by_async_httpx2_in_a_task_group, by_openai, by_requests, by_urllib),
        by_requests_with_retries,
        *(pytest.param(it, marks=pytest.mark.long("clients")) for it in (by_aiohttp, by_anthropic)),
    ],
)
def test_an_http_server_that_refuses_drops_or_throttles_is_an_outage(call: Any) -> None:
    truncated = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart"
    chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npart\r\n"
    for response in (b"", truncated, chunked, status(502), status(504)):
        error = error_of(call, response)
        assert is_outage(error) and may_have_succeeded(error), (response, error)
    for response in (None, *map(status, (429, 503, 529))):
        error = error_of(call, response)
        assert is_outage(error) and not may_have_succeeded(error), (response, error)
    for response in (b"SSH-2.0\r\n\r\n", *map(status, (400, 401, 500))):
        assert not is_outage(error := error_of(call, response)), (response, error)


@pytest.mark.parametrize("call", [by_httpx, by_requests, by_urllib])
@pytest.mark.parametrize("responses", [(None, b""), (b"", None), (None, None)])
@pytest.mark.parametrize("is_chained", [False, True])
def test_each_request_of_a_failover_can_leave_it_in_doubt(call, responses, is_chained) -> None:
    def fail_over(primary):
        try:
            call(primary)
        except Exception as first:
            try:
                with server(responses[1]) as secondary:
                    call(secondary)
            except Exception as second:
                if is_chained:
                    raise second from first
                raise

    assert may_have_succeeded(error_of(fail_over, responses[0])) == (b"" in responses)


@pytest.mark.parametrize("call", [by_httpx, by_requests, by_urllib])
@pytest.mark.parametrize("responses", [(None, b""), (b"", None), (None, None)])
def test_an_error_that_is_raised_again_from_another_stays_in_doubt(call, responses) -> None:
    def fail_over(primary):
        try:
            call(primary)
        except Exception as first:
            # This replaces the context of the second error.
            raise error_of(call, responses[1]) from first

    assert may_have_succeeded(error_of(fail_over, responses[0])) == (b"" in responses)


@pytest.mark.parametrize("response", [None, b""])
def test_a_group_that_causes_another_error_can_leave_it_in_doubt(response) -> None:
    error = RuntimeError("the payment failed")
    error.__cause__ = error_of(by_async_httpx2_in_a_task_group, response)
    assert may_have_succeeded(error) == (response is not None)


@pytest.mark.parametrize("call", [by_redis, by_pymysql, by_psycopg, by_sqlalchemy])
def test_a_database_that_refuses_or_drops_a_connection_is_an_outage(call: Any) -> None:
    for response in (None, b""):
        assert is_outage(error := error_of(call, response)), (response, error)
        assert may_have_succeeded(error) == (response is not None), error


@pytest.mark.long("clients")
def test_any_failure_of_aiohttp_after_the_connect_leaves_a_request_in_doubt() -> None:
    import aiohttp

    damaged = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 4\r\n\r\npart"
    for error in (
        error_of(by_aiohttp, damaged),
        aiohttp.ClientOSError(errno.ECONNRESET, "Connection reset by peer"),
        aiohttp.ClientConnectionError("Connection closed"),
    ):
        assert may_have_succeeded(error), error
    assert not may_have_succeeded(error_of(by_aiohttp, None))


@pytest.mark.integration
def test_a_request_to_a_missing_unix_socket_is_not_in_doubt() -> None:
    import psycopg
    import redis

    with pytest.raises(psycopg.OperationalError) as raised:
        psycopg.connect(host="/nonexistent", user="test")
    assert not may_have_succeeded(raised.value)
    with pytest.raises(redis.ConnectionError) as raised:
        redis.UnixDomainSocketConnection("/nonexistent/redis.sock").connect()
    assert not may_have_succeeded(raised.value)


def test_a_redis_server_that_is_full_or_silent_is_an_outage() -> None:
    import redis

    assert is_outage(error_of(by_redis, b"-ERR max number of clients reached\r\n"))
    assert is_outage(redis.TimeoutError("Timeout connecting to server"))
    assert not is_outage(redis.TimeoutError("Timeout reading from socket"))


# ---- groups --------------------------------------------------------------------------------------


class Declined(Exception): ...


def group(*errors: Exception) -> Exception:
    return ExceptionGroup("outer", [ExceptionGroup("inner", errors)])  # noqa: F821


async def attempts_of(errors: list[Exception], **options: Any) -> tuple[int, list[str], bool]:
    """Raise the errors in a step. Return its attempts, what was undone, and its success."""
    attempts, undone = [], []

    async def undo(*_: Any, **__: Any) -> None:
        undone.append("step")

    @durable.step(backoff=AT_ONCE, compensation=undo, **options)
    async def step() -> None:
        attempts.append(1)
        if errors:
            raise errors.pop(0)

    @durable.workflow
    async def job() -> None:
        await step()

    async with memory_service(workflows=[job]) as service:
        try:
            await (await service.start_workflow(job)).result(30)
        except ExceptionGroup:  # noqa: F821
            return len(attempts), undone, False
    return len(attempts), undone, True


async def test_an_outage_or_a_delay_in_a_group_uses_up_no_retry() -> None:
    wrapped = LookupError()
    wrapped.__cause__ = group(ConnectionResetError())
    for error in (group(KeyError(), ConnectionRefusedError()), wrapped):
        assert await attempts_of([error] * 5) == (6, [], True)
    assert await attempts_of([group(durable.RetryAfter(0))], max_retries=0) == (2, [], True)


async def test_a_permanent_error_in_a_group_is_not_retried() -> None:
    options = {"max_retries": 3, "permanent": (Declined,)}
    assert await attempts_of([group(Declined())], **options) == (1, [], False)
    # The task that raised the other error may have had an effect.
    assert await attempts_of([group(Declined(), KeyError())], **options) == (1, ["step"], False)
    assert await attempts_of([group(KeyError())], **options) == (2, [], True)


async def test_a_pivot_stays_in_doubt_even_if_its_group_has_a_permanent_error() -> None:
    errors = [group(ConnectionResetError(), Declined())]
    assert await attempts_of(errors, pivot=True, permanent=(Declined,)) == (2, [], True)


async def test_a_saga_step_does_not_retry_a_permanent_error_in_a_group() -> None:
    desk, attempts = Participant("desk"), []

    @desk.step
    def charge() -> None:
        attempts.append(1)
        raise group(Permanent("declined"))

    async with memory_service({"desk": desk}) as service:
        saga = Saga()
        saga.step(charge.bind(), compensation=None, max_retries=3)
        assert not await saga.run(service)
    assert attempts == [1]
