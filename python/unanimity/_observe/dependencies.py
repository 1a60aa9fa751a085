"""Names the dependencies of a service that are unavailable, for alerts and the console."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from .._base.workflow_names import workflows_in
from .._engine import HOLDS_UP

if TYPE_CHECKING:
    from .._engine import Coordinator

TITLE = "Dependency unavailable"
# The engine's names are also those of the service's attributes.
_NAMES = {
    "lock_manager": "the lock manager",
    "consensus": "the consensus service",
    "event_bus": "the event bus",
}


def name_of(service: object, dependency: str) -> str:
    """Return the name of a dependency, with its class unless it is the default."""
    part = getattr(service, dependency, None)
    return _NAMES[dependency] + ("" if part is None else f" {type(part).__name__}")


def unavailable_parts(service: object, coordinator: Coordinator) -> dict[str, str]:
    """Return the errors of the lock manager, the consensus service and the bus, by name."""
    return {name_of(service, name): error for name, error in coordinator.dependencies() if error}


def unavailable_stores(coordinator: Coordinator) -> dict[str, str]:
    """Return the errors of the stores that are not responding, by name."""
    paused = dict(coordinator.paused())
    errors = dict(coordinator.late_stores() + coordinator.prepare_outages())
    errors.update(
        (it, error) for it, _, error, _, replaced in coordinator.outages() if not replaced
    )
    return {
        f"store '{store}'": error.removeprefix(f"store '{store}': ")
        for store, error in errors.items()
        if store not in paused and not workflows_in([store])
    }


def unavailable_targets(coordinator: Coordinator) -> dict[str, str]:
    """Return the error of an event handler whose outage holds up later events, if there is one."""
    for subject, cause, remedy, _ in coordinator.waits().rows():
        if remedy == HOLDS_UP:
            return {"the target of an event handler": f"{subject}: {cause}; {remedy}"}
    return {}


def describe(errors: Mapping[str, str]) -> str:
    """Return the message for the errors of some dependencies."""
    causes = "; ".join(errors.values())
    return f"cannot use {', '.join(errors)}; {causes}; the service recovers once this is fixed"
