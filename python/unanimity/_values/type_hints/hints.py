"""What an annotation allows: the classes at each position inside a value.

A `Hint` is a flat list of alternatives. The hint for an item or a field is computed on demand, so
recursive annotations need no special treatment. A hint never determines the type of a recorded
value; it only restricts the classes that a record may name.
"""

from __future__ import annotations

import dataclasses
import types
import typing
from collections import abc
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import Any, ForwardRef, NamedTuple, TypeVar, get_args, get_origin
from weakref import WeakSet

from ..._base.forks import live_members
from ..caching import by_class
from ..reloads import is_redefined_subclass, latest, note_namespace, on_reload
from .annotations import Unresolved, annotations_of, evaluated, namespace_of

# These wrap a type, which is their first argument.
_QUALIFIERS = frozenset(("Annotated", "ClassVar", "Final", "NotRequired", "ReadOnly", "Required"))
# Stops the expansion of an alias that refers only to itself.
_EXPANSIONS_MAX = 50


class _Scope(NamedTuple):
    """Where an annotation was written."""

    namespace: Mapping[str, Any]
    variables: Mapping[Any, Hint]


def is_subclass(kind: type, base: type) -> bool:
    """Like `issubclass`, but every class satisfies a protocol that is not runtime-checkable."""
    try:
        return issubclass(kind, base) or is_redefined_subclass(kind, base)
    except TypeError:
        return bool(getattr(base, "_is_protocol", False))


class Choice:
    """One alternative of an annotation: a class with its type arguments, or one literal value."""

    def __init__(
        self, declared: type, arguments: tuple[Any, ...] = (), literal: tuple[Any, ...] = ()
    ) -> None:
        """`arguments` contains hints, or an ellipsis. `literal` contains at most one value."""
        self.declared = declared
        self.is_typed_dict = issubclass(declared, dict) and hasattr(declared, "__total__")
        self.kind = dict if self.is_typed_dict else declared
        """The class of the values."""
        self.arguments = arguments
        self.literal = literal
        self._fields: dict[str, Hint] | None = None

    @property
    def fields(self) -> dict[str, Hint]:
        """The hints of the annotated attributes of the class, inherited ones included."""
        if self._fields is None:
            self._fields = _fields_of(self.declared, self.arguments)
        return self._fields

    @property
    def required_keys(self) -> frozenset[str]:
        """The required keys of a `TypedDict`."""
        required = set(getattr(self.declared, "__required_keys__", ()))
        # `TypedDict` does not inspect string annotations.
        for name, annotation in annotations_of(self.declared).items():
            text = getattr(annotation, "__forward_arg__", annotation)
            if isinstance(text, str) and "NotRequired[" in text:
                required.discard(name)
            elif isinstance(text, str) and "Required[" in text:
                required.add(name)
        return frozenset(required)

    @property
    def length(self) -> int | None:
        """The length of a tuple that is annotated item by item."""
        is_fixed = self.kind is tuple and self.arguments and self.arguments[-1] is not ...
        return len(self.arguments) if is_fixed else None

    def item(self, index: int) -> Hint:
        """The hint of an item of a collection, or of a key of a mapping."""
        if self.length is not None:
            return self.arguments[index] if index < self.length else ANY
        return self.arguments[0] if self.arguments and self._is_standard() else ANY

    def value(self, key: Any) -> Hint:
        """The hint of a value of a mapping."""
        if self.is_typed_dict:
            return self.fields.get(key, ANY)
        return self.arguments[1] if len(self.arguments) == 2 and self._is_standard() else ANY

    def _is_standard(self) -> bool:
        # The type arguments of other generic classes can mean anything.
        return self.declared.__module__ in ("builtins", "collections", "collections.abc")


class Hint:
    """The alternatives of an annotation."""

    def __init__(self, choices: abc.Callable[[], Iterable[Choice]]) -> None:
        """`choices` lists the alternatives, and is called when they are first needed."""
        self._list_choices = choices
        self._choices: tuple[Choice, ...] | None = None
        self._known: dict[Any, Any] = {}
        self.plans: dict[Any, Any] = {}
        """The cache of `plans.plan_of`."""

    @property
    def choices(self) -> tuple[Choice, ...]:
        """The alternatives. `Any` is represented as `object`."""
        choices = self._choices
        if choices is None:
            choices = self._choices = tuple(dict.fromkeys(self._list_choices()))
            _evaluated.add(self)
        return choices

    def matching(self, kind: type) -> tuple[Choice, ...]:
        """The alternatives that allow an instance of this class."""
        found: tuple[Choice, ...] | None = self._known.get(kind)
        if found is None:
            found = tuple(it for it in self.choices if is_subclass(kind, it.kind))
            self._known[kind] = found
        return found

    def items(self, kind: type) -> tuple[Hint, ...]:
        """The hints of the items of a collection. The last one applies to all further items."""
        found: tuple[Hint, ...] | None = self._known.get(("items", kind))
        if found is None:
            # A tuple may stand in for a list, and vice versa.
            choices = self._containers(kind)
            count = max((it.length or 0 for it in choices), default=0) + 1
            found = tuple(_union([it.item(n) for it in choices]) for n in range(count))
            self._known["items", kind] = found
        return found

    def values(self, kind: type) -> tuple[dict[str, Hint], Hint]:
        """The hints for a mapping's values: one for each known key, and one for all other keys."""
        found: tuple[dict[str, Hint], Hint] | None = self._known.get(("values", kind))
        if found is None:
            choices = self._containers(kind)
            keys = {key for it in choices if it.is_typed_dict for key in it.fields}
            known = {
                key: _union(
                    [it.value(key) for it in choices if not it.is_typed_dict or key in it.fields]
                )
                for key in keys
            }
            found = self._known["values", kind] = known, _union([it.value(None) for it in choices])
        return found

    def fields(self, kind: type) -> dict[str, Hint]:
        """The hints of the attributes of a class, with the type arguments given here."""
        found: dict[str, Hint] | None = self._known.get(("fields", kind))
        if found is None:
            own = [it.fields for it in self.choices if it.declared is kind]
            own = own or [_choice_of(kind).fields]
            found = {name: _union([fields[name] for fields in own]) for name in own[0]}
            self._known["fields", kind] = found
        return found

    def contents(self, kind: type) -> Hint:
        """The hint for the contents of a container, which are recorded as a list or a dict."""
        found: Hint | None = self._known.get(("contents", kind))
        if found is None:
            # The class of a container without type arguments says nothing about its contents.
            choices = self._containers(kind)
            is_open = not all(choice.arguments or choice.is_typed_dict for choice in choices)
            found = self._known["contents", kind] = ANY if is_open else _Contents(lambda: choices)
        return found

    def _containers(self, kind: type) -> tuple[Choice, ...]:
        """The alternatives that allow this container, or else the containers of any kind."""
        return self.matching(kind) or tuple(
            choice
            for choice in self.choices
            if issubclass(choice.kind, abc.Collection) and not issubclass(choice.kind, (str, bytes))
        )

    def __str__(self) -> str:
        names = (repr(it.literal[0]) if it.literal else it.declared.__name__ for it in self.choices)
        return " | ".join(dict.fromkeys(names)).replace("NoneType", "None") or (
            "plain data at that position"
        )


class _Contents(Hint):
    """Alternatives that were chosen by a container's class, not by the class of its record."""

    def _containers(self, kind: type) -> tuple[Choice, ...]:
        return self.choices


_evaluated: WeakSet[Hint] = WeakSet()


def _evaluate_again() -> None:
    for hint in live_members(_evaluated):
        hint._choices, hint._known = None, {}


on_reload.insert(0, _evaluate_again)
_OBJECT = Choice(object)
ANY = Hint(lambda: [_OBJECT])
# The hint for the contents of a container that the annotation does not describe.
_NO_CLASS = Hint(lambda: [])
_EMPTY_SCOPE = _Scope(namespace_of(object), {})


def _union(hints: list[Hint]) -> Hint:
    distinct = list(dict.fromkeys(hints))
    if not distinct:
        return _NO_CLASS
    if len(distinct) == 1:
        return distinct[0]
    return Hint(lambda: [choice for hint in distinct for choice in hint.choices])


@by_class
def _choice_of(kind: type) -> Choice:
    return _OBJECT if kind is object else Choice(kind)


def hint_of(annotation: Any, scope: _Scope = _EMPTY_SCOPE) -> Hint:
    """Return the hint for one annotation."""
    if annotation is Any:
        return ANY
    return Hint(lambda: _choices(annotation, scope, _EXPANSIONS_MAX))


def hints_of(function: Any) -> dict[str, Hint]:
    """Return the hints of a function's annotated parameters, plus "return" for its result."""
    note_namespace(function)
    scope = _Scope(namespace_of(function), {})
    return {name: hint_of(it, scope) for name, it in annotations_of(function).items()}


def _choices(annotation: Any, scope: _Scope, expansions: int) -> Iterator[Choice]:
    origin, arguments = get_origin(annotation), get_args(annotation)
    special = getattr(origin, "_name", None) or getattr(origin, "__name__", None)
    head = annotation if origin is None else origin
    inner: Iterable[Any] = ()
    # On Python 3.10, typing_extensions defines a separate `Any`.
    is_any = annotation is Any or type(annotation).__name__ == "_AnyMeta"
    if not expansions or is_any or annotation is Unresolved:
        yield _OBJECT
    elif annotation is None:
        yield _choice_of(type(None))
    elif isinstance(annotation, str):
        inner = [evaluated(annotation, scope.namespace)]
    elif isinstance(annotation, ForwardRef):
        inner = [annotation.__forward_arg__]
    elif isinstance(annotation, TypeVar):
        if annotation in scope.variables:
            yield from scope.variables[annotation].choices
        else:
            inner = _bounds_of(annotation)
    elif isinstance(annotation, dataclasses.InitVar):
        inner = [annotation.type]
    elif origin in (typing.Union, types.UnionType):
        inner = arguments
    elif origin in (abc.Awaitable, abc.Coroutine):
        inner = arguments[-1:] or [Any]
    elif special == "Literal":
        members = (latest(type(it))(it.value) if isinstance(it, Enum) else it for it in arguments)
        yield from (Choice(type(it), literal=(it,)) for it in members)
    elif special in _QUALIFIERS and arguments:
        inner = arguments[:1]
    elif type(head).__name__ == "TypeAliasType":
        given = _arguments(arguments, scope)
        variables = dict(zip(head.__type_params__, given, strict=False))
        scope, inner = _Scope(namespace_of(head), variables), [_value_of_alias(head)]
    elif hasattr(annotation, "__supertype__"):
        inner = [annotation.__supertype__]
    elif isinstance(head, type):
        head = latest(head)
        yield Choice(head, _arguments(arguments, scope)) if arguments else _choice_of(head)
    else:
        yield _OBJECT
    for one in inner:
        yield from _choices(one, scope, expansions - 1)


def _bounds_of(variable: Any) -> Iterable[Any]:
    try:
        return variable.__constraints__ or [variable.__bound__ or Any]
    except NameError:
        return [Any]


def _value_of_alias(alias: Any) -> Any:
    try:
        return alias.__value__
    except NameError:
        return Any


def _arguments(arguments: tuple[Any, ...], scope: _Scope) -> tuple[Any, ...]:
    return tuple(it if it is ... else hint_of(it, scope) for it in arguments)


def _fields_of(kind: type, arguments: tuple[Any, ...]) -> dict[str, Hint]:
    given = {kind: arguments}
    fields: dict[str, Hint] = {}
    for base in kind.__mro__:
        parameters = vars(base).get("__parameters__", ())
        parameters = parameters if isinstance(parameters, tuple) else ()
        scope = _Scope(namespace_of(base), dict(zip(parameters, given.get(base, ()), strict=False)))
        for generic in vars(base).get("__orig_bases__", ()):
            given.setdefault(get_origin(generic), _arguments(get_args(generic), scope))
        # pydantic has already resolved the annotations of its fields, and their type variables.
        own = {
            name: it.annotation for name, it in vars(base).get("__pydantic_fields__", {}).items()
        }
        for name, annotation in {**annotations_of(base), **own}.items():
            fields.setdefault(name, hint_of(annotation, scope))
    return fields
