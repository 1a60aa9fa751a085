"""Serves the probes and metrics of `unanimity worker`, by combining those of its processes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from http.client import HTTPConnection, HTTPException

from .._base.contexts import contextmanager
from .._observe.metrics_server import address_of, listen, metrics_response
from .._operate.control.endpoint import parse_listen
from .._operate.control.handler import respond_in_thread
from .._runtime.http_server import HttpServer, Pending, Request, Response
from .._runtime.threads import Threads

__all__ = ["PATHS", "serve_probes"]

PATHS = ("/live", "/ready", "/metrics")
# A process reports a blocked event loop after five seconds.
_TIMEOUT_SECONDS = 8.0
_SAMPLE = re.compile(r"([^{ ]+)(?:\{(.*)\})?( [^}]*)")


@contextmanager
def serve_probes(address: str, ports: Callable[[], list[int | None]]) -> Iterator[str]:
    """Serve an address, and yield its URL. A process that is starting has no port."""
    host, port = parse_listen(address, "--listen")
    listener, threads = listen(host, port, "the probes"), Threads(4, "unanimity-probes")
    url = address_of(host, listener.getsockname()[1])

    def handle(request: Request) -> Response | Pending:
        if request.path not in PATHS:
            return Response(404, f"a worker serves {', '.join(PATHS)}\n")
        return respond_in_thread(threads, lambda: _combined(request, ports()))

    server = HttpServer(listener, handle, name="unanimity-probes")
    try:
        yield url
    finally:
        server.close()
        threads.shutdown(cancel_futures=True)


def _ask(port: int | None, path: str) -> tuple[int, str]:
    # A process that is being replaced is no reason to restart the others.
    absent = (200 if path == "/live" else 503), "it is not running"
    if port is None:
        return absent
    connection = HTTPConnection("127.0.0.1", port, timeout=_TIMEOUT_SECONDS)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except TimeoutError:
        return 503, "it is not responding"
    except (OSError, HTTPException):
        return absent
    finally:
        connection.close()


def _combined(request: Request, ports: list[int | None]) -> Response:
    answers = {number: _ask(port, request.path) for number, port in enumerate(ports, 1)}
    if request.path == "/metrics":
        texts = {number: text for number, (status, text) in answers.items() if status == 200}
        return metrics_response(request, lambda: _merged(texts))
    problems = [
        f"process {n}: {text.strip()}\n" for n, (code, text) in answers.items() if code != 200
    ]
    if problems:
        return Response(503, "".join(problems))
    # The lines after the first name the dependencies that are unavailable.
    warnings = dict.fromkeys(it for _, text in answers.values() for it in text.splitlines()[1:])
    return Response(200, "\n".join([request.path[1:], *warnings, ""]))


def _merged(texts: dict[int, str]) -> str:
    """Label the samples of each process, and keep those of one metric together."""
    families: dict[str, dict[str, None]] = {}
    for number, text in texts.items():
        lines = families.setdefault("", {})
        for line in text.split("\n"):
            if line.startswith(("# HELP ", "# TYPE ")):
                lines = families.setdefault(line.split()[2], {})
                lines[line] = None
            elif (sample := _SAMPLE.fullmatch(line)) is not None:
                name, labels, value = sample.groups()
                lines[f'{name}{{process="{number}"{"," + labels if labels else ""}}}{value}'] = None
    return "".join(f"{line}\n" for lines in families.values() for line in lines)
