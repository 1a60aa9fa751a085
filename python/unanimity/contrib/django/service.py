"""A Django project's service, created by the function that the UNANIMITY_SERVICE setting names.

Invariant: a process has one such service at a time, and a forked child creates its own.
"""

from __future__ import annotations

import os
import threading
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db.models.signals import post_migrate
from django.utils.module_loading import import_string

from ... import sync
from ..._coordination.internals import Internals
from ..._service.django import database_store
from . import testing

__all__ = ["close_service", "database_store", "get_service"]

_SETTING = "UNANIMITY_SERVICE"


class _ProcessService:
    """The service of this process."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.service: sync.CoordinationService | None = None
        self.block: testing.TestBlock | None = None
        """The atomic block of the TestCase in which the service was created."""


_current = _ProcessService()


def _forget() -> None:
    """Reset the state in a forked child: no service, and a new lock."""
    global _current
    _current = _ProcessService()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget)


def get_service() -> sync.CoordinationService:
    """Return the Django project's `CoordinationService`. Each process has its own.

    If this process has none yet, this creates it by calling the function that the Django setting
    `UNANIMITY_SERVICE` names.

    Examples:
        >>> from unanimity.contrib.django import get_service
        >>> def receipt_of(number):                # in a view
        ...     return get_service().stores["receipts"].get_text(f"{number}.txt")
    """
    current = _current
    with current.lock:
        if current.service is not None and testing.has_ended(current.block):
            # The journal still has the previous test's coordinations, whose rows Django has rolled
            # back.
            close_service()
        if current.service is None:
            current.service, current.block = _make_service(), testing.block_of_test()
        return current.service


def _make_service() -> sync.CoordinationService:
    path = getattr(settings, _SETTING, None)
    if not isinstance(path, str):
        raise ImproperlyConfigured(
            f"{_SETTING} must be the dotted path of a function that creates the service, such as "
            f'"shop.stores.make_service", got {path!r}'
        )
    make_service = import_string(path)
    service = make_service() if callable(make_service) else make_service
    if make_service is service or not isinstance(service, sync.CoordinationService):
        raise ImproperlyConfigured(
            f"{_SETTING} must name a function that returns a unanimity.sync.CoordinationService, "
            f"but {path} produced {service!r}"
        )
    # If a store is unavailable, still serve the requests that do not need it.
    Internals(service._async).allow_late_stores()
    if testing.is_in_tests():
        testing.keep_no_journal(service)
    return service


def close_service() -> None:
    """Close the service that `get_service` has created in this process, if there is one.

    The next call of `get_service` or `atomic` creates a new service.

    Examples:
        >>> from unanimity.contrib.django import close_service
        >>> close_service()                        # at the end of a test
    """
    current = _current
    with current.lock:
        service = current.service
    if service is None:
        return
    try:
        # The steps that are still running must get this service, and not start another.
        service.close()
    finally:
        with current.lock:
            if current.service is service:
                current.service = None


def _close_changed(*, setting: str, **_: Any) -> None:
    if setting == _SETTING:
        close_service()


# Sent by `override_settings` in tests.
setting_changed.connect(_close_changed)


def _close_flushed(**_: Any) -> None:
    if testing.is_in_tests():
        close_service()


# Sent after a TransactionTestCase has flushed the database. Django cannot drop the test database
# while a service is connected to it.
post_migrate.connect(_close_flushed)
