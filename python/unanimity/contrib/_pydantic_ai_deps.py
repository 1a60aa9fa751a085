"""Notices a step's changes to `ctx.deps`, which a replay cannot repeat.

The deps may hold connections and secrets, so a step records only the names of the fields that have
changed, each with a digest of its earlier state. Invariant: a replay fails only if such a field
still has that state. It has another if workflow code made the change, or if the object is global.
"""

from __future__ import annotations

from collections import deque
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from hashlib import sha256
from itertools import chain, islice
from types import MemberDescriptorType, SimpleNamespace
from typing import Any
from uuid import UUID

from pydantic import BaseModel

from .._base.log import logger
from .._exceptions import InvalidUse

_LOG = logger("unanimity.workflows")

# These keys are stored data. Earlier releases ignore the first in the result of a tool.
_CHANGED, _RESULT = "unanimity.changed_deps", "unanimity.result"
# Every step examines the deps twice, so a larger field is rejected.
_VALUES_MAX = 100_000
# The other items of a dict count as one field.
_KEYS_MAX = 1_000
_LITERALS = frozenset((type(None), bool, float, str, bytes))
_SCALARS = (type(None), int, float, str, bytes, Decimal, UUID, date, time, timedelta)
_SETS = (set, frozenset)
_CONTAINERS = (dict, list, tuple, deque, *_SETS)
_ADVICE = (
    "Return the data from the step, and store it in a hook or in a tool with durable=False. If "
    "the workflow does not depend on it, as with a cache, keep it in an attribute whose name "
    "begins with an underscore"
)


def fields_of(deps: object) -> dict[str, object]:
    """Return the public attributes or the items of the deps, by their names in messages."""
    if isinstance(deps, dict):
        items = iter(deps.copy().items())
        named = {f"[{key!r}]": it for key, it in islice(items, _KEYS_MAX)}
        return named | {"[...]": rest} if (rest := dict(items)) else named
    if isinstance(deps, (*_CONTAINERS, *_SCALARS)):
        return {"": deps}
    return {f".{name}": it for name, it in _public_fields(deps).items()}


def digests_of(deps: object) -> dict[str, str]:
    """Return a digest of the plain data in each field."""
    return {name: _digest(it, name) for name, it in fields_of(deps).items()}


def _public_fields(value: object) -> dict[str, object]:
    """Read attributes without running properties."""
    slots, cached = _layout_of(type(value))  # type: ignore[arg-type]
    fields = dict(getattr(value, "__dict__", {})) | {it: getattr(value, it, None) for it in slots}
    public = {
        name: it for name, it in fields.items() if not name.startswith("_") and name not in cached
    }
    # Extra fields are data, like the keys of a dict.
    return public | (value.model_extra or {}) if isinstance(value, BaseModel) else public


@lru_cache(maxsize=1_000)
def _layout_of(kind: type) -> tuple[list[str], set[str]]:
    """Return the names of the public slots of a class, and of its cached properties."""
    slotted = chain.from_iterable(vars(it) for it in kind.__mro__ if "__slots__" in vars(it))
    members = {name: it for base in kind.__mro__[::-1] for name, it in vars(base).items()}
    slots = [it for it in slotted if isinstance(members[it], MemberDescriptorType)]
    cached = {name for name, it in members.items() if isinstance(it, cached_property)}
    return [it for it in slots if not it.startswith("_")], cached


def _digest(root: object, field: str = "") -> str:
    """Hash a value level by level, in the same way in every process."""
    digest, level, room = sha256(), [root], _VALUES_MAX
    # The value is kept so that its id is not reused.
    seen: dict[int, tuple[int, object]] = {}
    while level:
        below: list[object] = []
        for place, value in enumerate(level):
            kind = type(value)
            if kind in _LITERALS or (kind is int and value.bit_length() < 64):  # type: ignore[attr-defined]
                continue
            if id(value) in seen:
                level[place] = "seen", seen[id(value)][0]
            elif (parts := _parts_of(value)) is None:
                level[place] = _token_of(value)
            else:
                if not isinstance(value, (tuple, frozenset)):
                    seen[id(value)] = len(seen), value
                if len(parts) > room:
                    raise InvalidUse(
                        f"ctx.deps{field} has more than {_VALUES_MAX:,} values, which is too many "
                        "to check that no step changes them; keep them in an attribute whose name "
                        "begins with an underscore, and do not change them in a step"
                    )
                level[place] = kind.__name__, len(parts)
                below += parts
                room -= len(parts)
        digest.update(ascii(level).encode())
        level = below
    return digest.hexdigest()[:16]


def _token_of(value: object) -> object:
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, int):
        # The decimal form has a limit on its length.
        return hex(value)
    # A client that is created on first use is not a change.
    return str(value) if isinstance(value, _SCALARS) else None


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
