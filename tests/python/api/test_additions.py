"""Catches omissions when a store, a lock manager or a saga option is added.

`CONTRIBUTING.md` lists the places. The compiler and other tests find the rest: names
that `unanimity.sync` or the reference lack, and stores that the pages do not describe.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Iterator
from typing import Any

import pytest

import unanimity
from suite import ROOT
from unanimity import _engine, stores, sync
from unanimity._backends.events import buses
from unanimity._backends.locks import managers
from unanimity._backends.locks.native import NativeLockManager
from unanimity._config.keys import KEYS
from unanimity._coordination import builders
from unanimity.testing import memory_service

BINDINGS = ROOT / "python" / "bindings" / "src"
KIND = re.compile(r'^        "(\w+)" =>', re.MULTILINE)

# For each option of a saga, a value that is not its default.
OPTIONS: dict[str, Any] = {
    "timeout_seconds": 77,
    "consistency_level": "session",
    "metadata": {"who": "ann"},
}


SAGA_OPTIONS = [
    name
    for name in inspect.signature(unanimity.Saga.run).parameters
    if name not in ("self", "service", "check")
]


def subclasses(kind: type) -> Iterator[type]:
    for found in kind.__subclasses__():
        yield found
        yield from subclasses(found)


def kinds_in(file: str) -> list[str]:
    # An optional kind has one match arm for builds with it, and one for builds without it.
    found = set(KIND.findall((BINDINGS / file).read_text()))
    assert len(found) > 3
    return sorted(found)


def test_each_kind_of_store_in_the_engine_has_a_public_class() -> None:
    public = [getattr(stores, name) for name in stores.__all__]
    native = [kind for kind in public if issubclass(kind, stores.NativeStore)]
    assert sorted(kind._kind.name for kind in native) == kinds_in("stores/store_kinds.rs")
    assert {kind.__name__ for kind in native} <= set(unanimity.__all__) & set(sync.__all__)


def test_each_kind_of_lock_manager_in_the_engine_has_a_class() -> None:
    ours = {
        kind._kind
        for kind in subclasses(NativeLockManager)
        if kind.__module__.startswith("unanimity")
    }
    assert sorted(ours) == kinds_in("locks/kinds.rs")
    assert set(managers.__all__) <= set(unanimity.__all__) & set(sync.__all__)


def test_each_kind_of_event_bus_in_the_engine_has_a_class() -> None:
    ours = [getattr(buses, name) for name in buses.__all__]
    assert sorted(kind._kind for kind in ours) == kinds_in("events/kinds.rs")
    assert set(buses.__all__) <= set(unanimity.__all__) & set(sync.__all__)


def test_each_lock_manager_of_the_configuration_can_be_made() -> None:
    assert set(KEYS["lock_manager.backend"].kind.words) == {*builders._NATIVE, "raft"}


def test_an_unknown_kind_is_refused() -> None:
    with pytest.raises(unanimity.ConfigError, match='unknown store kind "floppy"'):
        _engine.NativeStore("floppy", "a", {})
    with pytest.raises(unanimity.ConfigError, match='unknown lock manager kind "key"'):
        _engine.LockManager("key", {}, None, None)
    with pytest.raises(unanimity.ConfigError, match='unknown event bus kind "night"'):
        _engine.EventBus("night", {}, _engine.Waits())


@pytest.mark.parametrize("name", SAGA_OPTIONS)
def test_each_option_of_a_saga_is_recorded_and_shown(name: str) -> None:
    value = OPTIONS[name]
    assert value != inspect.signature(unanimity.Saga.run).parameters[name].default
    saga = unanimity.Saga("trip-1")
    saga.step("flights", "put", {"key": "12A", "value": "Ann"}, compensation=None)

    async def scenario() -> Any:
        async with memory_service(["flights"]) as service:
            await saga.run(service, **{name: value})
            return await service.describe("trip-1")

    record = asyncio.run(scenario())
    assert getattr(record, name) == value
    shown = record.to_json() if name == "metadata" else record.to_text()
    assert str(value) in shown.replace('"', "'")
