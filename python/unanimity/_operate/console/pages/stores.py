"""The pages for stores and for the nodes of a cluster."""

from __future__ import annotations

import asyncio
import concurrent.futures
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from ...._backends.consensus.views import ClusterStatus
from ...._base.formatting import duration
from ...._base.workflow_names import INBOX_STORE, workflows_in
from ...._exceptions import InvalidRequest, UnanimityError
from ...._observe.health import PROBE_SECONDS
from ...._observe.history.streams import ProjectionRecord
from ...._runtime.http_server import Request, Response
from ...._views.model import Facts, Table, Trouble
from ..html.actions import actions, pause, resume
from ..html.frame import HEADERS, HTML, Frame, asset, document, notice, page, section
from ..html.markup import Markup, facts, pill, sentence, table, tag

if TYPE_CHECKING:
    from ...._backends.consensus.raft import RaftConsensusService
    from ...control.deployment import Service
    from ..router import PageContext

_HEADERS = ("store", "kind", "state", "calls", "failed", "mean", "99% within")
_NO_SERVICE = (
    "No service run by this user on this machine is responding. Stores are shown only while a "
    "service is running."
)
_TIMEOUT_SECONDS = 10.0


def stores(context: PageContext, frame: Frame) -> Response:
    """Show the stores of each running service, with call statistics."""
    services = context.source.services()
    projections = _projections(context)
    parts: list[object] = []
    known: dict[str, str | None] = {}
    for owner, service in services.items():
        try:
            parts.append(_of_service(context, owner, service, known))
        except UnanimityError as error:
            parts.append(notice(str(error), is_bad=True))
    if not services:
        return page(frame, "/stores", "Stores", tag("p", _NO_SERVICE, class_="note"), projections)
    paused = [
        tag("p", tag("b", store), f" is paused: {reason}")
        for store, reason in known.items()
        if reason
    ]
    buttons = actions(
        pause(store) if reason is None else resume(store)
        for store, reason in sorted(known.items())
        if reason is not None or not (workflows_in([store]) or store == INBOX_STORE)
    )
    advice = "To hold back the runs of a workflow, pause its queue on the Workflows page."
    notes = [tag("p", advice, class_="note")] if workflows_in(known) else []
    parts.append(projections)
    parts.append(section("Maintenance", paused, buttons, notes))
    return page(frame, "/stores", "Stores", parts)


def _projections(context: PageContext) -> Markup | None:
    try:
        records = [ProjectionRecord(*row) for row in context.reader.projections()]
    except InvalidRequest:
        # The journal has no tables for events.
        return None
    rows = [(tag("b", it.store_name), it.position, it.lag, it.error_message) for it in records]
    listed = table(("store", "position", "lag", "last error"), rows, "")
    return section("Projections", listed) if rows else None


def _of_service(
    context: PageContext, owner: str, service: Service, known: dict[str, str | None]
) -> Markup:
    rows, down = [], {it.name: it for it in context.problems if it.part == "store"}
    problems = []
    for one in service.stores():
        reason = one["paused"]
        known[one["store"]] = known.get(one["store"]) or reason
        if (problem := down.get(one["store"])) is not None:
            problems.append(notice(sentence(str(problem)), is_bad=True))
        state = "in use" if problem is None else pill(Trouble("unavailable"))
        rows.append(
            (
                tag("b", one["store"]),
                one["kind"],
                pill("paused") if reason else state,
                one["calls"],
                one["failures"],
                *map(_milliseconds, (one["mean_ms"], one["p99_ms"])),
            )
        )
    process = context.status["processes"].get(owner, f"instance {owner}")
    listed = table(_HEADERS, rows, "This service has no stores.")
    return section(process.capitalize(), problems, listed)


def _milliseconds(value: float | None) -> str:
    return "-" if value is None else duration(timedelta(milliseconds=value))


def nodes(context: PageContext, frame: Frame) -> Response:
    """Show the cluster as seen by a service on this machine, and the journal's processes."""
    status = context.status
    rows = [(name, id) for id, name in sorted(context.source.service_processes().items())]
    processes = table(("process", "instance"), rows, "No service has the journal open.")
    about = [("journal", status["location"]), ("backend", status["engine"])]
    about.append(("schema", str(status["schema"])))
    parts = [section("Processes", processes), section("Journal", facts(about))]
    # The page for stores has theirs.
    problems = [it for it in context.problems if it.part != "store"]
    notices = [notice(sentence(str(it)), is_bad=True) for it in problems]
    for service in context.source.services().values():
        found = service.nodes()
        if found is not None:
            return page(frame, "/nodes", "Nodes", notices, cluster(found), parts)
    return page(frame, "/nodes", "Nodes", notices, parts)


def cluster(status: dict[str, Any], *, shows_problems: bool = False) -> list[Markup]:
    """Render a cluster as seen by one of its nodes."""
    parts = []
    for part in ClusterStatus(status)._view().sections:
        if isinstance(part, Facts):
            rows = [(name, it) for name, it in part.rows if shows_problems or name != "problem"]
            plain = [(name, str(it) if isinstance(it, Trouble) else it) for name, it in rows]
            parts.append(section("This node", facts(plain)))
        elif isinstance(part, Table):
            members = table(part.columns, part.rows, "The cluster has no members.")
            parts.append(section("Members", members))
    return parts


def node_page(
    node: RaftConsensusService, loop: asyncio.AbstractEventLoop, request: Request
) -> Response:
    """Serve a node's only page, which shows its view of the cluster."""
    if (found := asset(request.path)) is not None:
        return found
    if request.path != "/" or request.method not in ("GET", "HEAD"):
        return Response(404, "a node serves only one page, at /\n")
    result = asyncio.run_coroutine_threadsafe(node._status_of_all(PROBE_SECONDS), loop)
    try:
        parts = cluster(dict(result.result(_TIMEOUT_SECONDS)), shows_problems=True)
    except (UnanimityError, concurrent.futures.TimeoutError) as error:
        parts = [notice(str(error) or "the node is not responding", is_bad=True)]
    title = f"Node {node.node_id}"
    body = tag("main", tag("h1", title), parts, id="main", data_live=True)
    return Response(200, document(title, body), HTML, HEADERS)
