"""Validates a saga before it runs.

The engine validates the request too, but these errors point to the code that added the step.
Invariant: each message names the step and says how to fix it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from .._base.step_order import Operation, followers, in_order, needs
from .._exceptions import InvalidRequest
from .._stores.operations import types_of
from .._stores.step_functions import mistake_in_arguments


def check(
    coordination_id: str, operations: Sequence[Operation], stores: Mapping[str, Any] | None
) -> None:
    """Raise InvalidRequest listing all the problems found."""
    if mistakes := _mistakes(operations, stores or {}):
        message = "; ".join(mistakes)
        raise InvalidRequest(
            f"saga '{coordination_id}': {message}",
            code="request.invalid",
            coordination_id=coordination_id,
        )


def _mistakes(operations: Sequence[Operation], stores: Mapping[str, Any]) -> list[str]:
    if not operations:
        return ["it has no steps; add one with step()"]
    # This runs for every saga, so one pass finds out which checks are needed.
    names, pivots, is_chain = set(), [], True
    for operation in operations:
        names.add(operation["operation_id"])
        is_chain = is_chain and "depends_on" not in operation
        if operation.get("pivot"):
            pivots.append(operation["operation_id"])
    # Each check assumes that the previous ones passed.
    if len(names) < len(operations):
        return _duplicates(operations)
    if not is_chain and (found := _unknown(operations) or _cycle(needs(operations))):
        return found
    return _unsupported(operations, stores) or [
        *_several_pivots(pivots),
        *_uncompensable(operations, stores, pivots[0] if pivots else None),
    ]


def _duplicates(operations: Sequence[Operation]) -> list[str]:
    seen: set[str] = set()
    duplicates: dict[str, None] = {}
    for operation in operations:
        name = operation["operation_id"]
        if name in seen:
            duplicates[name] = None
        seen.add(name)
    return [f"two steps have the id '{name}'; step ids must be unique" for name in duplicates]


def _unknown(operations: Sequence[Operation]) -> list[str]:
    names = {operation["operation_id"]: None for operation in operations}
    known = ", ".join(f"'{name}'" for name in names)
    return [
        f"step '{name}' depends on the unknown step {id!r}; the steps are {known}"
        for name, before in needs(operations).items()
        for id in before
        if id not in names
    ]


def _unsupported(operations: Sequence[Operation], stores: Mapping[str, Any]) -> list[str]:
    """Find steps that their store does not support, or whose function rejects their arguments."""
    found = []
    name = None
    known: Collection[str] | None = None
    handlers: Mapping[Any, Any] = {}
    for operation in operations:
        # Consecutive steps often use the same store.
        if operation["store"] != name:
            store = stores.get(name := operation["store"])
            registered = getattr(store, "operations", None)
            if isinstance(registered, dict):
                known = handlers = registered
            else:
                known = None if store is None else types_of(store)
                handlers = registered if isinstance(registered, Mapping) else {}
        type = operation["type"]
        # With a compensation, allow it: another process, such as a newer version, may support it.
        if known is not None and type not in known and "compensation" not in operation:
            shown = ", ".join(f"'{name}'" for name in sorted(known)) or "none"
            what = f"has the type '{type}', which the store '{operation['store']}' does not support"
            found.append(f"step '{operation['operation_id']}' {what}; its operations are {shown}")
        if not handlers:
            continue
        undoing: Any = operation.get("compensation")
        has_undoing = undoing is not None and isinstance(undoing, Mapping)
        for called in (operation, undoing) if has_undoing else (operation,):
            handler = getattr(handlers.get(called.get("type")), "handler", None)
            if mistake := mistake_in_arguments(handler, called):
                found.append(f"step '{operation['operation_id']}' {mistake}")
    return found


def _cycle(needed: Mapping[str, Sequence[str]]) -> list[str]:
    if in_order(needed) is not None:
        return []
    # Every blocked step depends on another blocked step, so following them leads to the cycle.
    done: set[str] = set()
    while ready := {n for n, before in needed.items() if n not in done and done.issuperset(before)}:
        done |= ready
    path = [next(name for name in needed if name not in done)]
    while path.count(path[-1]) == 1:
        path.append(next(id for id in needed[path[-1]] if id not in done))
    cycle = path[path.index(path[-1]) :]
    shown = " depends on ".join(f"'{name}'" for name in cycle)
    return [f"its steps have a dependency cycle: {shown}; remove one of these dependencies"]


def _several_pivots(pivots: Sequence[str]) -> list[str]:
    if len(pivots) < 2:
        return []
    shown = " and ".join(f"'{name}'" for name in pivots)
    return [f"{shown} are pivots, but a saga can have only one point of no return; choose one"]


def _uncompensable(
    operations: Sequence[Operation], stores: Mapping[str, Any], pivot: str | None
) -> list[str]:
    """Find steps that may need to be undone but have no compensation."""
    after_pivot = () if pivot is None else _pivot_and_dependents(pivot, needs(operations))
    found = []
    name = store = None
    compensable: Collection[str] = ()
    for operation in operations:
        if operation["operation_id"] in after_pivot:
            continue
        if operation["store"] != name:
            store = stores.get(name := operation["store"])
            compensable = getattr(store, "compensable_operations", ())
        if "compensation" in operation:
            reason = _why_unusable(operation["compensation"], store)
        elif store is None or operation["type"] in compensable:
            continue
        else:
            reason = _why_not_built_in(store)
        if reason is not None:
            found.append(
                f"step '{operation['operation_id']}' ({operation['store']}.{operation['type']}) "
                f"{reason}; set a compensation, or compensation=None if there is nothing to undo"
            )
    return found


def _pivot_and_dependents(pivot: str, needed: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the pivot and all steps that depend on it, directly or indirectly."""
    later = followers(needed)
    found: set[str] = set()
    ahead = [pivot]
    while ahead:
        name = ahead.pop()
        if name not in found:
            found.add(name)
            ahead += later.get(name, ())
    return found


def _why_not_built_in(store: Any) -> str:
    module = getattr(getattr(store, "compensate_operation", None), "__module__", None)
    # Users cannot set that attribute on built-in stores, so do not suggest it for them.
    if module is not None and module.partition(".")[0] != "unanimity":
        return "may need to be undone, but is not in its store's compensable_operations"
    return "may need to be undone, but its store cannot undo it"


def _why_unusable(undoing: Any, store: Any) -> str | None:
    if undoing is None:
        return None
    types = getattr(store, "compensation_types", None)
    if not isinstance(undoing, Mapping) or not isinstance(undoing.get("type"), str):
        return f"has the compensation {undoing!r}, which has no 'type'"
    if types is not None and undoing["type"] not in types:
        shown = ", ".join(f"'{type}'" for type in sorted(types))
        return f"is compensated by '{undoing['type']}', but its store supports only {shown}"
    return None
