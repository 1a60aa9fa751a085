"""The metrics server responds to /metrics, regardless of what other clients do."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator

import pytest

from operating.metric_readings import Reading
from unanimity import ConfigError, MetricsServer, PrometheusMetrics


@pytest.fixture
def metrics() -> PrometheusMetrics:
    """A collector with one counter."""
    made = PrometheusMetrics()
    made.increment_counter("asked_total", 3)
    return made


@pytest.fixture
def server(metrics: PrometheusMetrics) -> Iterator[MetricsServer]:
    """The collector's server, on a free port."""
    with metrics.serve(port=0) as server:
        yield server


def get(url: str) -> str:
    with urllib.request.urlopen(url, timeout=30) as answer:
        assert answer.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
        text: str = answer.read().decode()
    return text


def say(server: MetricsServer, words: bytes) -> bytes:
    """Send raw bytes, and return everything that the server sends before it closes."""
    with socket.create_connection((server.host, server.port), timeout=30) as sock:
        sock.sendall(words)
        return b"".join(iter(lambda: sock.recv(65_536), b""))


def test_the_server_returns_current_values(
    metrics: PrometheusMetrics, server: MetricsServer
) -> None:
    assert server.url == f"http://127.0.0.1:{server.port}/metrics"
    assert Reading(get(server.url)).value("asked_total") == 3
    metrics.increment_counter("asked_total")
    assert Reading(get(server.url + "?name[]=x")).value("asked_total") == 4


def test_other_requests_are_rejected(server: MetricsServer) -> None:
    with pytest.raises(urllib.error.HTTPError) as raised:
        get(f"http://127.0.0.1:{server.port}/")
    with raised.value as error:
        assert (error.code, error.read()) == (404, b"the metrics are at /metrics\n")
    assert say(server, b"POST /metrics HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 405 ")
    assert say(server, b"nonsense\r\n\r\n").startswith(b"HTTP/1.1 400 ")
    assert say(server, b"\0" * 9_000).startswith(b"HTTP/1.1 431 ")
    head, _, body = say(server, b"HEAD /metrics HTTP/1.1\r\n\r\n").partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 ") and body == b""


def test_a_request_may_come_in_pieces(server: MetricsServer) -> None:
    with socket.create_connection((server.host, server.port), timeout=30) as sock:
        for piece in (b"GET /met", b"rics HT", b"TP/1.1\r\nHost: x\r\n", b"\r\n"):
            sock.sendall(piece)
        assert sock.recv(15) == b"HTTP/1.1 200 OK"


def test_idle_connections_block_no_others(server: MetricsServer) -> None:
    silent = [socket.create_connection((server.host, server.port)) for _ in range(200)]
    try:
        assert "asked_total 3" in get(server.url)
    finally:
        for sock in silent:
            sock.close()
    assert "asked_total 3" in get(server.url)


def test_a_slow_reader_receives_a_long_text_completely(
    metrics: PrometheusMetrics, server: MetricsServer
) -> None:
    for name in ("wide", "wider", "widest", "more"):
        for number in range(1_000):
            metrics.set_gauge(name, number, labels={"x": "y" * 900 + str(number)})
    with socket.create_connection((server.host, server.port), timeout=30) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        sock.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
        assert "asked_total 3" in get(server.url), "others are answered meanwhile"
        came = b"".join(iter(lambda: sock.recv(10_000), b""))
    assert came.count(b'="yyy') == 4_000 and came.endswith(b"\n")


def test_a_failing_collector_causes_status_500(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Broken(PrometheusMetrics):
        def render(self) -> str:
            raise ZeroDivisionError("broken")

    with Broken().serve(port=0) as server:
        answer = say(server, b"GET /metrics HTTP/1.1\r\n\r\n")
    assert answer.startswith(b"HTTP/1.1 500 ")
    assert [record.getMessage() for record in caplog.records] == ["failed to render the metrics"]


def test_a_port_in_use_is_reported_and_is_free_after_close(metrics: PrometheusMetrics) -> None:
    server = metrics.serve(port=0)
    with pytest.raises(ConfigError, match=f"cannot be served at 127.0.0.1:{server.port}: ") as at:
        metrics.serve(port=server.port)
    assert at.value.hint == "use another port, or port=0 to pick a free one"
    server.close()
    server.close()
    assert "closed" in repr(server)
    metrics.serve(port=server.port).close()


@pytest.mark.parametrize(
    ("host", "port", "error"),
    [
        ("127.0.0.1", 70_000, ConfigError),
        ("127.0.0.1", -1, ConfigError),
        ("127.0.0.1", "9464", TypeError),
        ("127.0.0.1", True, TypeError),
        (None, 0, TypeError),
    ],
)
def test_an_unusable_address_is_rejected(
    metrics: PrometheusMetrics, host: str, port: int, error: type[Exception]
) -> None:
    with pytest.raises(error):
        metrics.serve(host, port)


@pytest.mark.parametrize(
    ("function", "error"),
    [
        ("getaddrinfo", socket.gaierror(socket.EAI_NONAME, "the host is unknown")),
        ("create_server", OSError(errno.EADDRNOTAVAIL, "the address is not assigned")),
    ],
)
def test_an_address_that_the_system_rejects_is_reported(
    metrics: PrometheusMetrics, monkeypatch: pytest.MonkeyPatch, function: str, error: OSError
) -> None:
    # Provoking these errors would query a name server, or bind an address of another network.
    def fail(*_: object, **__: object) -> None:
        raise error

    monkeypatch.setattr(socket, function, fail)
    with pytest.raises(ConfigError) as caught:
        metrics.serve("127.0.0.1", 0)
    assert f"metrics cannot be served at 127.0.0.1:0: {error}" in str(caught.value)


def test_a_forked_child_leaves_the_port_to_its_parent(
    metrics: PrometheusMetrics, server: MetricsServer
) -> None:
    child = os.fork()
    if child == 0:
        server.close()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert "asked_total 3" in get(server.url)


def test_a_program_exits_cleanly_with_an_open_server() -> None:
    script = (
        "import urllib.request\n"
        "from unanimity import PrometheusMetrics\n"
        "server = PrometheusMetrics().serve(port=0)\n"
        "print(urllib.request.urlopen(server.url).status)\n"
    )
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", script],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "200\n", "")
