"""Reads and restores the state of dataclasses, attrs classes and pydantic models.

Invariant: an object is restored from its state, as `pickle` does. Validators, converters and
`__post_init__` have already run on that state, so they do not run again.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import sys
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from types import MemberDescriptorType
from typing import Any, NamedTuple

from ..caching import by_class
from ..problems import Problem
from .lazy_objects import PASS_THE_KEY, is_mapped, load_columns, without_relationships

# Internal attributes of `typing`, attrs, pydantic and `StableSet`.
INTERNAL = frozenset(
    (
        *("__dict__", "__weakref__", "__orig_class__", "_attrs_cached_hash", "__fields_set__"),
        *("__pydantic_extra__", "__pydantic_fields_set__", "__pydantic_private__"),
        "_stable_order",
    )
)


class Field(NamedTuple):
    """A field of a class."""

    parameter: str | None
    """The name of the field's constructor parameter, if it has one."""
    default: Callable[[Any], Any] | None
    """Takes the object, on which the preceding fields are set, and returns the default value."""


@by_class
def is_model(kind: type) -> bool:
    """Whether this is a pydantic 1 or pydantic 2 model."""
    return hasattr(kind, "__pydantic_fields_set__") or hasattr(kind, "__fields_set__")


@by_class
def fields_of(kind: Any) -> Mapping[str, Field] | None:
    """Return the fields of a dataclass, attrs class or pydantic model, or else None."""
    if is_model(kind):
        declared = kind.model_fields if hasattr(kind, "model_fields") else kind.__fields__
        return {name: Field(name, _model_default(it)) for name, it in declared.items()}
    if hasattr(kind, "__attrs_attrs__"):
        return {it.name: _attrs_field(it) for it in kind.__attrs_attrs__}
    if dataclasses.is_dataclass(kind):
        return {it.name: _dataclass_field(it) for it in dataclasses.fields(kind)}
    return None


def _model_default(field: Any) -> Callable[[Any], Any] | None:
    if not hasattr(field, "is_required"):
        return None if field.required else lambda _: field.get_default()
    if field.is_required():
        return None
    if "validated_data" in inspect.signature(field.get_default).parameters:
        return lambda it: field.get_default(call_default_factory=True, validated_data=vars(it))
    return lambda _: field.get_default(call_default_factory=True)


def _dataclass_field(field: dataclasses.Field[Any]) -> Field:
    parameter = field.name if field.init else None
    default, factory = field.default, field.default_factory
    if factory is not dataclasses.MISSING:
        return Field(parameter, lambda _: factory())
    if type(default).__name__ == "FieldInfo":
        # A pydantic dataclass.
        return Field(parameter, _model_default(default))
    return Field(parameter, None if default is dataclasses.MISSING else lambda _: default)


def _attrs_field(field: Any) -> Field:
    parameter = (getattr(field, "alias", None) or field.name.lstrip("_")) if field.init else None
    has_default = type(field.default).__name__ != "_Nothing"
    return Field(parameter, partial(_attrs_default, field) if has_default else None)


def _attrs_default(field: Any, instance: Any) -> Any:
    value = field.default
    if hasattr(value, "takes_self"):
        value = value.factory(instance) if value.takes_self else value.factory()
    return field.converter(value) if callable(field.converter) else value


@by_class
def slots_of(kind: type) -> Mapping[str, MemberDescriptorType]:
    """Return the attributes that are declared by `__slots__`."""
    return {
        name: member
        for base in reversed(kind.__mro__)
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType)
    }


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the instance attributes of an object, without cached properties."""
    kind = type(value)
    found = dict(getattr(value, "__dict__", ()))
    for name, slot in slots_of(kind).items():
        try:
            found[name] = slot.__get__(value)
        except AttributeError:
            continue
    for name in _skipped(kind).intersection(found):
        del found[name]
    return found


def state_of(value: Any) -> dict[str, Any]:
    """Like `attributes_of`, after loading the fields that the class provides on access."""
    kind = type(value)
    if is_mapped(kind):
        load_columns(value)
        return without_relationships(value, attributes_of(value))
    found, declared = attributes_of(value), fields_of(kind) or {}
    if declared.keys() <= found.keys():
        return found
    for name in [name for name in declared if name not in found]:
        try:
            getattr(value, name, None)
        except Exception as error:
            problem = Problem(f"cannot be loaded: {error!r}; {PASS_THE_KEY}")
            raise problem.inside(f".{name}") from error
    return attributes_of(value)


@by_class
def _skipped(kind: type) -> frozenset[str]:
    members = (member for base in kind.__mro__ for member in vars(base).items())
    cached = {name for name, member in members if isinstance(member, cached_property)}
    return INTERNAL | cached.difference(fields_of(kind) or ())


def set_attributes(value: Any, attributes: Mapping[str, Any]) -> None:
    """Set attributes directly, bypassing properties and `__setattr__`."""
    slots = slots_of(type(value))
    for name, item in attributes.items():
        if name in slots:
            slots[name].__set__(value, item)
        elif hasattr(value, "__dict__"):
            vars(value)[name] = item


def model_state(model: Any) -> tuple[set[str], dict[str, Any], dict[str, Any]]:
    """Return the fields that were set on a model, its extra fields, and its private attributes."""
    if not hasattr(model, "__pydantic_fields_set__"):
        return model.__fields_set__, {}, {}
    return model.model_fields_set, model.model_extra or {}, model.__pydantic_private__ or {}


def left_missing(value: Any, attributes: Mapping[str, Any]) -> list[str]:
    """Return the fields that were not set, and whose default is pydantic's `MISSING`."""
    missing = getattr(sys.modules.get("pydantic_core"), "MISSING", None)
    if missing is None:
        return []
    return [
        name
        for name, field in (fields_of(type(value)) or {}).items()
        if attributes.get(name) is missing
        and name not in getattr(value, "__pydantic_fields_set__", ())
        and field.default is not None
        and field.default(value) is missing
    ]


def restored(kind: Any, fields: dict[str, Any], state: Mapping[str, Any]) -> Any:
    """Restore an object. A field that is newer than the record gets its default."""
    declared = fields_of(kind) or {}
    omitted = state.get("omitted", {})
    if "attributes" in omitted:
        # Only the constructor can provide what was not recorded, such as a lock.
        value = constructed(kind, fields)
    else:
        value = object.__new__(kind)
        if hasattr(kind, "__pydantic_fields_set__"):
            _start_model(value)
        elif caches_hash(kind):
            set_attributes(value, {"_attrs_cached_hash": None})
    set_attributes(value, {name: fields[name] for name in declared if name in fields})
    for name, field in declared.items():
        if name not in fields and name not in state.get("absent", ()):
            if field.default is None:
                raise Problem(
                    f"was recorded without the field '{name}' of {kind.__name__}; give the field a "
                    "default"
                )
            set_attributes(value, {name: field.default(value)})
    if is_model(kind):
        _finish_model(value, fields, state)
    set_attributes(value, state.get("attributes", {}))
    return value


@by_class
def caches_hash(kind: type) -> bool:
    """Whether this is an attrs class whose instances keep their hash."""
    code = getattr(kind.__hash__, "__code__", None)
    return code is not None and "_attrs_cached_hash" in code.co_names


@by_class
def _base_model(kind: type) -> Any:
    """Return `BaseModel`, whose `__setstate__` a class may have overridden."""
    return next(base for base in reversed(kind.__mro__) if "__setstate__" in vars(base))


def _start_model(model: Any) -> None:
    empty: dict[str, Any] = {"__dict__": {}, "__pydantic_fields_set__": set()}
    _base_model(type(model)).__setstate__(
        model, {**empty, "__pydantic_extra__": None, "__pydantic_private__": None}
    )


def _finish_model(model: Any, fields: dict[str, Any], state: Mapping[str, Any]) -> None:
    kind = type(model)
    declared, extra = fields_of(kind) or {}, state.get("extra", {})
    was_set = {*fields, *extra}.difference(state.get("unset", ()))
    was_set.intersection_update({*declared, *extra})
    if not hasattr(kind, "__pydantic_fields_set__"):
        object.__setattr__(model, "__fields_set__", was_set)
        return
    object.__setattr__(model, "__pydantic_fields_set__", was_set)
    allows_extra = "extra" in state or kind.model_config.get("extra") == "allow"
    object.__setattr__(model, "__pydantic_extra__", extra if allows_extra else None)
    if "private" in state.get("omitted", ()):
        recorded = dict(vars(model))
        model.model_post_init(None)
        vars(model).update(recorded)
    if "private" in state or kind.__private_attributes__:
        private = {**(model.__pydantic_private__ or {}), **state.get("private", {})}
        for name, attribute in kind.__private_attributes__.items():
            if name not in private:
                default = _private_default(model, attribute)
                if type(default).__name__ != "PydanticUndefinedType":
                    private[name] = default
        object.__setattr__(model, "__pydantic_private__", private)


def _private_default(model: Any, attribute: Any) -> Any:
    if "validated_data" in inspect.signature(attribute.get_default).parameters:
        return attribute.get_default(call_default_factory=True, validated_data=vars(model))
    return attribute.get_default()


def constructed(kind: Any, values: Any) -> Any:
    """Call the constructor of a class with field values; pydantic validates them."""
    if is_model(kind):
        return _built_model(kind, values)
    given, later = {}, {}
    for name, field in (fields_of(kind) or {}).items():
        if name not in values:
            if field.default is None and field.parameter is not None:
                raise Problem(f"is missing '{name}', which is a required field of {kind.__name__}")
        elif field.parameter is None:
            later[name] = values[name]
        else:
            given[field.parameter] = values[name]
    value = kind(**given)
    for name, item in later.items():
        object.__setattr__(value, name, item)
    return value


def has_aliases(kind: Any) -> bool:
    """Whether this is a pydantic dataclass whose input names a field differently."""
    fields = {} if is_model(kind) else getattr(kind, "__pydantic_fields__", {})
    return any(it.validation_alias or it.alias for it in fields.values())


def validated(kind: Any, values: Any, *, as_json: bool = False) -> Any:
    """Build a model or a dataclass of pydantic 2 from the aliases or the names of its fields."""
    validator = kind.__pydantic_validator__
    options = {"by_name": True} if _takes_names(sys.modules["pydantic"].BaseModel) else {}
    if as_json:
        return validator.validate_json(json.dumps(values), **options)
    return validator.validate_python(values, **options)


def _built_model(kind: Any, values: Any) -> Any:
    if not hasattr(kind, "model_validate"):
        return kind.parse_obj(values)
    # Earlier releases recorded fields by name, while a JSON message uses their aliases.
    return kind.model_validate(values, **({"by_name": True} if _takes_names(kind) else {}))


@by_class
def _takes_names(kind: Any) -> bool:
    return "by_name" in inspect.signature(kind.model_validate).parameters
