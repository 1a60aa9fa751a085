"""Notices a step's changes to `ctx.deps`, which a replay cannot repeat.

The deps may hold connections and secrets, so a step records only the names of the fields that have
changed, each with a digest of its earlier state. Invariant: a replay fails only if such a field
still has that state. It has another if workflow code made the change, or if the object is global.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from hashlib import sha256
from inspect import getattr_static
from itertools import chain, islice
from types import MemberDescriptorType, SimpleNamespace
from typing import Any
from uuid import UUID

from pydantic import BaseModel

from .._base.log import logger
from .._exceptions import InvalidUse

__all__ = ["checked_result", "digests_of", "with_changes"]

_LOG = logger("unanimity.workflows")

# These keys are stored data. Earlier releases ignore the first in the result of a tool.
_CHANGED, _RESULT = "unanimity.changed_deps", "unanimity.result"
# Every step examines the deps twice, so the rest of a larger field is left out.
_VALUES_MAX = 10_000
_SCALARS = (type(None), int, float, str, bytes, Decimal, UUID, date, time, timedelta)
_SETS = (set, frozenset)
_CONTAINERS = (dict, list, tuple, deque, *_SETS)
_ADVICE = (
    "Return the data from the step, and store it in a hook or in a tool with durable=False. If "
    "the workflow does not depend on it, as with a cache, begin the field's name with an underscore"
)


def digests_of(deps: object) -> dict[str, str]:
    """Return a digest of the plain data in each public field, by the field's name in messages."""
    if isinstance(deps, dict):
        items = islice(deps.copy().items(), _VALUES_MAX)
        return {f"[{key!r}]": _digest(it) for key, it in items if not str(key).startswith("_")}
    if isinstance(deps, (*_CONTAINERS, *_SCALARS)):
        return {"": _digest(deps)}
    return {f".{name}": _digest(it) for name, it in _public_fields(deps).items()}


def _public_fields(value: object) -> dict[str, object]:
    """Read attributes without running properties."""
    fields = dict(getattr(value, "__dict__", {}))
    if isinstance(value, BaseModel):
        fields |= value.model_extra or {}
    slotted = (vars(it) for it in type(value).__mro__ if "__slots__" in vars(it))
    for name in (it for it in chain.from_iterable(slotted) if not it.startswith("_")):
        if isinstance(getattr_static(value, name, None), MemberDescriptorType):
            fields[name] = getattr(value, name, None)
    return {
        name: it
        for name, it in fields.items()
        if not name.startswith("_")
        and not isinstance(getattr_static(type(value), name, None), cached_property)
    }


def _digest(value: object) -> str:
    return sha256(ascii(list(_tokens(value))).encode()).hexdigest()[:16]


def _tokens(root: object) -> Iterator[object]:
    """Describe a value breadth first, in the same way in every process."""
    pending, room = deque([root]), _VALUES_MAX
    while pending:
        value = pending.popleft()
        if isinstance(value, Enum):
            yield value.name
        elif isinstance(value, int):
            # The decimal form has a limit on its length.
            yield hex(value)
        elif isinstance(value, _SCALARS):
            yield value if isinstance(value, bytes) else str(value)
        elif (parts := _parts_of(value)) is None:
            # A client that is created on first use is not a change.
            yield str(None)
        else:
            yield type(value).__name__, len(parts)
            pending += parts[:room]
            room = max(room - len(parts), 0)


def _parts_of(value: Any) -> list[object] | None:
    """Return the contents of plain data, or None for any other object."""
    if isinstance(value, _SETS):
        return [*sorted(str(it) if isinstance(it, _SCALARS) else "" for it in list(value))]
    if isinstance(value, _CONTAINERS):
        # A synchronous tool may be changing it in another thread.
        return [*value, *value.values()] if isinstance(value, dict) else list(value)
    if is_dataclass(value) or isinstance(value, (BaseModel, SimpleNamespace)):
        return list(_public_fields(value).values())
    return None


def with_changes(step: str, result: object, before: dict[str, str], deps: object) -> object:
    """Return what the step records: its result, and the fields that differ from `before`."""
    after, unset = digests_of(deps), _digest(None)
    changed = {
        it: before.get(it) for it in before | after if before.get(it, unset) != after.get(it, unset)
    }
    if not changed:
        return result
    _warn_once(step, max(changed))
    return {**(result if isinstance(result, dict) else {_RESULT: result}), _CHANGED: changed}


# The keys of a dict are fields too, so there may be any number of them.
@lru_cache(maxsize=1_000)
def _warn_once(step: str, field: str) -> None:
    _LOG.warning(
        "ctx.deps%s changed while the step %s was running; if the step changed it, a run that is "
        "resumed later will be parked. %s",
        field,
        step,
        _ADVICE,
    )


def checked_result(step: str, recorded: object, deps: object, *, is_replay: bool) -> object:
    """Return the step's result. Raises `InvalidUse` if a replay lacks the step's changes."""
    if not isinstance(recorded, dict) or _CHANGED not in recorded:
        return recorded
    result = dict(recorded)
    changed, now = result.pop(_CHANGED), digests_of(deps)
    if is_replay and (lost := [it for it, before in changed.items() if now.get(it) == before]):
        raise InvalidUse(
            f"the step {step} changed ctx.deps{max(lost)}, and a replay cannot repeat that; "
            f"cancel this run, and fix the step. {_ADVICE}"
        )
    return result.get(_RESULT, result)
