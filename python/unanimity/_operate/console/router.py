"""Routes console requests to a page, or to the action of a button.

Invariants: a GET changes nothing; every change has a reason, and the next page shows its result.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, unquote

from ..._base import erasures
from ..._base.forks import cached_property
from ..._base.formatting import count_of, is_blank
from ..._exceptions import InvalidRequest, UnanimityError
from ..._observe.health import Problem
from ..._observe.history.census import RUN_STATES, Census
from ..._observe.history.disk_space import full_disk
from ..._observe.history.operators import signed
from ..._runtime.http_server import Request, Response
from .access import form_fields
from .html.actions import WITHOUT_REASON, FormError, limits_in, message_in
from .html.frame import Frame, asset, notice, page
from .html.markup import Visit, here, tag, url_of, visit
from .page_cache import PageCache
from .pages import (
    coordinations,
    drafts,
    jobs,
    locks,
    operators,
    overview,
    run_page,
    stores,
    workflows,
)
from .pages.open_work import OpenWorkView
from .pages.refused import RecentRejections

if TYPE_CHECKING:
    from ..control.deployment import Deployment

_REASON_CHARACTERS_MAX = 1_000
# The fields that are filled in by the user or the script, and so are not encoded twice.
_TYPED_FIELDS = ("reason", "by", "key", "topic", "value", "new_id", "from_step")
_PAGES_OF_OPEN_WORK = ("/", "/stuck")
_COUNT_SECONDS = 10.0
_CONFIRMATIONS_MAX = 100
# Another process can erase a draft at any time.
_UNCACHED_PAGES = ("/drafts", "/draft")

Query = Mapping[str, str]
_Action = Callable[["Deployment", Mapping[str, str], str], tuple[str, str]]


class PageContext:
    """The data for one page, loaded lazily."""

    def __init__(
        self,
        source: Deployment,
        query: Query,
        census: Census,
        jobs: jobs.Jobs,
        etag: str | None = None,
    ) -> None:
        """`census` counts runs only for the overview. Nothing else is read yet.

        `etag` identifies the version that the browser is showing, and is None unless this is an
        automatic refresh.
        """
        self.source = source.fresh(census.status)
        self.reader = source.reader
        self.query = query
        self.census, self.status = census, census.status
        self.jobs = jobs
        self.etag = etag

    @cached_property
    def alive(self) -> frozenset[str]:
        """The processes that can own a run, which excludes one that only reads the journal."""
        # A service that has just started may be missing from the status.
        known = frozenset((*self.status["instances_alive"], *self.source.services()))
        return known - {self.reader.instance()}

    @cached_property
    def store_names(self) -> set[str]:
        """The stores of the running services, to suggest in forms. Skips a silent service."""
        names: set[str] = set()
        for service in self.source.services().values():
            with suppress(UnanimityError):
                names.update(row["store"] for row in service.stores())
        return names

    @cached_property
    def open_work(self) -> OpenWorkView:
        """The open coordinations."""
        return OpenWorkView(self.source, self.census)

    @cached_property
    def problems(self) -> list[Problem]:
        """The dependencies that are unavailable."""
        return self.source.problems()

    @cached_property
    def refused(self) -> RecentRejections:
        """The requests that the running services rejected recently."""
        return RecentRejections(self.source.services().values())


class Console:
    """The console's pages for one source."""

    def __init__(self, source: Deployment) -> None:
        """Serve this source. Nothing is read yet."""
        self._source = source
        self._pages = PageCache()
        self._confirmations: dict[str, str] = {}
        """Confirmation messages of recent actions, for the pages that they redirect to."""
        self._jobs = jobs.Jobs()
        self._actions = {
            **_ACTIONS,
            **_SIGNED_BY_SERVICE,
            "/act/plan-rerun": self._jobs.plan_rerun,
            "/act/count-runs": self._jobs.count_runs,
            "/act/confirm-job": self._jobs.confirm,
            "/act/stop-job": self._jobs.stop,
        }
        self._erasures = erasures.count
        self._stuck = "", 0.0
        """The number of stuck coordinations (empty if none), and when that value expires."""

    def __call__(self, request: Request) -> Response:
        """Respond to a request with a page."""
        found = asset(request.path)
        if found is not None:
            return found
        visit.set(Visit(request.base, request.can_change))
        if self._erasures != erasures.count:
            self._erasures = erasures.count
            self._pages.forget()
            self._confirmations.clear()
            self._jobs.forget_finished()
        if request.method == "POST":
            answer = self._act(request)
            self._pages.forget()
            self._stuck = "", 0.0
            return answer
        if request.method not in ("GET", "HEAD"):
            return Response(405, "use GET or POST\n", headers=(("Allow", "GET, HEAD, POST"),))
        make = _PAGES.get(request.path)
        if make is None:
            return self._message_page(404, "Page not found", f"There is no page at {request.path}.")
        if request.path in _UNCACHED_PAGES:
            return self._page(request, make)
        return self._pages.answer(request, lambda: self._page(request, make))

    def _page(self, request: Request, make: Callable[[PageContext, Frame], Response]) -> Response:
        query = {name: given[-1] for name, given in parse_qs(request.query).items()}
        etag = request.headers.get("if-none-match", "") if "x-renew" in request.headers else None
        try:
            census = self._source.census([*RUN_STATES] if request.path == "/" else [])
            context = PageContext(self._source, query, census, self._jobs, etag)
            location = str(context.status["location"])
            count = self._count_stuck(context, is_exact=request.path in _PAGES_OF_OPEN_WORK)
            done = self._confirmations.get(query.get("done", ""))
            return make(context, Frame(location, count, full_disk(location), done))
        except UnanimityError as error:
            # The page refreshes itself, so that it shows when the outage is over.
            return self._message_page(503, "Data unavailable", str(error), is_live=True)

    def _count_stuck(self, context: PageContext, *, is_exact: bool) -> str:
        """Count the stuck coordinations. Unless `is_exact`, a cached count may be returned."""
        count, until = self._stuck
        if is_exact or time.monotonic() > until:
            stuck = len(context.open_work.stuck)
            count = context.open_work.shown(stuck) if stuck else ""
            self._stuck = count, time.monotonic() + _COUNT_SECONDS
        return count

    def _message_page(
        self, status: int, title: str, words: str, *, is_live: bool = False
    ) -> Response:
        content = notice(words, is_bad=True), tag("p", tag("a", "Overview", href="/"))
        return page(Frame(""), "", title, content, status=status, is_live=is_live)

    # ---- buttons ----------------------------------------------------------------------------

    def _act(self, request: Request) -> Response:
        """Run a form's action and redirect to the page that shows its result."""
        # Hidden values are encoded twice; see `actions`.
        fields = form_fields(request.body)
        reason = fields.get("reason", "").strip()[:_REASON_CHARACTERS_MAX]
        by = fields.get("by", "").strip() or "the console"
        act = self._actions.get(request.path)
        if act is None:
            return self._message_page(404, "Unknown action", "Nothing was changed.")
        if is_blank(reason) and request.path.removeprefix("/act/") not in WITHOUT_REASON:
            return self._message_page(
                400, "A reason is required", "Nothing was changed. Go back and enter a reason."
            )
        values = {
            name: value if name in _TYPED_FIELDS else unquote(value)
            for name, value in fields.items()
        }
        values["by"] = by
        try:
            is_signed = request.path not in _SIGNED_BY_SERVICE
            reason = signed(reason, by) if is_signed else reason
            location, done = act(self._source.fresh(), values, reason)
        except KeyError as missing:
            return self._message_page(
                400, "The form is incomplete", f"The field {missing} is missing."
            )
        except FormError as error:
            words = f"{error} Nothing was sent. Go back and correct it."
            return self._message_page(400, "The message is not valid", words)
        except UnanimityError as error:
            return self._message_page(409, "The action failed", str(error))
        return Response(
            303, "", headers=(("Location", here(self._with_confirmation(location, done))),)
        )

    def _with_confirmation(self, location: str, done: str) -> str:
        """Return the URL of a page that also shows the confirmation message `done`, if any."""
        if not done:
            return location
        # Keep the text on the server, so that a crafted link cannot put arbitrary text on the page.
        name = secrets.token_hex(8)
        self._confirmations[name] = done
        if len(self._confirmations) > _CONFIRMATIONS_MAX:
            del self._confirmations[next(iter(self._confirmations))]
        return f"{location}{'&' if '?' in location else '?'}done={name}"


# ---- actions: each returns the URL of the result page and a confirmation message ----------------


def _redrive(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    source.redrive(values["id"], values["operation"], reason)
    return url_of("/coordination", id=values["id"]), f"Retrying {values['operation']}"


def _redrive_all(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    count = source.redrive_all(values["store"], reason, values.get("cause"))
    if not count:
        return "/", "There was nothing left to retry; the steps have already been retried"
    return "/", f"Retrying {count_of(count, 'step')}"


def _resolve(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    source.resolve(values["id"], values["outcome"], reason)
    done = "The decision was recorded"
    if values["outcome"] == "retry":
        done = "The retry succeeded, and all stores agree"
    return url_of("/coordination", id=values["id"]), done


def _abort(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    source.abort(values["id"], reason)
    return url_of("/coordination", id=values["id"]), f"{values['id']} was aborted"


def _cancel_run(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    source.cancel_run(values["id"], reason)
    return url_of("/run", id=values["id"]), "The cancellation was requested"


def _retry_run(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    source.retry_run(values["id"], reason)
    return url_of("/run", id=values["id"]), "The retry was requested"


def _send(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    source.send(values["id"], *message_in(values), reason)
    return url_of("/run", id=values["id"]), "The message was sent"


def _schedule(
    command: str, source: Deployment, values: Mapping[str, str], reason: str
) -> tuple[str, str]:
    run_id = source.operator().change_schedule(values["schedule"], command, reason, values["by"])
    if run_id is not None:
        return url_of("/run", id=run_id), "The run was started"
    return "/workflows?show=schedules", f"{values['schedule']} was {command}d"


def _queue(
    action: str, source: Deployment, values: Mapping[str, str], reason: str
) -> tuple[str, str]:
    limits = limits_in(values) if action == "override" else {}
    queue = source.operator().change_queue(values["queue"], action, reason, values["by"], limits)
    return "/workflows?show=queues", f"The change of {queue.name} was recorded"


def _pause(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    source.pause(values["store"], reason, values["by"])
    return "/stores", f"{values['store']} is paused"


def _resume(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    if not any(source.resume(values["store"], reason, values["by"])):
        raise InvalidRequest(f"store {values['store']} is no longer paused")
    return "/stores", f"{values['store']} was resumed"


def _release(source: Deployment, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    count = source.release(values["holder"], reason)
    return "/waits", f"{count_of(count, 'lock')} released"


_ACTIONS: dict[str, _Action] = {
    "/act/redrive": _redrive,
    "/act/redrive-all": _redrive_all,
    "/act/resolve": _resolve,
    "/act/abort": _abort,
    "/act/cancel-run": _cancel_run,
    "/act/retry-run": _retry_run,
    "/act/send": _send,
    "/act/release": _release,
}
# For these actions, the service records the operator's name separately from the reason.
_SIGNED_BY_SERVICE: dict[str, _Action] = {
    "/act/pause-schedule": partial(_schedule, "pause"),
    "/act/resume-schedule": partial(_schedule, "resume"),
    "/act/run-schedule": partial(_schedule, "run"),
    "/act/pause-queue": partial(_queue, "pause"),
    "/act/resume-queue": partial(_queue, "resume"),
    "/act/override-queue": partial(_queue, "override"),
    "/act/clear-override": partial(_queue, "clear_override"),
    "/act/pause": _pause,
    "/act/resume": _resume,
    "/act/approve-draft": partial(drafts.decide, "approved"),
    "/act/reject-draft": partial(drafts.decide, "rejected"),
    "/act/revert-draft": drafts.revert,
}
_PAGES: dict[str, Callable[[PageContext, Frame], Response]] = {
    "/": overview.overview,
    "/stuck": overview.stuck,
    "/speed": overview.speed,
    "/coordinations": coordinations.listing,
    "/coordination": coordinations.one,
    "/workflows": workflows.listing,
    "/run": run_page.one,
    "/step": run_page.step,
    "/job": jobs.one,
    "/drafts": drafts.listing,
    "/draft": drafts.one,
    "/history.csv": coordinations.as_csv,
    "/history.jsonl": coordinations.as_json_lines,
    "/operators": operators.operators,
    "/waits": locks.waits,
    "/stores": stores.stores,
    "/nodes": stores.nodes,
}
