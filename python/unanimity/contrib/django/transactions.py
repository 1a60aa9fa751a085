"""`atomic`: a Django transaction that commits atomically with all other stores.

Django's own atomic block is opened and closed around this one, so savepoints, `on_commit` and
`set_rollback` work as usual. By the time Django commits, the work has already been committed
together with the decision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any, ParamSpec, TypeVar, overload

from django.db import transaction

from ... import sync
from ..._base.contexts import contextmanager
from ..._exceptions import InvalidUse
from ..._service import CoordinationService
from ..._service.django import DjangoBlock, driver_connection
from .service import get_service

__all__ = ["DjangoBlock", "atomic", "driver_connection"]

_Parameters = ParamSpec("_Parameters")
_Answer = TypeVar("_Answer")
_AnyService = sync.CoordinationService | CoordinationService


@overload
def atomic(service: Callable[_Parameters, _Answer]) -> Callable[_Parameters, _Answer]: ...
@overload
def atomic(
    service: _AnyService | str | None = None,
    using: str | None = None,
    *,
    store: str | None = None,
    **request: Any,
) -> AbstractContextManager[sync.Transaction]: ...
def atomic(
    service: Any = None,
    using: str | None = None,
    *,
    store: str | None = None,
    **request: Any,
) -> Any:
    """Commit changes to Django models and changes to other stores atomically.

    In a `with atomic() as tx` block, use the ORM as usual, and add the operations for the other
    stores to `tx`.

    `service` defaults to the service that the UNANIMITY_SERVICE setting defines. `using` is a
    database alias. If the service has several stores for that database, pass the name of the one to
    use as `store`. Other keyword arguments, such as `coordination_id`, are passed to
    `CoordinationService.transaction`.

    Like Django's `atomic`, this also works as a decorator, with or without parentheses, and accepts
    a database alias as its first argument.

    Do not use this block inside `django.db.transaction.atomic`, because a rollback of the outer
    block could not undo the changes to the other stores. You can use Django's `atomic` inside this
    block, where it creates a savepoint as usual.

    A Django `TestCase` never commits its database transaction. In such a test, the ORM's changes
    are therefore made in a savepoint, and rolled back after the test. The changes to the other
    stores are committed.

    Examples:
        >>> from unanimity.contrib.django import atomic
        >>> def create(Order, what):               # in a view
        ...     with atomic() as tx:
        ...         order = Order.objects.create(what=what)
        ...         tx.on("receipts").put(f"{order.pk}.txt", "Thank you")
    """
    if isinstance(service, str):
        if using is not None:
            raise InvalidUse(f"atomic() got two databases: {service!r} and {using!r}")
        service, using = None, service
    if isinstance(service, CoordinationService):
        service = service.blocking
    if service is None or isinstance(service, sync.CoordinationService):
        return _block(service, using, store, request)
    if callable(service):
        return _block(None, using, store, request)(service)
    raise InvalidUse(
        f"atomic() expects a service, got {type(service).__name__}; omit it to use the service "
        "from the settings"
    )


@contextmanager
def _block(
    service: sync.CoordinationService | None,
    using: str | None,
    store: str | None,
    request: dict[str, Any],
) -> Iterator[sync.Transaction]:
    # Resolve the service when the block is entered, because a decorator runs at import time.
    service = get_service() if service is None else service
    with service.transaction(**request) as tx:
        tx.enlist(transaction.get_connection(using), store)
        yield tx
