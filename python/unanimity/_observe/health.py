"""The one model of health: which of a service's dependencies are unavailable, and why.

`doctor`, the console, `Inspector`, the probes and the alerts all show these problems. They come
from the errors that the engine's calls have met, and from probes, which notice the beginning and
the end of an outage even if no request arrives. Invariant: a probe changes no data and no outcome.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import Context
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from .._base.timeouts import with_timeout
from .._base.workflow_names import workflows_in
from .._engine import HOLDS_UP
from .._exceptions import ServiceClosed, UnanimityError
from .._values.members import built_in_member

if TYPE_CHECKING:
    from .._engine import Coordinator, _Sample

TITLE = "Dependency unavailable"
JOURNAL_TITLE = "Journal cannot be written"
MAJORITY_TITLE = "Majority unreachable"
NODE_TITLE = "Cluster node not responding"
PROBE_SECONDS = 3.0
# A readiness probe starts new probes at most this often.
_FRESH_SECONDS = 1.0

Part = Literal[
    "engine", "journal", "majority", "node", "store", "lock_manager", "consensus", "event_bus"
]
# The probes of a service, by the part and the name of their dependency.
_Probes = dict[tuple[str, str], Callable[[], Awaitable[list["Problem"]]]]
# These parts are also the names of the service's attributes.
_NAMES = {
    "lock_manager": "the lock manager",
    "consensus": "the consensus service",
    "event_bus": "the event bus",
}
_TITLES = {"journal": JOURNAL_TITLE, "majority": MAJORITY_TITLE, "node": NODE_TITLE}
TITLES = frozenset((TITLE, *_TITLES.values()))
"""The titles of the alerts that report problems of this model."""


class Problem(NamedTuple):
    """A dependency that is unavailable."""

    part: Part
    name: str
    """The name of a store or a node, or else a description of the dependency."""
    error: str
    prevents_work: bool = False
    """Whether the service is not ready. Other services share its remaining dependencies, so a load
    balancer gains nothing by removing it for those."""

    @property
    def subject(self) -> str:
        """The dependency, as messages call it."""
        return {"store": f"store '{self.name}'", "node": f"node {self.name}"}.get(
            self.part, self.name
        )

    @property
    def title(self) -> str:
        """The title of the alert that reports it."""
        return _TITLES.get(self.part, TITLE)

    def __str__(self) -> str:
        if self.part in ("engine", "majority", "node"):
            return self.error
        if self.part == "journal":
            return f"cannot write to the journal: {self.error}"
        return f"{'the ' * (self.part == 'store')}{self.subject} is unavailable: {self.error}"


# The problem indicated by each engine gauge when its value is 0.
_OF_GAUGES = {
    "coordination_engine_running": Problem(
        "engine", "the engine", "the engine has stopped; see the log for the cause", True
    ),
    "coordination_raft_has_quorum": Problem(
        "majority", "the cluster", "a majority of the cluster is not reachable", True
    ),
}


def problems_in(samples: list[_Sample]) -> list[Problem]:
    """List the problems that the gauges of an engine or a node report."""
    return [_OF_GAUGES[name] for name, _, value in samples if name in _OF_GAUGES and value == 0]


def problems_of_members(status: Mapping[str, Any]) -> list[Problem]:
    """List the nodes that have a `problem` in the merged status of a cluster."""
    return [Problem("node", it["id"], it["problem"]) for it in status["members"] if it["problem"]]


def name_of(part: str, component: object) -> str:
    """Return the name of a dependency, with its class unless it is the default."""
    return _NAMES[part] + ("" if component is None else f" {type(component).__name__}")


def errors_of(problems: Iterable[Problem]) -> dict[str, str]:
    """Return the errors of the problems that have no dedicated alert, by subject."""
    return {it.subject: it.error for it in problems if it.title == TITLE}


def describe(errors: Mapping[str, str]) -> str:
    """Return the message for the errors of some dependencies."""
    causes = "; ".join(errors.values())
    return f"cannot use {', '.join(errors)}; {causes}; the service recovers once this is fixed"


def alerts_of(problems: list[Problem]) -> dict[str, str]:
    """Return the messages of some problems, by the titles of their alerts."""
    alerts = {
        title: "; ".join(str(it) for it in problems if it.title == title)
        for title in _TITLES.values()
    }
    alerts[TITLE] = describe(errors) if (errors := errors_of(problems)) else ""
    return {title: message for title, message in alerts.items() if message}


def _met_by_calls(service: Any, coordinator: Coordinator) -> list[Problem]:
    """List the problems that the engine has met. This makes it probe the journal."""
    found = problems_in(coordinator.numbers())
    if (why := coordinator.journal_trouble()) is not None:
        found.append(Problem("journal", "the journal", why, True))
    found += [Problem("store", name, why, True) for name, why in coordinator.late_stores()]
    part: Any
    for part, silence, prevents_work in coordinator.unreachable():
        name = "the journal" if part == "journal" else name_of(part, getattr(service, part))
        found.append(Problem(part, name, silence, prevents_work))
    for part, error in coordinator.dependencies():
        if error:
            found.append(Problem(part, name_of(part, getattr(service, part)), error))
    errors = dict(coordinator.prepare_outages())
    errors.update((it, why) for it, _, why, _, replaced in coordinator.outages() if not replaced)
    paused = dict(coordinator.paused())
    found += [
        Problem("store", store, error.removeprefix(f"store '{store}': "))
        for store, error in errors.items()
        if store not in paused and not workflows_in([store])
    ]
    for subject, cause, remedy, _ in coordinator.waits().rows():
        if remedy == HOLDS_UP:
            error = f"{subject}: {cause}; {remedy}"
            found.append(Problem("event_bus", "the target of an event handler", error))
    return found


def distinct(problems: Iterable[Problem]) -> list[Problem]:
    """Keep the first problem of each dependency."""
    found: dict[tuple[str, str], Problem] = {}
    for problem in problems:
        found.setdefault(problem[:2], problem)
    return list(found.values())


async def probed(part: Part, name: str, probe: Callable[[], Awaitable[object]]) -> list[Problem]:
    """Call a server, and return its problem if it fails or does not respond."""
    try:
        await with_timeout(probe(), PROBE_SECONDS)
    except asyncio.TimeoutError:
        cause = (
            "did not respond, or had no free connection," if part == "store" else "did not respond"
        )
        return [Problem(part, name, f"it {cause} within {PROBE_SECONDS:g} s")]
    except (UnanimityError, OSError) as error:
        return [Problem(part, name, str(error))]
    return []


class Health:
    """The health of one service. A built-in class that has a server offers a `_probe` method."""

    def __init__(self, service: Any, engine_of: Callable[[Any], Coordinator | None]) -> None:
        """Start without a known problem. This does not keep the service alive."""
        self._service, self._engine_of = weakref.ref(service), engine_of
        self._probed: list[Problem] = []
        # The dependencies that a probe has seen return, although their latest call has failed.
        self._repaired: set[tuple[str, str]] = set()
        self._probing: asyncio.Future[None] | None = None
        self._probed_at = 0.0
        self._is_stopped = False

    def _running(self) -> tuple[Any, Coordinator]:
        service = self._service()
        coordinator = None if service is None else self._engine_of(service)
        if coordinator is None:
            raise ServiceClosed("the service has not started yet")
        return service, coordinator

    def problems(self) -> list[Problem]:
        """List the known problems without waiting for a probe. Any thread may call this."""
        met, repaired = _met_by_calls(*self._running()), self._repaired
        current = [it for it in met if it.prevents_work or it[:2] not in repaired]
        return distinct([*current, *self._probed])

    async def check(self) -> list[Problem]:
        """Probe the dependencies, and list the problems."""
        if (probing := self._begin()) is not None:
            await asyncio.wait([probing])
        return self.problems()

    def refresh(self) -> None:
        """Probe the dependencies in the background, unless that has just been done."""
        if monotonic() - self._probed_at >= _FRESH_SECONDS:
            self._begin()

    def stop(self) -> None:
        """End the probes, because the service is closing."""
        self._is_stopped = True
        if self._probing is not None and not self._probing.get_loop().is_closed():
            self._probing.get_loop().call_soon_threadsafe(self._probing.cancel)

    def _begin(self) -> asyncio.Future[None] | None:
        if not self._is_stopped and (self._probing is None or self._probing.done()):
            with suppress(ServiceClosed):
                if probes := self._probes():
                    self._probing = Context().run(asyncio.ensure_future, self._probe(probes))
                else:
                    # A task would be reported as lost if the loop were discarded now.
                    self._record(probes, [])
        return self._probing

    def _probes(self) -> _Probes:
        service, coordinator = self._running()
        skipped = dict(coordinator.paused() + coordinator.late_stores())
        parts: list[tuple[Part, str, object]] = [
            ("store", name, it) for name, it in service.stores.items() if name not in skipped
        ]
        parts.append(("event_bus", name_of("event_bus", service.event_bus), service.event_bus))
        probes: _Probes = {
            (part, name): partial(probed, part, name, partial(probe, it))
            for part, name, it in parts
            if (probe := built_in_member(type(it), "_probe"))
        }
        # The default manager uses the journal, which has a separate probe.
        if built_in_member(type(service.lock_manager), "for_service"):
            name = name_of("lock_manager", service.lock_manager)
            probes["lock_manager", name] = partial(_probe_locks, coordinator, name)
        if built_in_member(type(service.consensus), "_status_of_all"):
            probes["node", ""] = partial(_probe_nodes, service.consensus)
        return probes

    async def _probe(self, probes: _Probes) -> None:
        results = await asyncio.gather(*(it() for it in probes.values()), return_exceptions=True)
        self._record(probes, results)

    def _record(self, probes: _Probes, results: list[list[Problem] | BaseException]) -> None:
        found = [it for result in results if isinstance(result, list) for it in result]
        answered = {key for key, result in zip(probes, results, strict=True) if result == []}
        with suppress(ServiceClosed):
            met = {it[:2] for it in _met_by_calls(*self._running())}
            had_failed = self._repaired | {it[:2] for it in self._probed}
            self._repaired = had_failed & met & answered
        self._probed, self._probed_at = found, monotonic()


async def _probe_locks(coordinator: Coordinator, name: str) -> list[Problem]:
    probe = asyncio.Future[str | None]()
    coordinator.probe_locks(probe)
    return [] if (error := await probe) is None else [Problem("lock_manager", name, error)]


async def _probe_nodes(node: Any) -> list[Problem]:
    # The gauges report the problems of the service's own node.
    problems = problems_of_members(await node._status_of_all(PROBE_SECONDS))
    return [it for it in problems if it.name != node.node_id or node.state == "client"]
