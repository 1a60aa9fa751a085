"""Converts a value to its record: plain data, with tags that name the types. See `tags`.

The caller checks the limits first. Invariants: a record shares nothing mutable with the value;
equal values have the same record in every process; writing a record again does not change it.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from contextlib import suppress
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from typing import Any
from uuid import UUID

from . import decode, encode, is_registered
from .compare import is_same
from .kinds.lazy_objects import PASS_THE_KEY, mapped_names
from .kinds.mappings import is_row
from .kinds.objects import attributes_of, fields_of, is_model, left_missing, model_state, state_of
from .kinds.real_dates import real
from .kinds.recreated_attributes import check_not_advanced, check_not_emptied, check_recreated
from .kinds.sets import StableFrozenSet, StableSet, in_stable_order
from .kinds.standard_library import FACTORIES, LEAVES, Form, base_of, is_struct_sequence
from .limits import check_limits
from .names import name_of, names_of, shown
from .operation_id import OperationId
from .problems import ADVICE, Problem
from .reader import Reader
from .tags import SCALARS, Tag, Tagged, tagged, untagged
from .type_hints import pydantic_types
from .type_hints.hints import ANY, hint_of

_NUMBERS = SCALARS - {str}
_UNCHANGED = {real.date, timedelta, Decimal, Fraction, UUID}
_SETS = {set: set, StableSet: set, frozenset: frozenset, StableFrozenSet: frozenset}
# Their subclasses are rebuilt by a constructor, which sets their attributes.
_CONSTRUCTED = (real.date, time, timedelta, Fraction, UUID)


class Writer:
    """Writes one value."""

    def __init__(self, *, is_public: bool = False) -> None:
        """Set `is_public` if code that ignores tags, such as a projection, also reads the record.

        Such code then sees what it would see in a request: enums, sets and registered types as they
        are, and a pydantic model as its `model_dump()`.
        """
        self._is_public = is_public
        self._open: set[int] = set()
        # The objects that an attribute inside them refers back to, such as `child.parent`.
        self._parents: set[int] = set()
        self.classes: set[type] = set()
        """The classes that a reader has to find by their names."""
        self.is_inexact = False
        """Whether reading runs a class's own code, so that the result may differ from the value."""
        self.has_omitted = False
        """Whether an object has an attribute that cannot be recorded."""

    def write(self, value: Any) -> Any:
        """Return the record of a value. Lists and dicts take one stack frame per level."""
        kind = type(value)
        if kind is str:
            return value if value.isascii() else _text(value)
        if kind in SCALARS:
            return value
        key: Any = None
        record: Any
        try:
            if kind is list or kind is tuple:
                record = list(value)
                if not _NUMBERS.issuperset(map(type, record)):
                    for key, item in enumerate(record):
                        record[key] = self.write(item)
                return record if kind is list else tuple(record)
            if kind is dict and all(map(_is_plain_key, value)):
                record = {}
                for key, item in value.items():
                    record[key] = item if type(item) in _NUMBERS else self.write(item)
                return record
        except Problem as problem:
            raise problem.inside(f"[{key!r}]") from None
        if isinstance(value, Tagged):
            return value
        if id(value) in self._open:
            raise Problem("is a circular reference; refer to the outer value by an id instead")
        self._open.add(id(value))
        try:
            return self._other(value, kind)
        except (Problem, RecursionError, MemoryError):
            raise
        except Exception as error:
            raise Problem(
                f"is a {shown(kind)} whose conversion raised {error!r}; {ADVICE}"
            ) from error
        finally:
            self._open.discard(id(value))

    def _other(self, value: Any, kind: type) -> Any:
        if is_registered(kind):
            return self._registered(value)
        if kind in _UNCHANGED:
            return value
        if kind is OperationId:
            return self.write(str(value))
        if kind is dict:
            return self._keyed(value)
        if kind in _SETS:
            return self._set(value, _SETS[kind])
        if kind is real.datetime or kind is time:
            return _through_engine(value)
        if isinstance(value, Enum):
            return self._enum(value)
        if isinstance(value, BaseException):
            from .errors import record_of_error  # Avoids a circular import.

            return tagged(Tag("error", names_of(kind)), record_of_error(value))
        leaf = LEAVES.get(kind.__name__)
        if leaf is not None and leaf.kind is kind:
            self.is_inexact = True
            return tagged(Tag("leaf", (), (kind.__name__,)), self.write(leaf.parts(value)))
        base = None if kind.__module__ == "numpy" else base_of(kind)
        if base is not None:
            return self._derived(value, base)
        if fields_of(kind) is not None and not hasattr(value, "lower_inc"):
            return self._object(value)
        if _tag_of(value) is not None:
            return _through_engine(value)
        if fields_of(kind) is not None:
            return self._object(value)
        if pydantic_types.is_pydantic_type(kind):
            return tagged(
                Tag("pydantic", self._names(kind)), self.write(pydantic_types.dumped(value))
            )
        if isinstance(value, Mapping):
            return self._mapping(value)
        fix = "dict(), or call" if hasattr(kind, "keys") else "a dataclass, or call"
        raise Problem(
            f"has the unsupported type {shown(kind)}; convert it to {fix} "
            "unanimity.register_type() for it"
        )

    def _names(self, kind: type) -> tuple[str, ...]:
        self.classes.add(kind)
        return names_of(kind)

    def _enum(self, member: Enum) -> Any:
        record = self.write(member.value)
        if self._is_public and untagged(record) is record and _tag_of(member) is not None:
            return member
        return tagged(Tag("enum", self._names(type(member))), record)

    def _registered(self, value: Any) -> Any:
        self.is_inexact = True
        encoded = encode(value)
        assert isinstance(encoded, tuple) and encoded[0], "a registered type has a tag"
        name, parts = encoded[0], (Writer() if self._is_public else self).write(encoded[1])
        copy = decode(name, Reader().read(parts, ANY))
        if type(copy) is not type(value):
            raise Problem(
                f"is a {shown(type(value))}, but its registered decoder returns a "
                f"{shown(type(copy))}; call register_type() for this class"
            )
        return copy if self._is_public else tagged(Tag("registered", (), (name,)), parts)

    def _keyed(self, value: dict[Any, Any]) -> Any:
        """Write a dict with keys that JSON cannot represent."""
        keys, items = [], []
        for key, item in value.items():
            try:
                keys.append(self.write(key))
                items.append(self.write(item))
            except Problem as problem:
                raise problem.inside(f"[{key!r}]") from None
        if all(isinstance(key, str) and _is_plain_key(str.__str__(key)) for key in value):
            plain = dict(zip(map(str.__str__, value), items, strict=True))
            if len(plain) == len(value):
                return tagged(Tag("keyed"), plain, {"keys": keys})
        return tagged(Tag("pairs"), list(map(list, zip(keys, items, strict=True))))

    def _set(self, value: Any, kind: type) -> Any:
        items = self.write(in_stable_order(value))
        if self._is_public:
            with suppress(TypeError):
                return kind(items)
        return tagged(Tag(kind.__name__), items)

    def _derived(self, value: Any, base: Form) -> Any:
        """Write an instance of a subclass of a standard type, or of a `collections` class."""
        kind = type(value)
        if isinstance(encode(value), str):
            raise Problem(str(encode(value)))
        state: dict[str, Any] = {}
        if isinstance(value, defaultdict) and value.default_factory is not None:
            state["factory"] = getattr(value.default_factory, "__name__", "")
            if FACTORIES.get(state["factory"]) is not value.default_factory:
                raise Problem(
                    "is a defaultdict with a custom factory, which cannot be recorded; convert "
                    "it with dict()"
                )
        if isinstance(value, deque) and value.maxlen is not None:
            state["maxlen"] = value.maxlen
        if not isinstance(value, _CONSTRUCTED):
            attributes = attributes_of(value)
            check_limits(attributes)
            if attributes:
                state["attributes"] = self._fields(attributes)
        elif not self._is_public and base.build(kind, base.parts(value)) != value:
            raise Problem(
                f"is a {shown(kind)}, which has more state than a {base.kind.__name__}; convert "
                "it, or call unanimity.register_type() for it"
            )
        fields = getattr(kind, "_fields", ()) if base.kind is tuple else ()
        if is_struct_sequence(kind):
            # The fields that are not among its items, such as `tm_zone`.
            state["unlisted"], fields = self._fields(value.__reduce__()[1][1]), ()
        plain = self.write(base.parts(value))
        if self._is_public and isinstance(value, (*_CONSTRUCTED, Decimal)):
            return plain
        self.is_inexact = True
        names = () if kind is base.kind else self._names(kind)
        return tagged(Tag("derived", names, (base.kind.__name__, *fields)), plain, state)

    def _mapping(self, value: Mapping[Any, Any]) -> Any:
        """Write a mapping that is not a dict. Code that ignores tags sees its items."""
        kind = type(value)
        self.is_inexact = True
        if is_row(kind):
            return tagged(Tag("row"), self.write({str.__str__(it): value[it] for it in value}))
        plain, attributes = self.write(dict(value.items())), attributes_of(value)
        with suppress(Problem):
            if attributes:
                check_limits(attributes)
                state = {"attributes": self._fields(attributes)}
                return tagged(Tag("mapping", self._names(kind)), plain, state)
        raise Problem(
            f"is a {shown(kind)}, whose state cannot be recorded; convert it to dict(), or call "
            "unanimity.register_type() for it"
        )

    def _object(self, value: Any) -> Any:
        kind = type(value)
        declared, attributes = fields_of(kind) or {}, state_of(value)
        # A reader sets a field that is neither recorded nor listed as absent to its default.
        for name in left_missing(value, attributes):
            declared = {other: it for other, it in declared.items() if other != name}
            del attributes[name]
        fields = {}
        for name in declared:
            if name in attributes:
                try:
                    fields[name] = self.write(attributes.pop(name))
                except Problem as problem:
                    raise problem.inside(f".{name}") from None
        state: dict[str, Any] = {}
        if len(fields) < len(declared):
            state["absent"] = [name for name in declared if name not in fields]
        if attributes:
            self._add_optional(state, "attributes", attributes)
        if id(value) in self._parents:
            # Its constructor has to set those references again.
            state.setdefault("omitted", {}).setdefault("attributes", {})
        plain: Any = fields
        if is_model(kind):
            was_set, extra, private = model_state(value)
            if unset := [name for name in (*fields, *extra) if name not in was_set]:
                state["unset"] = unset
            if extra:
                state["extra"] = self._fields(extra)
            self._add_optional(state, "private", private)
            if getattr(value, "__pydantic_private__", None) == {}:
                state["private"] = {}
        if self._is_public and (is_model(kind) or "absent" in state):
            plain = self._public_form(value, fields, state)
        record = tagged(Tag("object", self._names(kind)), plain, state)
        if "absent" in state or "omitted" in state:
            _check_complete(value, record, state)
        if any(state.get("omitted", {}).values()):
            check_recreated(value, record, fields, state["omitted"])
            check_not_advanced(value, record, state["omitted"])
            check_not_emptied(value, record, state["omitted"], self._write_apart)
        return record

    def _write_apart(self, value: Any) -> None:
        """Raise `Problem` if a value cannot be written, and leave no trace of it."""
        check_limits(value)
        writer = Writer(is_public=self._is_public)
        writer._open |= self._open
        writer.write(value)

    def _fields(self, values: Mapping[str, Any]) -> dict[str, Any]:
        written = {}
        for name, item in values.items():
            try:
                written[name] = self.write(item)
            except Problem as problem:
                raise problem.inside(f".{name}") from None
        return written

    def _add_optional(self, state: dict[str, Any], part: str, values: Mapping[str, Any]) -> None:
        """Write attributes that are not fields. For an unsupported one, only the type is kept."""
        for name, item in sorted(values.items()):
            classes = set(self.classes)
            try:
                check_limits(item)
                written = self.write(item)
            except Problem:
                self.classes, self.is_inexact = classes, True
                self.has_omitted = True
                self._parents |= self._open & {id(item)}
                state.setdefault("omitted", {}).setdefault(part, {})[name] = name_of(type(item))
            else:
                state.setdefault(part, {})[name] = written

    def _public_form(self, value: Any, fields: dict[str, Any], state: dict[str, Any]) -> Any:
        """Return an object as a request would show it. Fields that differ go into the state."""
        try:
            encoded: Any = encode(value)
            dump = untagged(Writer(is_public=True).write(encoded[1]))
        except Exception:
            # A failure in a class's serializers must not prevent recording it.
            return fields
        visible = dump if isinstance(dump, dict) else {}
        hidden = {}
        for name, item in fields.items():
            if name in visible and is_same(untagged(item), visible[name]):
                visible[name] = item
            else:
                hidden[name] = item
        if hidden:
            state["fields"] = hidden
        return dump


def _check_complete(value: Any, record: Tagged, state: Mapping[str, Any]) -> None:
    """Reject an object with a column or a readable field that its record cannot reproduce."""
    kind, mapped = type(value), mapped_names(type(value))
    lost = [name for name in state.get("omitted", {}).get("attributes", ()) if name in mapped]
    for name in state.get("absent", ()):
        found = NotImplemented if name in mapped else getattr(value, name, NotImplemented)
        if found is not NotImplemented and found is not getattr(kind, name, NotImplemented):
            with suppress(Exception):
                if is_same(getattr(Reader().read(record, hint_of(kind)), name), found):
                    continue
            lost.append(name)
    if lost:
        raise Problem(
            f"is not part of the state that can be recorded; {PASS_THE_KEY}, or call "
            "unanimity.register_type() for its class"
        ).inside(f".{lost[0]}")


def _is_plain_key(key: Any) -> bool:
    return type(key) is str and (key.isascii() or _text(key) is key)


def _text(value: str) -> Any:
    """Return a string as it is, unless UTF-8 cannot encode it, as with an undecodable file name."""
    try:
        value.encode()
    except UnicodeEncodeError:
        return tagged(Tag("text"), value.encode(errors="surrogatepass"))
    return value


def _tag_of(value: Any) -> str | None:
    """Return the engine's tag for a value that the engine stores with its type."""
    encoded = encode(value)
    if isinstance(encoded, str):
        raise Problem(encoded)
    return None if encoded is None else encoded[0]


def _through_engine(value: Any) -> Any:
    """Return the copy that the journal would return."""
    encoded: Any = encode(value)
    copy = decode(*encoded)
    if type(copy) is not type(value):
        raise Problem(
            f"is a {shown(type(value))}, which would be read as a {shown(type(copy))}; convert it, "
            "or call unanimity.register_type() for it"
        )
    return copy
