"""Rebuilds a value from its record.

A tag says which type a value had, and the annotation restricts the classes that it may name. Plain
data that does not match its annotation is converted by `conversions`. Invariants: the value shares
nothing mutable with the record; a record can name only a class that is loaded, of a supported
family, and allowed by the annotation.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from enum import Enum
from itertools import chain, repeat
from typing import Any

from . import decode, encode, is_registered
from .kinds.mappings import row_of
from .kinds.objects import fields_of, restored, set_attributes
from .kinds.sets import stable
from .kinds.standard_library import BASES, FACTORIES, LEAVES, base_of, is_struct_sequence
from .names import loaded_class, name_of, short_name, shown, subclasses_named
from .problems import MissingClass, NotRebuilt, Problem
from .tags import SCALARS, Tag, Tagged, untagged
from .type_hints import pydantic_types
from .type_hints.hints import ANY, Hint


class WrongClass(Problem):
    """The annotation does not allow the recorded class."""


class Reader:
    """Reads records exactly as they were written."""

    converts = False

    def __init__(self, *, stable_sets: bool = False) -> None:
        """With `stable_sets`, sets iterate in the same order in every process."""
        self._stable_sets = stable_sets
        self.classes: set[type] = set()
        """The classes that this reader has looked up by name."""

    def convert(self, record: Any, hint: Hint) -> Any:
        """Convert plain data that the annotation does not allow; NotImplemented leaves it as is."""
        return NotImplemented

    def exactly(self) -> Reader:
        """Return the reader for the inside of a tagged object, where nothing is converted."""
        return self

    def read(self, record: Any, hint: Hint) -> Any:
        """Rebuild a value. Lists and dicts take one stack frame per level."""
        kind = type(record)
        if isinstance(record, Tagged):
            return self.read_tagged(record, hint)
        if self.converts and hint is not ANY and record is not None and not hint.matching(kind):
            converted = self.convert(record, hint)
            if converted is not NotImplemented:
                return converted
        if kind in SCALARS:
            return record
        key: Any = None
        value: Any
        try:
            if kind is dict:
                known, other = hint.values(dict)
                value, is_open = dict(record), other is ANY and not known
                for key, item in record.items():
                    if not (is_open and type(item) in SCALARS):
                        value[key] = self.read(item, known.get(key, other))
                return value
            if kind in (list, tuple, set, frozenset):
                value, hints = list(record), hint.items(kind)
                if not self._is_unchanged(value, hints):
                    last = len(hints) - 1
                    for key, item in enumerate(value):
                        value[key] = self.read(item, hints[min(key, last)])
                return value if kind is list else self.collection(kind, value)
        except Problem as problem:
            raise problem.inside(f"[{key!r}]") from None
        if hasattr(record, "__array_interface__") or is_registered(kind):
            # These are the only mutable values that the engine stores with their type.
            encoded = encode(record)
            if isinstance(encoded, tuple) and encoded[0] is not None:
                return decode(encoded[0], Reader().read(encoded[1], ANY))
        return record

    def _is_unchanged(self, items: list[Any], hints: tuple[Hint, ...]) -> bool:
        """A fast path for long lists of numbers or strings."""
        kinds = set(map(type, items))
        if not kinds <= SCALARS:
            return False
        is_open = not self.converts or hints == (ANY,)
        return is_open or all(hint.matching(kind) for hint in hints for kind in kinds)

    def collection(self, kind: type, items: list[Any]) -> Any:
        """Build a list, tuple, set or frozenset."""
        # Integers have the same hashes in every process.
        if self._stable_sets and kind in (set, frozenset) and set(map(type, items)) != {int}:
            return stable(kind, items)
        return kind(items)

    def read_tagged(self, record: Tagged, hint: Hint) -> Any:
        """Rebuild a value that has a tag."""
        tag = record.tag
        method = _METHODS.get(tag.kind)
        if method is None:
            raise MissingClass(
                f"was recorded with the unknown type tag '{tag.kind}'; upgrade unanimity to read it"
            )
        try:
            return method(self, tag, record.plain(), record.state or {}, hint)
        except (Problem, RecursionError, MemoryError):
            raise
        except Exception as error:
            name = shown(tag.names[0]) if tag.names else tag.kind
            raise NotRebuilt(f"cannot be rebuilt as {name}: {error!r}") from error

    def read_items(self, records: Iterable[Any], hints: tuple[Hint, ...]) -> list[Any]:
        """Rebuild the items of a collection; the last hint applies to all further items."""
        items: list[Any] = []
        for record, hint in zip(records, chain(hints, repeat(hints[-1])), strict=False):
            try:
                items.append(self.read(record, hint))
            except Problem as problem:
                raise problem.inside(f"[{len(items)}]") from None
        return items

    def read_fields(self, records: dict[str, Any], hints: dict[str, Hint]) -> dict[str, Any]:
        """Rebuild the attributes of an object."""
        fields = {}
        for name, record in records.items():
            try:
                fields[name] = self.read(record, hints.get(name, ANY))
            except Problem as problem:
                raise problem.inside(f".{name}") from None
        return fields

    def _unordered(self) -> Reader:
        """Return the reader for values that are passed to the program's decoders."""
        reader = Reader()
        reader.classes = self.classes
        return reader

    def _class_of(self, tag: Tag, hint: Hint) -> Any:
        kind = _find_class(tag, hint)
        self.classes.add(kind)
        return kind

    def _exact(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        return self.exactly().read(plain, hint)

    def _built(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        return self.exactly().read(state["value"], hint)

    def _text(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        return plain.decode(errors="surrogatepass")

    def _set(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        kind = set if tag.kind == "set" else frozenset
        return self.collection(kind, self.read_items(plain, hint.items(kind)))

    def _pairs(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        pairs = zip(state["keys"], plain.values(), strict=False) if tag.kind == "keyed" else plain
        key_hint, (known, other) = hint.items(dict)[0], hint.values(dict)
        value = {}
        for key, item in pairs:
            try:
                key = self.read(key, key_hint)
                value[key] = self.read(item, known.get(key, other))
            except Problem as problem:
                raise problem.inside(f"[{key!r}]") from None
        return value

    def _leaf(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        form = LEAVES[tag.details[0]]
        return form.build(form.kind, self.exactly().read(plain, ANY))

    def _registered(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        name = tag.details[0].removeprefix("type:")
        parts = self._unordered().read(plain, ANY)
        try:
            return decode(f"type:{name}", parts)
        except LookupError as error:
            if type(error) is not LookupError:
                raise
            raise MissingClass(f"has an unknown type: {error}") from None

    def _enum(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        try:
            kind = self._class_of(tag, hint)
        except WrongClass:
            # As in a request, an enum needs no annotation.
            kind = self._class_of(tag, ANY)
        _require(issubclass(kind, Enum), kind)
        return kind(self._unordered().read(plain, ANY))

    def _pydantic(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        kind = self._class_of(tag, hint)
        _require(pydantic_types.is_pydantic_type(kind) and fields_of(kind) is None, kind)
        return pydantic_types.loaded(kind, untagged(plain))

    def _error(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        from .errors import rebuilt_error  # Avoids a circular import.

        return rebuilt_error(plain, stable_sets=self._stable_sets)

    def _derived(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        base, reader = BASES[tag.details[0]], self.exactly()
        kind = self._class_of(tag, hint) if tag.names else base.kind
        _require(base_of(kind) is base and not issubclass(kind, Enum), kind)
        if tag.details[1:]:
            fields = dict(zip(tag.details[1:], plain, strict=True))
            parts = _in_order(kind, reader.read_fields(fields, hint.fields(kind)))
        else:
            parts = reader.read(plain, hint.contents(kind))
        if "unlisted" in state:
            _require(is_struct_sequence(kind), kind)
            return kind(parts, reader.read_fields(state["unlisted"], {}))
        value = base.build(kind, parts)
        if isinstance(value, defaultdict) and "factory" in state:
            value.default_factory = FACTORIES[state["factory"]]
        if isinstance(value, deque) and "maxlen" in state:
            deque.__init__(value, parts, state["maxlen"])
        if "attributes" in state:
            set_attributes(value, reader.read_fields(state["attributes"], hint.fields(kind)))
        return value

    def _row(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        return row_of(self.exactly().read(plain, ANY))

    def _mapping(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        # Programs commonly annotate any mapping as a dict.
        kind = self._class_of(tag, ANY if hint.matching(dict) else hint)
        _require(issubclass(kind, Mapping), kind)
        value = object.__new__(kind)
        set_attributes(value, self.exactly().read_fields(state["attributes"], {}))
        return value

    def _object(self, tag: Tag, plain: Any, state: Any, hint: Hint) -> Any:
        kind = self._class_of(tag, hint)
        declared = fields_of(kind)
        _require(declared is not None, kind)
        records = {**(plain if isinstance(plain, dict) else {}), **state.get("fields", {})}
        kept = {name: records[name] for name in declared or () if name in records}
        for name in state.get("absent", ()):
            kept.pop(name, None)
        reader, hints = self.exactly(), hint.fields(kind)
        fields, state = reader.read_fields(kept, hints), dict(state)
        for part in state.keys() & {"attributes", "extra", "private"}:
            state[part] = reader.read_fields(state[part], hints if part != "extra" else {})
        return restored(kind, fields, state)


_METHODS = {
    "built": Reader._built,
    "derived": Reader._derived,
    "enum": Reader._enum,
    "error": Reader._error,
    "exact": Reader._exact,
    "frozenset": Reader._set,
    "keyed": Reader._pairs,
    "leaf": Reader._leaf,
    "mapping": Reader._mapping,
    "object": Reader._object,
    "pairs": Reader._pairs,
    "pydantic": Reader._pydantic,
    "registered": Reader._registered,
    "row": Reader._row,
    "set": Reader._set,
    "text": Reader._text,
}


def _require(is_of_family: bool, kind: type) -> None:
    if not is_of_family:
        raise Problem(
            f"refers to {shown(kind)}, whose definition no longer matches the recorded value "
            "(for example, it is no longer an enum)"
        )


def _in_order(kind: Any, fields: dict[str, Any]) -> list[Any]:
    """Return the items of a named tuple. A field that is newer than the record gets its default."""
    values = {**getattr(kind, "_field_defaults", {}), **fields}
    for name in kind._fields:
        if name not in values:
            raise Problem(
                f"was recorded without the field '{name}' of {kind.__name__}; give the field a "
                "default"
            )
    return [values[name] for name in kind._fields]


def _find_class(tag: Tag, hint: Hint) -> Any:
    """Find the recorded class among those that the annotation allows."""
    name = tag.names[0]
    declared = [choice.kind for choice in hint.choices]
    for kind in declared:
        if name_of(kind) == name:
            return kind
    found = loaded_class(name)
    if found is not None and hint.matching(found):
        return found
    # A protocol or an abstract class does not know the classes that satisfy it.
    for kind in reversed(subclasses_named(name, [object])):
        if hint.matching(kind):
            return kind
    module, _, path = name.partition(":")
    if path.endswith("]"):
        # pydantic creates `Page[int]` on first use, which may have been in another process.
        return _find_class(tag._replace(names=(f"{module}:{path.partition('[')[0]}",)), hint)
    is_subclass = any(name_of(kind) in tag.names for kind in declared)
    if found is None and not is_subclass:
        moved = {kind for kind in declared if kind.__qualname__ == short_name(name)}
        if len(moved) == 1:
            return moved.pop()
    if found is None and (is_subclass or hint.matching(_Unrelated)):
        raise MissingClass(
            f"is a {shown(name)}, which this process has not loaded; import its module before the "
            "service starts, and keep the old name of a renamed class as an alias"
        )
    fix = "correct the annotation" if found else "if it was renamed, keep its old name as an alias"
    raise WrongClass(f"is a {shown(name)}, but the annotation allows only {hint}; {fix}")


class _Unrelated:
    """An annotation that allows this class allows every class."""
