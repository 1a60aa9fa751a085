"""Every attempt of a step counts, across processes and crashes; retries suit real services."""

from __future__ import annotations

import asyncio
import http.client
import socket
import ssl
import sys
import threading
from contextlib import suppress
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import httpx
import pytest
import requests

import forked
from programs import workflow_crashing
from programs.workflow_crashing import Alerts
from unanimity import ConfigError, CoordinationService, durable, sync
from unanimity._base.outages import is_outage
from unanimity._workflows.worker.service_workflows import SETTINGS
from unanimity.testing import memory_service, skip_time
from waiting import until
from workflow_journals import NewService, next_due, on_journal, on_one_journal  # noqa: F401

HOUR = 3600
CRASHES_MAX = 5
HOURLY = durable.Backoff(HOUR, 1, HOUR)
calls: list[Any] = []


@pytest.fixture(autouse=True)
def _no_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    calls.clear()
    # `next_due` and `skip_time` see only the runs that are in memory.
    monkeypatch.setitem(SETTINGS, "run_idle_seconds", 3600)


def run(scenario: Any) -> None:
    asyncio.run(asyncio.wait_for(scenario, 120))


def calling(step: Any) -> Any:
    @durable.workflow(name="job")
    async def job() -> Any:
        return await step()

    return job


# ---- back-off ------------------------------------------------------------------------------------


def test_delays_grow_to_the_limit_with_jitter() -> None:
    @durable.step(name="busy", max_retries=5, backoff=durable.Backoff(HOUR, 3, 20 * HOUR))
    async def busy() -> None:
        calls.append(service._workflows.runs.time() / 1e6 / HOUR)
        if len(calls) == 6:
            raise durable.RetryAfter(timedelta(hours=2))
        if len(calls) < 6:
            raise RuntimeError("not yet")

    service = memory_service(workflows=[calling(busy)])

    async def main() -> None:
        async with service:
            started = await service.start_workflow("job")
            await skip_time(service, 100 * HOUR)
            await started.result()
            (step,) = (await started.describe()).steps
            assert (step.attempts, len(step.errors), step.error) == (7, 6, None)

    run(main())
    *delays, requested = (after - before for before, after in pairwise(calls))
    shares = [delay / bound for delay, bound in zip(delays, (1, 3, 9, 20, 20), strict=True)]
    assert all(0.5 <= share <= 1.02 for share in shares) and max(shares) - min(shares) > 0.001
    assert 2 <= requested <= 2.02


@pytest.mark.parametrize(
    "options", [{"factor": 0.5}, {"first_seconds": -1}, {"max_seconds": 0.5}, {"factor": "2"}]
)
def test_an_invalid_backoff_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=f"{next(iter(options))} must be"):
        durable.Backoff(**options)


def test_the_default_retries_span_seconds_and_no_delay_follows_the_last() -> None:
    @durable.step(name="flaky by default")
    async def flaky() -> None:
        calls.append(service._workflows.runs.time() / 1e6)
        raise RuntimeError("not yet")

    service = memory_service(workflows=[calling(flaky)])

    async def main() -> None:
        async with service:
            started = await service.start_workflow("job")
            await skip_time(service, HOUR)
            with pytest.raises(RuntimeError, match="not yet"):
                await started.result()
            assert await next_due(service) is None

    run(main())
    assert len(calls) == 4 and calls[-1] - calls[0] >= 3.5


@on_one_journal
def test_a_restart_resets_neither_the_count_nor_the_delay(on_journal: NewService) -> None:  # noqa: F811
    @durable.step(name="rate limited", max_retries=1, backoff=HOURLY)
    async def limited() -> None:
        calls.append("called")
        raise durable.RetryAfter(HOUR) if len(calls) == 2 else RuntimeError("busy")

    async def main() -> None:
        async with on_journal(workflows=[calling(limited)]) as service:
            await service.start_workflow("job", id="job")
            due = await next_due(service)
        async with on_journal(workflows=[calling(limited)]) as service:
            assert (await next_due(service), len(calls)) == (due, 1)
            await skip_time(service, HOUR)
            await skip_time(service, 2 * HOUR)
            with pytest.raises(RuntimeError, match="busy"):
                await service.get_workflow("job").result()
        assert len(calls) == 3

    run(main())


def test_retry_after_uses_up_no_retry_in_any_kind_of_call(tmp_path: Path) -> None:
    def throttled(name: str) -> None:
        calls.append(name)
        if calls.count(name) <= 20:
            raise sync.durable.RetryAfter(HOUR)

    @sync.durable.step(max_retries=0, compensation=lambda: throttled("compensation"))
    def book() -> None:
        throttled("step")

    @sync.durable.transaction()
    def write(tx: Any) -> None:
        throttled("transaction")

    @sync.durable.workflow
    def trip() -> None:
        book()
        write()
        raise ValueError("no flight")

    async def main() -> None:
        async with memory_service(workflows=[trip]) as service:
            started = await service.start_workflow(trip)
            await skip_time(service, 100 * HOUR)
            with pytest.raises(ValueError, match="no flight"):
                await started.result()

    run(main())
    assert calls == ["step"] * 21 + ["transaction"] * 21 + ["compensation"] * 21


@pytest.mark.parametrize("by", ["cancel", "abort after the pivot"])
def test_ending_a_run_ends_the_delay(by: str) -> None:
    @durable.step(name="pay first", pivot=by != "cancel")
    async def pay() -> None:
        pass

    @durable.step(name="come back later")
    async def later() -> None:
        calls.append("called")
        raise durable.RetryAfter(HOUR)

    @durable.workflow
    async def order() -> None:
        await pay()
        await later()

    async def main() -> None:
        async with memory_service(workflows=[order]) as service:
            started = await service.start_workflow(order)
            await next_due(service)
            await (
                started.cancel() if by == "cancel" else service.abort_coordination(started.id, by)
            )
            with pytest.raises(durable.WorkflowCancelled):
                await started.result()

    run(main())
    assert calls == ["called"]


# ---- outages -------------------------------------------------------------------------------------


def error_of(get: Any, response: bytes) -> Exception:
    """Return what a client raises when the server sends this and closes the connection."""

    def serve() -> None:
        connection, _ = server.accept()
        with connection:
            connection.recv(65536)
            connection.sendall(response)

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve)
        thread.start()
        with pytest.raises(Exception) as raised:
            get(f"http://127.0.0.1:{server.getsockname()[1]}/")
        thread.join()
    return raised.value


def by_requests(url: str) -> None:
    with requests.Session() as session:
        session.trust_env = False
        session.get(url, timeout=60)


def by_httpx(url: str) -> None:
    httpx.get(url, trust_env=False, timeout=60)


@pytest.mark.parametrize("get", [by_requests, by_httpx])
def test_a_dropped_connection_is_an_outage_and_a_malformed_response_is_not(get: Any) -> None:
    assert is_outage(error_of(get, b""))
    assert is_outage(error_of(get, b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart"))
    assert not is_outage(error_of(get, b"SSH-2.0\r\n\r\n"))


def test_an_untrusted_certificate_is_not_an_outage() -> None:
    error = httpx.ConnectError("certificate verify failed")
    error.__cause__ = ssl.SSLCertVerificationError()
    assert not is_outage(error)


def test_the_outages_of_boto3_are_recognized() -> None:
    import boto3
    from botocore.config import Config

    def get(url: str) -> None:
        keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test"}
        config = Config(retries={"total_max_attempts": 1}, proxies={}, region_name="us-east-1")
        boto3.client("s3", endpoint_url=url, config=config, **keys).get_object(Bucket="b", Key="k")

    assert is_outage(error_of(get, b""))
    for status, expected in ((503, True), (429, True), (403, False)):
        response = f"HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n".encode()
        assert is_outage(error_of(get, response)) is expected


@pytest.mark.parametrize("is_past_pivot", [False, True])
def test_an_outage_that_the_engine_does_not_know_uses_up_no_retry(is_past_pivot: bool) -> None:
    @durable.step(name="charge first", pivot=is_past_pivot)
    async def charge() -> None:
        pass

    @durable.step(name="download")
    async def download() -> int:
        calls.append("called")
        if len(calls) <= 4:
            raise http.client.IncompleteRead(b"part")
        return len(calls)

    @durable.workflow
    async def report() -> int:
        await charge()
        return await download()

    async def main() -> None:
        async with memory_service(workflows=[report]) as service:
            assert await (await service.start_workflow(report)).result() == 5

    run(main())


# ---- programming errors and crashes --------------------------------------------------------------


def texting(is_fixed: bool) -> Any:
    async def broken() -> Any:
        calls.append("sent")
        return {"data": None}["data"]["id"]  # type: ignore[index]

    async def fixed() -> Any:
        return "fixed"

    return calling(durable.step(name="text", max_retries=0)(fixed if is_fixed else broken))


@pytest.mark.sampled(every=3)
def test_a_step_with_a_bug_is_not_repeated_by_the_same_code(on_journal: NewService) -> None:  # noqa: F811
    async def park(*, asks_for_retry: bool = False) -> None:
        alerts = Alerts()
        async with on_journal(workflows=[texting(False)], alerting_service=alerts) as service:
            started = await service.start_workflow("job", id="job")
            await until(lambda: any("TypeError" in alert for alert in alerts))
            if asks_for_retry:
                assert calls == ["sent"]
                await started.send("unanimity.retry")
                await until(lambda: len(calls) == 2)
                await next_due(service)

    async def main() -> None:
        await park()
        await park(asks_for_retry=True)
        await park()
        assert calls == ["sent"] * 2
        async with on_journal(workflows=[texting(True)]) as service:
            assert await service.get_workflow("job").result() == "fixed"

    run(main())


def test_shutdowns_are_not_crashes(tmp_path: Path) -> None:
    @durable.step(name="train")
    async def train() -> None:
        calls.append("called")
        if len(calls) <= CRASHES_MAX + 1:
            await asyncio.Event().wait()

    async def live(count: int) -> None:
        service = CoordinationService({}, journal=tmp_path / "j.db", workflows=[calling(train)])
        started = await service.start_workflow("job", id="job")
        await until(lambda: len(calls) == count)
        if count > CRASHES_MAX + 1:
            await started.result()
        with suppress(asyncio.TimeoutError):
            await service.close(0)

    for count in range(1, CRASHES_MAX + 3):
        run(live(count))


LONG = pytest.mark.long


@pytest.mark.long
@pytest.mark.parametrize(
    "kind",
    ["step", pytest.param("transaction", marks=LONG), pytest.param("compensation", marks=LONG)],
)
def test_a_call_that_kills_its_process_is_parked_and_its_neighbor_finishes(
    kind: str, tmp_path: Path
) -> None:
    command = [sys.executable, workflow_crashing.__file__, "journal.db", kind]
    ended = forked.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240)
    assert ended.stdout.endswith(f"deaths: {CRASHES_MAX}\ncompleted\n"), ended.stderr
    assert "died 5 times" in ended.stdout and "resize" not in ended.stdout
