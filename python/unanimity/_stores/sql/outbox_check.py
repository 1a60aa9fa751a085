"""Validates a request before it is written to an outbox.

After the user's commit, a service would reject or park an invalid request, and only an operator
could fix it. Problems that depend on data, on a server, or on stores in other processes are
detected later. Invariant: a request that is rejected here would be rejected by every service that
has the same stores under the same names.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ..._engine import check_request
from ..._exceptions import InvalidRequest
from ..._types import CoordinationRequest, CoordinationType
from .. import needs_type
from ..fields import fields_by_store
from ..leases import live_services
from ..operations import types_of
from ..references import has_reference
from ..step_functions import mistake_in_arguments


def stores_here() -> dict[str, Any]:
    """Return the stores of this process's services, by name."""
    return dict(pair for one in live_services() for pair in one.stores.items())


def check_for_outbox(request: CoordinationRequest, known: Mapping[str, Any] | None = None) -> bool:
    """Raise InvalidRequest for a request that no service could run.

    `known` maps names in the request to stores. It supplements the stores of this process's
    services. Returns whether a step refers to the result of another.
    """
    here = {**stores_here(), **(known or {})}
    # The outbox also accepts tuples, and writes them as lists.
    operations, stores = request.operations, request.participating_stores
    listed = replace(request, operations=_listed(operations), participating_stores=_listed(stores))
    has_references = check_request(listed, fields_by_store(here))
    # An event is not addressed to a single store, and a result is not known yet.
    is_event = CoordinationType(request.coordination_type) is CoordinationType.EVENT_SOURCING
    for index, operation in enumerate(() if is_event else operations):
        store = here.get(operation["store"]) if isinstance(operation, dict) else None
        if store is None or (has_references and has_reference(operation)):
            continue
        id = operation.get("operation_id") or f"{request.coordination_id}:{index}"
        if (mistake := _mistake_in(store, {**operation, "operation_id": id})) is not None:
            message = f"the store '{operation['store']}' {mistake}"
            raise InvalidRequest(message, coordination_id=request.coordination_id)
    return has_references


def _listed(values: Any) -> Any:
    return list(values) if isinstance(values, tuple) else values


def _mistake_in(store: Any, operation: dict[str, Any]) -> str | None:
    """Return why a store would reject an operation regardless of its data, or None."""
    if not isinstance(operation.get("type"), str):
        return "requires a 'type' in every operation, as a str" if needs_type(store) else None
    types = types_of(store)
    if types is not None and operation["type"] not in types:
        return f"has no operation {operation['type']!r}; it has {', '.join(sorted(types))}"
    if hasattr(store, "_mistake_in"):
        mistake = store._mistake_in(operation)
    else:
        registered = getattr(store, "operations", None)
        found = registered.get(operation["type"]) if isinstance(registered, Mapping) else None
        mistake = mistake_in_arguments(getattr(found, "handler", None), operation)
        if mistake is not None:
            mistake = f"operation '{operation['operation_id']}' {mistake}"
    return None if mistake is None else f"would reject this after your commit: {mistake}"
