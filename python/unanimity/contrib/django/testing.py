"""Test support for Django projects: tests get a separate journal, and the outbox.

Django's test runner and pytest-django give tests a separate database. If the journal were shared
between tests, a repeated coordination id would return the old result even though Django had rolled
back its rows, and test data would mix with real data. Invariant: nothing changes outside a test
run.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from django.db import connections

from ... import sync
from ..._coordination.internals import Internals
from ..._runtime.django_connections import is_in_tests
from ..._service.django import make_outbox

__all__ = ["block_of_test", "has_ended", "is_in_tests", "keep_no_journal", "make_outbox"]


def keep_no_journal(service: sync.CoordinationService) -> None:
    """Switch a service that has not started yet to an in-memory journal, locks and bus."""
    Internals(service._async).keep_in_memory()


class TestBlock(NamedTuple):
    """An atomic block that a TestCase opened and will roll back, with its connection."""

    connection: Any
    atomic: Any


def _blocks(connection: Any) -> list[Any]:
    return connection.atomic_blocks if connection.in_atomic_block else []


def block_of_test() -> TestBlock | None:
    """Return the innermost atomic block of the running TestCase, if there is one."""
    opened = connections.all(initialized_only=True)
    blocks = [TestBlock(each, block) for each in opened for block in _blocks(each)]
    return next((block for block in reversed(blocks) if block.atomic._from_testcase), None)


def has_ended(block: TestBlock | None) -> bool:
    """Whether the test or test class that owns this block has finished. Works from any thread."""
    return block is not None and block.atomic not in _blocks(block.connection)
