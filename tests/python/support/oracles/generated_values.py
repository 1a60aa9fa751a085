"""Generates annotations and matching values. A seed gives the same ones in every process."""

from __future__ import annotations

import dataclasses
import enum
import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypeVar, Union
from uuid import UUID

import attrs
import pydantic
from pydantic.alias_generators import to_camel
from typing_extensions import TypeAliasType, TypedDict

Item = TypeVar("Item")
UserId = NewType("UserId", int)
Pair = TypeAliasType("Pair", tuple[Item, list[Item]], type_params=(Item,))


class Color(enum.Enum):
    RED = 1
    BLUE = "blue"


class Size(str, enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Sku(str):
    pass


@dataclasses.dataclass
class Page(Generic[Item]):
    items: list[Item]
    first: Item | None = None


class Batch(pydantic.BaseModel, Generic[Item]):
    items: list[Item]


class Tags(pydantic.RootModel[list[str]]):
    pass


class Kind(NamedTuple):
    """An annotation, and a function that returns a new value for it."""

    annotation: Any
    make: Callable[[], Any]


def fingerprint(value: Any) -> Any:
    """Describe the types and contents of a value, without any code of the product."""
    kind = type(value)
    if isinstance(value, (set, frozenset)):
        name = "set" if isinstance(value, set) else "frozenset"
        return name, sorted(map(fingerprint, value), key=repr)
    if isinstance(value, Mapping):
        extra = getattr(value, "default_factory", None)
        return kind, extra, [(fingerprint(key), fingerprint(item)) for key, item in value.items()]
    if isinstance(value, (list, tuple, deque)):
        return kind, getattr(value, "maxlen", None), list(map(fingerprint, value))
    if isinstance(value, pydantic.BaseModel):
        parts = [dict(value), value.model_fields_set, value.__pydantic_private__]
        return kind, fingerprint(parts)
    if dataclasses.is_dataclass(value) or attrs.has(kind):
        fields = attrs.fields(kind) if attrs.has(kind) else dataclasses.fields(value)
        return kind, [fingerprint(getattr(value, field.name)) for field in fields]
    return kind, repr(value)


class Generator:
    """Generates the annotations of one case. Classes have the case's number in their names."""

    def __init__(self, seed: int, case: int) -> None:
        self._random = random.Random(f"{seed} {case}")
        self._prefix, self._classes = f"C{seed}_{case}_", 0

    def kind(self, depth: int = 3, *, hashable: bool = False) -> Kind:
        if depth == 0 or self._random.random() < 0.15:
            return self._leaf(hashable)
        makers = [self._union, self._twins, self._tuple, self._frozenset, self._record]
        if not hashable:
            makers += [self._list, self._dict, self._set, self._generic, self._model, self._model]
            makers += [self._typed_dict, self._unannotated]
        return self._random.choice(makers)(depth - 1, hashable)

    def _name(self) -> str:
        self._classes += 1
        return f"{self._prefix}{self._classes}"

    def _several(self, kind: Kind) -> list[Any]:
        return [kind.make() for _ in range(self._random.randrange(4))]

    def _leaf(self, hashable: bool) -> Kind:
        choices: list[tuple[Any, list[Any]]] = [
            (int, [0, -1, 2**70]),
            (float, [0.5, -0.0, 3, float("inf")]),
            (bool, [True, False]),
            (None, [None]),
            (str, ["", "ann", "bob", "zoë", "$bytes", "\udc80", Sku("x-1")]),
            (bytes, [b"", b"\x00\xff"]),
            (UserId, [7, 8]),
            (Literal["a", 1], ["a", 1]),
            (Annotated[Decimal, "price"], [Decimal("1.50"), Decimal("-2")]),
            (date, [date(2030, 1, 2), datetime(2030, 1, 2, 3, tzinfo=timezone.utc)]),
            (timedelta, [timedelta(days=-1, microseconds=5)]),
            (UUID, [UUID(int=5)]),
            (complex, [1 + 2j]),
            (PurePosixPath, [PurePosixPath("a/b")]),
            (Color, list(Color)),
            (Size, list(Size)),
            (pydantic.HttpUrl, [pydantic.HttpUrl("https://shop.invalid/pay?a=1")]),
        ]
        if not hashable:
            choices += [(Tags, [Tags(["new"])]), (bytearray, [bytearray(b"ab")])]
            choices += [(Batch[int], [Batch[int](items=[1])]), (Counter[str], [Counter("abb")])]
        annotation, values = self._random.choice(choices)
        return Kind(annotation, lambda: self._random.choice(values))

    def _one_of(self, kinds: list[Kind]) -> Kind:
        annotation = Union[tuple(kind.annotation for kind in kinds)]  # type: ignore[valid-type]  # noqa: UP007
        return Kind(annotation, lambda: self._random.choice(kinds).make())

    def _union(self, depth: int, hashable: bool) -> Kind:
        return self._one_of([self.kind(depth, hashable=hashable) for _ in range(3)])

    def _twins(self, depth: int, hashable: bool) -> Kind:
        """A union of classes that have the same fields."""
        fields = self._fields(depth, hashable)
        return self._one_of([self._class_with(fields, hashable) for _ in range(3)])

    def _unannotated(self, depth: int, hashable: bool) -> Kind:
        return Kind(Any, self.kind(depth).make)

    def _tuple(self, depth: int, hashable: bool) -> Kind:
        one, other = (self.kind(depth, hashable=hashable) for _ in range(2))
        if self._random.random() < 0.5:
            return Kind(tuple[one.annotation, ...], lambda: tuple(self._several(one)))
        return Kind(tuple[one.annotation, other.annotation], lambda: (one.make(), other.make()))

    def _frozenset(self, depth: int, hashable: bool) -> Kind:
        item = self.kind(depth, hashable=True)
        return Kind(frozenset[item.annotation], lambda: frozenset(self._several(item)))

    def _set(self, depth: int, hashable: bool) -> Kind:
        item = self.kind(depth, hashable=True)
        return Kind(set[item.annotation], lambda: set(self._several(item) + self._several(item)))

    def _list(self, depth: int, hashable: bool) -> Kind:
        item = self.kind(depth)
        origin, build = self._random.choice(
            [(list, list), (Sequence, tuple), (Sequence, list), (deque, lambda it: deque(it, 9))]
        )
        return Kind(origin[item.annotation], lambda: build(self._several(item)))

    def _dict(self, depth: int, hashable: bool) -> Kind:
        key, item = self.kind(min(depth, 1), hashable=True), self.kind(depth)
        origin, build = self._random.choice(
            [(dict, dict), (Mapping, OrderedDict), (dict, lambda it: defaultdict(list, it))]
        )
        annotation = origin[key.annotation, item.annotation]
        return Kind(annotation, lambda: build({it: item.make() for it in self._several(key)}))

    def _generic(self, depth: int, hashable: bool) -> Kind:
        item = self.kind(depth)
        if self._random.random() < 0.5:
            return Kind(Pair[item.annotation], lambda: (item.make(), self._several(item)))
        return Kind(Page[item.annotation], lambda: Page(self._several(item), item.make()))

    def _fields(self, depth: int, hashable: bool) -> dict[str, Kind]:
        count = self._random.randint(1, 3)
        return {f"field_{n}": self.kind(depth, hashable=hashable) for n in range(count)}

    def _typed_dict(self, depth: int, hashable: bool) -> Kind:
        fields = self._fields(depth, hashable)
        kind = TypedDict(self._name(), {name: it.annotation for name, it in fields.items()})  # type: ignore[misc]
        return Kind(kind, lambda: {name: it.make() for name, it in fields.items()})

    def _record(self, depth: int, hashable: bool) -> Kind:
        return self._class_with(self._fields(depth, hashable), hashable)

    def _class_with(self, fields: dict[str, Kind], hashable: bool) -> Kind:
        name, slots = self._name(), self._random.random() < 0.5
        pairs = [(field, kind.annotation) for field, kind in fields.items()]
        family = self._random.choice(["dataclass", "subclass", "attrs", "tuple"])
        declared: Any
        if family == "tuple":
            declared = built = NamedTuple(name, pairs)  # type: ignore[misc]
        elif family == "attrs":
            body = {"__annotations__": dict(pairs)}
            declared = built = attrs.define(type(name, (), body), frozen=hashable, slots=slots)
        else:
            options = {"frozen": hashable, "slots": slots}
            declared = built = dataclasses.make_dataclass(name, pairs, **options)
            if family == "subclass":
                fields = {**fields, "added": self._leaf(True)}
                added = [("added", fields["added"].annotation)]
                built = dataclasses.make_dataclass(self._name(), added, bases=(built,), **options)
        return Kind(declared, lambda: built(**{field: it.make() for field, it in fields.items()}))

    def _model(self, depth: int, hashable: bool) -> Kind:
        """A model with aliases, optional fields, and a validator that must run exactly once."""
        fields = self._fields(depth, hashable)
        cents = Annotated[int, pydantic.AfterValidator(lambda euros: 100 * euros)]
        definitions: dict[str, Any] = {
            name: (Annotated[kind.annotation, pydantic.SkipValidation], None)
            for name, kind in fields.items()
        }
        config = pydantic.ConfigDict(
            alias_generator=to_camel,
            arbitrary_types_allowed=True,
            strict=self._random.random() < 0.5,
            extra=self._random.choice(["allow", "forbid"]),
        )
        model = pydantic.create_model(
            self._name(), __config__=config, unit_price=(cents, 1), **definitions
        )

        def make() -> Any:
            given = {to_camel(name): kind.make() for name, kind in fields.items()}
            given |= {"unitPrice": 5} | ({"note": (1, 2)} if config["extra"] == "allow" else {})
            return model(**{name: it for name, it in given.items() if self._random.random() < 0.8})

        return Kind(model, make)
