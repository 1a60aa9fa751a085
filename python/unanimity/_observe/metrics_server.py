"""An HTTP server for Prometheus that serves only GET /metrics.

It is built on `_runtime.http_server`. A service's control endpoint also serves /metrics.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from types import TracebackType

from .._base.arguments import check_synchronous
from .._base.log import logger
from .._base.module_names import keep_module_name
from .._exceptions import ConfigError
from .._runtime.http_server import HttpServer, Request, Response

_logger = logger("unanimity.metrics")

_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class MetricsServer:
    """The HTTP server that `PrometheusMetrics.serve` starts, from which Prometheus reads metrics.

    It serves the metrics at `url` until you call `close()`, or until its `with` block exits.

    Examples:
        >>> from urllib.request import urlopen
        >>> metrics = PrometheusMetrics()
        >>> metrics.increment_counter("orders_total")
        >>> with metrics.serve(port=0) as server:         # 0: any free port
        ...     urlopen(server.url).status
        200
    """

    def __init__(self, render: Callable[[], str], host: str, port: int) -> None:
        """Serve from a background thread. Raises ConfigError if the port cannot be bound."""
        check_synchronous(render, "render")
        self._render = render
        listener = listen(host, port, "metrics")
        self.host: str = host
        self.port: int = listener.getsockname()[1]
        self._is_closed = False
        self._server = HttpServer(listener, self._answer, name="unanimity-metrics")

    @property
    def url(self) -> str:
        """The address at which the metrics are served, such as "http://127.0.0.1:9464/metrics"."""
        return f"{address_of(self.host, self.port)}/metrics"

    def close(self) -> None:
        """Stop serving metrics, and wait for the server's background thread to exit.

        The port is closed. It is safe to call this method more than once.
        """
        self._is_closed = True
        self._server.close()

    def __enter__(self) -> MetricsServer:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"MetricsServer({self.url!r}{', closed' if self._is_closed else ''})"

    def _answer(self, request: Request) -> Response:
        if request.path != "/metrics":
            return Response(404, "the metrics are at /metrics\n")
        return metrics_response(request, self._render)


def metrics_response(request: Request, render: Callable[[], str]) -> Response:
    """Respond to a request for /metrics."""
    if request.method not in ("GET", "HEAD"):
        return Response(405, "use GET\n", headers=(("Allow", "GET, HEAD"),))
    try:
        return Response(200, render(), _TYPE)
    except Exception:
        _logger.exception("failed to render the metrics")
        return Response(500, "failed to render the metrics; see the log\n")


def address_of(host: str, port: int) -> str:
    """Return the URL of a server, without a path."""
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def listen(host: object, port: object, what: str) -> socket.socket:
    """Listen on an address. On failure, raises a ConfigError that mentions `what`."""
    if not isinstance(host, str):
        raise TypeError(f"host must be a str, got {type(host).__name__}")
    if isinstance(port, bool) or not isinstance(port, int):
        raise TypeError(f"port must be an int, got {type(port).__name__}")
    if not 0 <= port <= 65_535:
        raise ConfigError(f"port must be between 0 and 65535, got {port}")
    try:
        family = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server((host, port), family=family)
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"{what} cannot be served at {host}:{port}: {error}",
            hint="use another port, or port=0 to pick a free one",
        ) from error


keep_module_name(__name__)
