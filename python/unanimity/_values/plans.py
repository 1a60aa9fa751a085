"""Compiles the conversion plan of an annotation, which the engine's `run_plan` executes.

A plan has a rule for each class, or tag, that has occurred at its position in a value. It covers
scalars, times, enums, lists, tuples, dicts, and objects that have exactly their declared fields,
apart from the extra fields of pydantic. `parts` converts the parts that it does not cover.
Invariant: a plan returns what `Writer` or `Reader` would, or NotImplemented.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from functools import partial
from typing import Any, Literal, NamedTuple
from uuid import UUID

from . import is_registered
from .caching import ClassCache
from .kinds.lazy_objects import is_mapped
from .kinds.objects import INTERNAL, caches_hash, fields_of, is_model, slots_of
from .kinds.real_dates import real
from .kinds.standard_library import base_of
from .names import name_of, names_of, recorded_class
from .tags import Tag, Tagged, tagged, untagged
from .type_hints.hints import ANY, Hint
from .writer import Writer

Mode = Literal["read", "write", "write public"]
new_object = object.__new__

_IMMUTABLE = (type(None), bool, int, float, real.date, timedelta, Decimal, UUID)
_MODEL_SLOTS = ("__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")
_Rule = tuple[Any, ...] | None


class Action(IntEnum):
    """The first item of a rule. The others are its arguments."""

    KEEP = 0
    MEASURE = 1
    ITEMS = 2
    """Takes the plans of the items. The last one applies to all further items."""
    ENTRIES = 3
    """Takes the plans for the known keys, and the plan for all others."""
    CALL = 4
    """Takes a function that converts the value."""
    BY_TAG = 5
    WRITE_OBJECT = 6
    READ_OBJECT = 7


class Layout(NamedTuple):
    """The rule for an object."""

    action: Action
    subject: Tag | type
    """The tag to write, or the class to create."""
    fields: dict[str, Plan]
    slots: dict[str, Callable[..., Any]] | None
    """The getter or setter of each field, if the object has no `__dict__`."""
    model: tuple[Any, ...] | None
    """The setters of a model's own slots, whether it allows extra fields, and their plan."""
    check: Callable[[Any, Tagged], bool] | None


def plan_of(hint: Hint, mode: Mode, is_exact: bool = False) -> Plan:
    """Return the plan of an annotation. Inside an object, it is exact: no data is converted."""
    plan: Plan | None = hint.plans.get((mode, is_exact))
    if plan is None:
        plan = hint.plans[mode, is_exact] = Plan(hint, mode, is_exact)
    return plan


class Plan(ClassCache):
    """The rules for one position in a value, which are compiled on first use."""

    def __init__(self, hint: Hint, mode: Mode, is_exact: bool) -> None:
        """Start without rules."""
        super().__init__()
        self.hint, self._mode, self.is_exact = hint, mode, is_exact
        self.is_public = mode == "write public"

    def __missing__(self, key: type | Tag) -> _Rule:
        rule = self._for_tag(key) if isinstance(key, Tag) else self._for_class(key)
        # A class that the general path has yet to record may get a rule later.
        if rule is not None:
            self[key] = rule
        return rule

    def _inner(self, hint: Hint) -> Plan:
        return plan_of(hint, self._mode, self.is_exact)

    def _for_class(self, kind: type) -> _Rule:
        hint, reads = self.hint, self._mode == "read"
        if issubclass(kind, Tagged):
            return (Action.BY_TAG,) if reads else None
        if is_registered(kind) or not (self.is_exact or kind is type(None) or hint.matching(kind)):
            return None
        if kind in _IMMUTABLE:
            return (Action.KEEP,)
        if kind in (list, tuple):
            return Action.ITEMS, *map(self._inner, hint.items(kind))
        if kind is dict:
            known, other = hint.values(dict)
            plans = {key: self._inner(it) for key, it in known.items()}
            return Action.ENTRIES, plans, self._inner(other)
        if reads:
            is_kept = kind in (str, bytes, real.datetime, time) or issubclass(kind, Enum)
            return (Action.KEEP,) if is_kept else None
        if kind in (str, bytes):
            return (Action.MEASURE,)
        if kind in (real.datetime, time):
            return Action.CALL, _write_time
        name = name_of(kind)
        if issubclass(kind, Enum) and self._mode == "write public":
            return Action.CALL, partial(_write_enum, None)
        if recorded_class(name) is not kind or self._class_named(name) is not kind:
            return None
        if issubclass(kind, Enum):
            return Action.CALL, partial(_write_enum, Tag("enum", names_of(kind)))
        return self._for_object(kind)

    def _for_tag(self, tag: Tag) -> _Rule:
        kind = self._class_named(tag.names[0]) if tag.kind in ("enum", "object") else None
        if kind is None or issubclass(kind, Enum) != (tag.kind == "enum"):
            return None
        if issubclass(kind, Enum):
            return Action.CALL, partial(_read_enum, kind)
        return self._for_object(kind)

    def _class_named(self, name: str) -> type | None:
        """Return the class that a reader finds, unless that depends on the loaded modules."""
        for choice in self.hint.choices:
            if name_of(choice.kind) == name:
                return choice.kind
        found = recorded_class(name)
        return found if found is not None and self.hint.matching(found) else None

    def _for_object(self, kind: Any) -> _Rule:
        if not _consists_of_fields(kind):
            return None
        hints, slots, reads = self.hint.fields(kind), slots_of(kind), self._mode == "read"
        fields = {
            name: plan_of(hints.get(name, ANY), self._mode, True) for name in fields_of(kind) or ()
        }
        access = model = None
        if is_model(kind):
            allows_extra = kind.model_config.get("extra") == "allow"
            model = (
                *(slots[name].__set__ for name in _MODEL_SLOTS),
                allows_extra,
                plan_of(ANY, self._mode, True),
            )
        elif not kind.__dictoffset__:
            access = {name: it.__set__ if reads else it.__get__ for name, it in slots.items()}
        if reads:
            return Layout(Action.READ_OBJECT, kind, fields, access, model, None)
        check = _is_dumped_as_recorded if model and self._mode == "write public" else None
        tag = Tag("object", names_of(kind))
        return Layout(Action.WRITE_OBJECT, tag, fields, access, model, check)


def _consists_of_fields(kind: Any) -> bool:
    """Whether the fields of an instance are all in its `__dict__`, or are all of its slots."""
    fields = fields_of(kind)
    if fields is None or kind.__new__ is not new_object or issubclass(kind, (Enum, Collection)):
        return False
    if base_of(kind) or is_mapped(kind) or caches_hash(kind) or hasattr(kind, "lower_inc"):
        return False
    if not INTERNAL.isdisjoint(fields):
        return False
    slots = slots_of(kind).keys()
    if is_model(kind):
        is_special = kind.__private_attributes__ or getattr(kind, "__pydantic_root_model__", True)
        return not is_special and slots == set(_MODEL_SLOTS)
    return not slots if kind.__dictoffset__ else slots == fields.keys()


def _is_dumped_as_recorded(model: Any, record: Tagged) -> bool:
    """Whether the serializers of a model leave its fields as they are."""
    dump = model.model_dump()
    return type(dump) is dict and list(dump.items()) == list(untagged(record).items())


def _write_time(value: datetime | time) -> Any:
    # The journal returns any other time zone as another object.
    is_kept = value.tzinfo is None or value.tzinfo is timezone.utc
    return value if is_kept else Writer().write(value)


def _write_enum(tag: Tag | None, member: Enum) -> Any:
    value = member.value
    is_simple = type(value) is int or (type(value) is str and value.isascii())
    if not is_simple or type(member)(value) is not member:
        return NotImplemented
    if tag is None:
        return member if Writer(is_public=True).write(member) is member else NotImplemented
    return tagged(tag, value)


def _read_enum(kind: type[Enum], record: Tagged) -> Any:
    value = record.plain()
    return kind(value) if type(value) in (int, str) else NotImplemented
