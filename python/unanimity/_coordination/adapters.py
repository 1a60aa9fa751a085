"""Validates a service's arguments, and adapts its stores, bus and lock manager for the engine.

Requests are validated by the engine. Invariant: an invalid argument raises a ConfigError that names
the argument and says which values are valid.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import fields
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from .._backends.consensus import IConsensusService
from .._backends.locks import IDistributedLockManager
from .._backends.locks.failing_changes import LongWaits
from .._backends.locks.native import NativeLockManager
from .._backends.locks.owners import IS_FOR_ENGINE
from .._base.contexts import contextmanager
from .._base.log import logger
from .._exceptions import ConfigError
from .._runtime.blocking import async_of
from .._runtime.overrides import reject_patch
from .._stores import IStorageStore, PythonStore
from .._types import CoordinationRequest, CoordinationType

if TYPE_CHECKING:
    from .._runtime.attempt import AttemptGroup
    from .._stores.projection_check import PositionChecks

_STORE_METHODS = (
    "prepare_transaction",
    "commit_transaction",
    "abort_transaction",
    "execute_operation",
    "compensate_operation",
)
_LOCK_METHODS = ("acquire_lock", "release_lock", "check_lock_status")
_CONSENSUS_METHODS = ("propose_coordination_decision", "get_consensus_status")


def checked_stores(stores: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the mapping of names to stores."""
    if not isinstance(stores, Mapping):
        raise ConfigError(
            f"stores must be a dict that maps names to stores, got {type(stores).__name__}"
        )
    for name, store in stores.items():
        if not isinstance(name, str) or not 1 <= len(name) <= 128 or "\0" in name:
            raise ConfigError(f"a store name must be a str of 1 to 128 characters, got {name!r}")
        if isinstance(store, type):
            raise ConfigError(
                f"stores['{name}'] must be an instance, got the class {store.__name__}"
            )
    return {name: async_of(store) for name, store in stores.items()}


def converted_request(request: object) -> CoordinationRequest:
    """Convert a duck-typed request with the same fields, as used by the original design."""
    names = [field.name for field in fields(CoordinationRequest)]
    if not all(hasattr(request, name) for name in names):
        own = type(request)
        module = "" if own.__module__ == "builtins" else f"{own.__module__}."
        raise TypeError(
            "coordinate_transaction() requires a CoordinationRequest, got "
            f"{module}{own.__name__}; import the class from unanimity"
        )
    values = {name: getattr(request, name) for name in names}
    # The application may define its own enum, too. The engine rejects an unknown type.
    value = getattr(values["coordination_type"], "value", None)
    kinds = (kind for kind in CoordinationType if kind.value == value)
    values["coordination_type"] = next(kinds, values["coordination_type"])
    return CoordinationRequest(**values)


def _is_unchanged(given: object, base: type, methods: Iterable[str]) -> bool:
    """Whether no subclass overrides these methods, so the engine can use the native object."""
    # A proxy passes `isinstance` although its type lacks the methods. It must see their calls.
    own = type(given)
    return all(getattr(own, name, None) is getattr(base, name) for name in methods)


def _reject_patches(given: object, methods: Iterable[str]) -> None:
    """Reject the methods that were replaced on an object whose native one the engine uses."""
    for name in vars(given).keys() & methods:
        reject_patch(given, name)


def store_for_engine(
    name: str,
    store: object,
    group: AttemptGroup | None = None,
    abort: Callable[[str, str], None] | None = None,
    positions: PositionChecks | None = None,
    place: str | None = None,
) -> object:
    """Return the native object of a built-in store, or an adapter for any other object."""
    if is_native_store(store):
        if group is not None:
            _reject_patches(store, _STORE_METHODS)
        return store._native  # type: ignore[attr-defined]
    return PythonStore.adapt(name, store, group, abort, positions, place)


async def places_of(stores: Mapping[str, Any]) -> dict[str, str]:
    """Ask the built-in stores that are written in Python where they keep their data."""
    asked = {name: it for name, it in stores.items() if hasattr(type(it), "_place_of_data")}
    found = await asyncio.gather(*(it._place_of_data() for it in asked.values())) if asked else []
    return {name: place for name, place in zip(asked, found, strict=True) if place is not None}


def is_native_store(store: object) -> bool:
    """Whether the engine calls a built-in store directly, because nothing is overridden."""
    from ..stores import NativeStore

    is_built_in = isinstance(store, IStorageStore) and hasattr(store, "_native")
    return is_built_in and _is_unchanged(store, NativeStore, _STORE_METHODS)


def _check_methods(given: object, what: str, methods: Iterable[str]) -> None:
    for name in methods:
        if not callable(getattr(given, name, None)):
            raise ConfigError(f"the {what} {given!r} has no method {name}()")


def is_built_in_manager(manager: object) -> bool:
    """Whether this is one of the package's lock managers, which can be probed cheaply."""
    return isinstance(manager, NativeLockManager)


def needs_journal_locks(manager: object, is_journal_shared: bool) -> bool:
    """Whether a manager cannot keep the locks of a dead process, so that the journal's must."""
    _check_methods(manager, "lock manager", _LOCK_METHODS)
    if not isinstance(manager, NativeLockManager):
        return True
    is_custom = not _is_unchanged(manager, NativeLockManager, _LOCK_METHODS)
    return is_custom and is_journal_shared and manager._kind == "local"


def lock_manager_for_engine(
    manager: object, built_in: NativeLockManager, waits: LongWaits
) -> object:
    """Return the native object of `built_in`, behind the methods of `manager` if it has its own."""
    base = NativeLockManager
    if isinstance(manager, base) and _is_unchanged(manager, base, _LOCK_METHODS):
        _reject_patches(manager, _LOCK_METHODS)
        return manager.for_service()
    methods = {name: getattr(manager, name) for name in _LOCK_METHODS}
    if iscoroutinefunction(methods["acquire_lock"]):
        methods["acquire_lock"] = partial(_await_for_engine, waits.acquire_for_engine, manager)
    else:
        methods["acquire_lock"] = partial(_acquire_for_engine, methods["acquire_lock"])
    return SimpleNamespace(**methods, built_in=built_in.for_service())


def _acquire_for_engine(acquire: Callable[..., Any], *arguments: Any) -> Any:
    with _for_engine():
        answer = acquire(*arguments)
    return _await_for_engine(lambda: answer) if isawaitable(answer) else answer


async def _await_for_engine(acquire: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
    with _for_engine():
        return await acquire(*arguments)


@contextmanager
def _for_engine() -> Iterator[None]:
    token = IS_FOR_ENGINE.set(True)
    try:
        yield
    finally:
        IS_FOR_ENGINE.reset(token)


def consensus_for_engine(service: object) -> object | None:
    """Return the native object of a built-in node, or a custom consensus service unchanged."""
    if service is None:
        return None
    _check_methods(service, "consensus service", _CONSENSUS_METHODS)
    if (node := native_node(service)) is None:
        return service
    _reject_patches(service, _CONSENSUS_METHODS)
    return node


def native_node(service: object) -> object | None:
    """Return the native object if the consensus service is a built-in node without overrides."""
    if isinstance(service, IConsensusService) and hasattr(service, "for_service"):
        from .._backends.consensus.raft import RaftConsensusService

        if _is_unchanged(service, RaftConsensusService, _CONSENSUS_METHODS):
            return service.for_service()  # type: ignore[no-any-return]
    return None


def warn_of_local_journal(service: object, journal: str) -> None:
    """Log that the default journal is a file, if a node would store it but for its overrides."""
    is_node = isinstance(service, IConsensusService) and hasattr(service, "for_service")
    if is_node and native_node(service) is None:
        logger("unanimity").warning(
            "the cluster does not store the journal, because %s overrides or wraps %s; the journal "
            "is the local file %s, so other machines cannot recover this service's transactions; "
            "stop the services, move the journal to PostgreSQL with `unanimity move`, and set "
            "journal to that address",
            type(service).__name__,
            " or ".join(_CONSENSUS_METHODS),
            journal,
        )


async def start_nodes(consensus: object, manager: object, *, is_journal_given: bool) -> None:
    """Start a built-in node and wait until it has joined, then start a lock manager's node."""
    if isinstance(consensus, IConsensusService) and hasattr(consensus, "for_service"):
        if not is_journal_given and native_node(consensus) is not None:
            consensus._needs_node = True  # type: ignore[attr-defined]
        await consensus.start()  # type: ignore[attr-defined]
        await consensus._admitted()  # type: ignore[attr-defined]
    if isinstance(manager, IDistributedLockManager) and hasattr(manager, "raft"):
        await manager.raft.start()
