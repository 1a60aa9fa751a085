"""Validates a saga before it runs, and an open one against new code.

The engine's rules validate the order of the steps. This adds what only the Python stores know, and
raises errors that point to the code that added the step.
Invariant: each message names the step and says how to fix it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from .. import _engine
from .._base.step_order import Operation
from .._exceptions import InvalidRequest
from .._stores import types_in
from .._stores.operations import types_of
from .._stores.step_functions import mistake_in_arguments
from .._types import CoordinationType

if TYPE_CHECKING:
    from .._observe.history.records import CoordinationRecord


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


def mistakes_of_open(
    record: CoordinationRecord, stores: Mapping[str, Any], *, ignores_others: bool
) -> list[str]:
    """Find the calls that a saga or an eventual change may still make, but the stores lack."""
    operations, steps = record.operations, {it.operation_id: it for it in record.steps}
    is_saga = record.coordination_type is not CoordinationType.EVENTUAL_CONSISTENCY
    may_undo = is_saga and record.decision != "COMMIT"
    after_pivot = _engine.check_saga_order([*map(_order_of, operations)])[1] if may_undo else []
    found = []
    for operation in operations:
        id, name = operation["operation_id"], operation["store"]
        step = steps.get(id)
        has_started = step is not None and step.started_at is not None
        is_done = step is not None and step.completed_at is not None
        may_run = not is_done and record.decision != "ABORT"
        is_undone = step is not None and step.compensated_at is not None
        may_be_undone = may_undo and (may_run or has_started) and not is_undone
        may_be_undone &= id not in after_pivot and operation.get("compensation", True) is not None
        if name not in stores:
            if (may_run or may_be_undone) and not ignores_others:
                found.append(f"step '{id}' needs the store '{name}', which the code does not have")
            continue
        if may_run:
            # Unlike in a new saga, a compensation does not excuse an unknown type.
            alone = {key: it for key, it in operation.items() if key != "compensation"}
            found += _unsupported([{"type": "", **alone}], stores)
        if may_be_undone:
            found += _cannot_undo({"type": "", **operation}, stores[name])
    return found


def _cannot_undo(operation: Operation, store: Any) -> list[str]:
    """Check the compensation of a step that is already recorded."""
    step, undoing = f"step '{operation['operation_id']}'", operation.get("compensation", True)
    if not isinstance(undoing, Mapping):
        known = types_in(store, "compensable_operations")
        # A caller may claim that a store without a list can undo the step.
        if operation["type"] in (known or ()) or ("compensation" in operation and not known):
            return []
        return [f"{step} ({operation['store']}.{operation['type']}) {_why_not_built_in(store)}"]
    registered = getattr(store, "operations", None)
    handlers = registered if isinstance(registered, Mapping) else {}
    handler = getattr(handlers.get(undoing.get("type")), "handler", None)
    mistake = _why_unusable(undoing, store) or mistake_in_arguments(handler, undoing)
    return [] if mistake is None else [f"{step} {mistake}"]


def _mistakes(operations: Sequence[Operation], stores: Mapping[str, Any]) -> list[str]:
    if not operations:
        return ["it has no steps; add one with step()"]
    # This runs for every saga, so one pass finds out which checks are needed.
    names, is_chain = set(), True
    for operation in operations:
        names.add(operation["operation_id"])
        is_chain = is_chain and "depends_on" not in operation and "pivot" not in operation
    # Each check assumes that the previous ones passed.
    if len(names) < len(operations):
        counts = Counter(it["operation_id"] for it in operations)
        repeated = (name for name, count in counts.items() if count > 1)
        return [f"two steps have the id '{name}'; step ids must be unique" for name in repeated]
    error, ids = (None, []) if is_chain else _engine.check_saga_order([*map(_order_of, operations)])
    if error is not None:
        return [_wrong_order(error, [f"'{it}'" for it in ids], operations)]
    return _unsupported(operations, stores) or _uncompensable(operations, stores, set(ids))


def _order_of(operation: Operation) -> tuple[str, list[str] | None, bool]:
    needs = operation.get("depends_on")
    return operation["operation_id"], needs and [*map(str, needs)], bool(operation.get("pivot"))


def _wrong_order(error: str, ids: list[str], operations: Sequence[Operation]) -> str:
    if error == "unknown":
        known = ", ".join(f"'{it['operation_id']}'" for it in operations)
        return f"step {ids[0]} depends on the unknown step {ids[1]}; the steps are {known}"
    if error == "cycle":
        shown = " depends on ".join(ids)
        return f"its steps have a dependency cycle: {shown}; remove one of these dependencies"
    shown = " and ".join(ids)
    return f"{shown} are pivots, but a saga can have only one point of no return; choose one"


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


def _uncompensable(
    operations: Sequence[Operation], stores: Mapping[str, Any], after_pivot: Collection[str]
) -> list[str]:
    """Find steps that may need to be undone but have no compensation."""
    found = []
    name = store = None
    compensable: Collection[str] = ()
    for operation in operations:
        if operation["operation_id"] in after_pivot:
            continue
        if operation["store"] != name:
            store = stores.get(name := operation["store"])
            compensable = types_in(store, "compensable_operations") or ()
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
