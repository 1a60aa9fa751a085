"""Handles requests to a control endpoint: probes, metrics, the command line and the console.

Probes and metrics are served on the server's own thread. Other requests may wait for the event loop
or a disk, so they run in a thread pool, which shuts down with the endpoint. Invariant: a hung
request delays neither the event loop nor a probe.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, cast

from ..._base.journal_address import shown_journal
from ..._base.log import logger
from ..._base.paths import is_dir
from ..._coordination.internals import Internals
from ..._exceptions import ServiceClosed, UnanimityError
from ..._observe.health import problems_in
from ..._observe.metrics_server import metrics_response
from ..._observe.prometheus import PrometheusMetrics, reads_engine
from ..._runtime.http_server import Pending, Request, Response
from ..._runtime.threads import Threads
from . import api
from .readiness import problems_of, warnings_of

if TYPE_CHECKING:
    from ..._backends.consensus.raft import RaftConsensusService
    from ..._governance.service import AuditedService
    from .deployment import Deployment
    from .service_reader import ServiceReader

_logger = logger("unanimity.control")

Pages = Callable[[Request], Response]
"""Serves the pages of a console."""

_THREADS = 4
# The longest that one iteration of a healthy event loop may take. Kubernetes' default probe timeout
# is one second.
_LOOP_SECONDS = 5.0


@dataclass(eq=False)
class Handler:
    """The request handler of one service or node."""

    loop: asyncio.AbstractEventLoop
    problems: Callable[[], list[str]]
    """Returns the reasons why it is not ready (empty if it is ready)."""
    restart_reason: Callable[[], str | None]
    """Returns why the process must be restarted, or None."""
    metrics: Callable[[], str]
    reader: ServiceReader | None
    """None for a node, which has no journal."""
    pages: Pages
    warnings: Callable[[], list[str]] = list
    """Returns the unavailable dependencies that do not make it unready."""
    _threads: Threads = field(default_factory=lambda: Threads(_THREADS, "unanimity-console"))

    def __call__(self, request: Request) -> Response | Pending:
        """Respond to a request, either immediately or through a `Pending`."""
        if request.path == "/live":
            return self._liveness()
        if request.path == "/ready":
            problems = self.problems()
            lines = [*(problems or ["ready"]), *(f"warning: {it}" for it in self.warnings())]
            return Response(503 if problems else 200, "\n".join([*lines, ""]))
        if request.path == "/metrics":
            return metrics_response(request, self.metrics)
        if request.path.startswith(api.PREFIX):
            reader = self.reader
            if reader is None:
                return Response(
                    404,
                    "this is a cluster node, which does not run coordinations; send this "
                    "request to a service\n",
                )
            return respond_in_thread(self._threads, lambda: api.answer(reader, request))
        return respond_in_thread(self._threads, lambda: self.pages(request))

    def close(self) -> None:
        """Stop the thread pool, abandoning any requests that are still running."""
        self._threads.shutdown(cancel_futures=True)

    def _liveness(self) -> Response | Pending:
        """Respond to the liveness probe once the event loop has run a callback."""
        reason = self.restart_reason()
        if reason is not None:
            return Response(503, f"restart the process: {reason}\n")
        pending = Pending(
            lambda _: Response(200, "live\n"),
            seconds=_LOOP_SECONDS,
            late=Response(503, f"the event loop has been blocked for {_LOOP_SECONDS:g} s\n"),
        )
        try:
            self.loop.call_soon_threadsafe(pending.complete, None)
        except RuntimeError:
            return Response(503, "the event loop is closed\n")
        return pending


def respond_in_thread(threads: Threads, answer: Callable[[], Response]) -> Pending:
    """Run `answer` in the thread pool, and respond with its result."""
    pending = Pending(lambda found: found)

    def work() -> None:
        try:
            pending.complete(answer())
        except UnanimityError as error:
            pending.complete(Response(503, f"{error}\n"))
        except Exception:
            _logger.exception("failed to handle a request")
            pending.complete(Response(500, "internal error; see the log for details\n"))

    try:
        threads.submit(work)
    except RuntimeError:
        pending.complete(Response(503, "the process is shutting down\n"))
    return pending


def handler_of_service(
    service_ref: weakref.ref[AuditedService],
    loop: asyncio.AbstractEventLoop,
    make_pages: Callable[[Deployment], Pages],
) -> Handler:
    """Create the handler of a service."""
    service = service_ref()
    assert service is not None, "the endpoint closes with its service"
    collector = service.metrics
    if not reads_engine(collector):
        collector = PrometheusMetrics()
        collector.watch(service)
    source = source_of(service, loop)
    reader = cast("ServiceReader", source.reader)
    return Handler(
        loop,
        problems=lambda: problems_of(service_ref()),
        # The probe needs no token, so it omits the errors.
        warnings=lambda: [f"{it.subject} is unavailable" for it in warnings_of(service_ref())],
        restart_reason=lambda: restart_reason(service_ref()),
        metrics=collector.render,
        reader=reader,
        pages=make_pages(source),
    )


def source_of(service: AuditedService, loop: asyncio.AbstractEventLoop) -> Deployment:
    """Return the deployment of a service, which reads the journal through that service."""
    from .deployment import Deployment
    from .service_reader import ServiceReader

    where = Internals(service).journal_location()
    options = () if where is None else (("journal", shown_journal(where)),)
    journal, folders = (None, (where,)) if where and is_dir(where) else (where, ())
    return Deployment(journal, folders, opened=ServiceReader(service, loop), options=options)


def restart_reason(service: AuditedService | None) -> str | None:
    """Return why the service's process must be restarted, or None."""
    coordinator = (
        None if service is None or Internals(service).is_closed else Internals(service).coordinator
    )
    # ServiceClosed is raised until the journal is open; there is nothing to restart yet.
    with suppress(ServiceClosed):
        return None if coordinator is None else coordinator.needs_restart()
    return None


def handler_of_node(
    node: RaftConsensusService, loop: asyncio.AbstractEventLoop, pages: Pages
) -> Handler:
    """Create the handler of a node that runs without a service."""
    collector = PrometheusMetrics()
    collector.watch(node)

    def problems() -> list[str]:
        if (why := stop_reason()) is not None:
            return [why]
        found = [str(it) for it in problems_in(node._native.numbers())]
        # A node that has just started does not know the leader yet, so it is not ready either.
        return found if found or node.leader_id is not None else ["no leader is known"]

    def stop_reason() -> str | None:
        return (
            "the node has stopped; see its log for the cause" if node.state == "shutdown" else None
        )

    return Handler(
        loop,
        problems=problems,
        restart_reason=stop_reason,
        metrics=collector.render,
        reader=None,
        pages=pages,
    )
