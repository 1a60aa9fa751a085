"""The actions on a draft. Each is sent to a running service that has the draft's stores.

Invariant: confirmation messages outlive an erasure, so they contain nothing of a draft's content.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from .._exceptions import ConfigError, InvalidRequest, InvalidUse, ServiceClosed, UnanimityError
from .markup import url_of

if TYPE_CHECKING:
    from .._control.source import Service, Source

_Answer = TypeVar("_Answer")

NO_SERVICE = (
    "Drafts are unavailable, because no service with this journal is running on this machine. "
    "They are kept in a service's stores, so start the service to review them."
)
_CONFIRMATIONS = {
    "applied": "The draft was approved and applied",
    "approved": "The draft was approved",
    "rejected": "The draft was rejected",
}


def services_with(source: Source, id: str) -> Iterator[tuple[Service, dict[str, Any]]]:
    """Yield each service that has a draft, with its row. Then raise if one could not be asked."""
    services = source.services()
    failure: UnanimityError | None = None if services else ServiceClosed(NO_SERVICE)
    for service in services.values():
        try:
            row = service.draft(id)
        except UnanimityError as error:
            failure = error
            continue
        if row is not None:
            yield service, row
    if failure is not None:
        raise failure


def _in_service(source: Source, id: str, act: Callable[[Service], _Answer]) -> _Answer:
    failure: UnanimityError = InvalidRequest(f"there is no draft {id}; it may have been deleted")
    for service, _ in services_with(source, id):
        try:
            return act(service)
        except (ConfigError, InvalidRequest, InvalidUse) as error:
            # Nothing has changed. Another service may have the missing store, memory or workflows.
            failure = error
    raise failure


def decide(
    decision: str, source: Source, values: Mapping[str, str], reason: str
) -> tuple[str, str]:
    """Reject a draft, or approve the content that has the form's digest."""
    id, by, digest = values["id"], values["by"], values["digest"]
    state = _in_service(source, id, lambda it: it.decide_draft(id, decision, by, reason, digest))
    if state is None:
        return url_of("/draft", id=id, late=1), ""
    # The page of an outdated draft explains why it was not applied.
    return url_of("/draft", id=id), _CONFIRMATIONS.get(state, "")


def revert(source: Source, values: Mapping[str, str], reason: str) -> tuple[str, str]:
    """Propose the inverse of a draft, and lead to the new proposal."""
    id = values["id"]
    inverse = _in_service(source, id, lambda it: it.revert_draft(id, values["by"], reason))
    return url_of("/draft", id=inverse), "The revert was proposed, and needs an approval"
