"""Checks a value against an annotation, including the items of its containers.

For an instance of a class, only the class is checked, since its constructor decides what is valid.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from ..problems import Problem
from .hints import ANY, Choice, Hint
from .pydantic_types import is_marker


def check_value(value: Any, hint: Hint) -> None:
    """Raise `Problem` unless the annotation allows the value."""
    failure: Problem | None = None
    for choice in _choices_for(value, hint):
        try:
            for step, item, item_hint in _contents(value, choice):
                try:
                    if item_hint is not ANY:
                        check_value(item, item_hint)
                except Problem as problem:
                    raise problem.inside(f"[{step!r}]") from None
        except Problem as problem:
            failure = failure or problem
        else:
            return
    # Omit the value, because it may be confidential and this message is logged.
    raise failure or Problem(f"is a {type(value).__name__} that does not match {hint}")


def check_fields(fields: Mapping[str, Any], choice: Choice) -> None:
    """Check the values that are about to be passed to the constructor of a class."""
    converted = {it.name for it in getattr(choice.kind, "__attrs_attrs__", ()) if it.converter}
    for name, value in fields.items():
        # `note: str = None` is a common way to declare an optional field.
        is_default = value is None and getattr(choice.kind, name, ...) is None
        if name not in converted and not is_default:
            try:
                check_value(value, choice.fields.get(name, ANY))
            except Problem as problem:
                raise problem.inside(f".{name}") from None


def _choices_for(value: Any, hint: Hint) -> list[Choice]:
    kind = type(value)
    choices = [*hint.matching(kind), *(it for it in hint.choices if is_marker(it.kind))]
    if kind is bool:
        choices = [choice for choice in choices if choice.kind is not int]
    elif isinstance(value, int):
        choices += hint.matching(float)
    return [it for it in choices if not it.literal or (kind is it.kind and value == it.literal[0])]


def _contents(value: Any, choice: Choice) -> list[tuple[Any, Any, Hint]]:
    """Return the key, value and hint of everything that the annotation describes inside a value."""
    if choice.is_typed_dict:
        for key in sorted(choice.required_keys - value.keys()):
            raise Problem(f"is missing the key {key!r}, which {choice.declared.__name__} requires")
    elif not choice.arguments or not isinstance(value, Collection):
        return []
    if isinstance(value, Mapping):
        keys = [] if choice.is_typed_dict else [(key, key, choice.item(0)) for key in value]
        return keys + [(key, item, choice.value(key)) for key, item in value.items()]
    if choice.length not in (None, len(value)):
        raise Problem(f"has {len(value)} items, but its type annotation requires {choice.length}")
    return [(index, item, choice.item(index)) for index, item in enumerate(value)]
