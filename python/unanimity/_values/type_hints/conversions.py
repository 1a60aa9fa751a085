"""Converts plain data to its annotated type, if it does not already match.

Earlier releases recorded a dataclass as a dict, and a tuple or set as a list. JSON from a webhook
or the command line has the same form. Invariant: data that already matches the annotation, or that
has a tag, is never converted to another class.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, abc, deque
from collections.abc import Callable, Mapping
from datetime import time
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID

from ..kinds.objects import constructed, fields_of, has_aliases, is_model, validated
from ..kinds.real_dates import real
from ..problems import MissingClass, Problem
from ..reader import Reader, WrongClass
from ..tags import Tagged, untagged
from .checks import check_fields, check_value
from .hints import ANY, Choice, Hint
from .pydantic_types import is_pydantic_type, loaded

_SEQUENCES = (list, tuple, set, frozenset)
_FROM_TEXT: dict[type, Callable[[str], Any]] = {
    real.datetime: lambda text: real.datetime.fromisoformat(text.replace("Z", "+00:00")),
    real.date: real.date.fromisoformat,
    time: time.fromisoformat,
    Decimal: Decimal,
    UUID: UUID,
}


class Conversions(NamedTuple):
    """The conversions to apply in addition to those of dicts and enum values."""

    collections: bool = False
    """A list to a tuple or a set, and vice versa."""
    numbers: bool = False
    """An int to a float."""
    objects: bool = False
    """An object to a dict, if the annotation asks for a dict."""
    is_checked: bool = False
    """Strings to dates, decimals, UUIDs and URLs. The fields of a converted dict are checked."""
    pydantic_input: bool = True
    """Aliases in a pydantic dataclass. With `is_checked`, also JSON for a strict class."""


class ConvertingReader(Reader):
    """Reads records, and converts the plain data in them."""

    converts = True

    def __init__(
        self, conversions: Conversions, *, stable_sets: bool = False, keeps_plain: bool = False
    ) -> None:
        """With `keeps_plain`, numbers and collections change their type only inside an object."""
        super().__init__(stable_sets=stable_sets)
        self._conversions = conversions
        self._keeps_plain = keeps_plain
        self._exact_reader: Reader | None = None
        self.has_built = False
        """Whether a dict became an object, or a value became an enum member."""
        self.has_coerced = False
        """Whether any other value changed its type."""
        self.has_pydantic_input = False
        """Whether the result may be different without `Conversions.pydantic_input`."""

    def exactly(self) -> Reader:
        """Return a reader that converts nothing."""
        if self._exact_reader is None:
            self._exact_reader = Reader(stable_sets=self._stable_sets)
            self._exact_reader.classes = self.classes
        return self._exact_reader

    def read_tagged(self, record: Tagged, hint: Hint) -> Any:
        """Rebuild a value that has a tag."""
        kind = {"set": set, "frozenset": frozenset}.get(record.tag.kind)
        if kind is not None and self._conversions.objects and not hint.matching(kind):
            return self.read(record.plain(), hint)
        try:
            return super().read_tagged(record, hint)
        except WrongClass:
            plain = untagged(record)
            if self._conversions.objects and type(plain) is dict and hint.matching(dict):
                return self.read(plain, hint)
            raise

    def convert(self, record: Any, hint: Hint) -> Any:
        """Convert to the first alternative that accepts the data, trying the closest ones first."""
        failure: Problem | None = None
        for choice in sorted(hint.choices, key=lambda choice: _distance(record, choice)):
            try:
                value = self._converted(record, choice)
            except (MissingClass, RecursionError, MemoryError):
                raise
            except Problem as problem:
                failure = failure or problem
            except Exception as error:
                failure = failure or Problem(f"is not a valid {choice.kind.__name__}: {error}")
            else:
                if value is not NotImplemented:
                    return value
        # Type checkers accept an int as a float, so it is valid even if it stays an int.
        is_float = isinstance(record, int) and any(it.kind is float for it in hint.choices)
        if failure is not None and not is_float:
            raise failure
        return NotImplemented

    def _converted(self, record: Any, choice: Choice) -> Any:
        source, target, allowed = type(record), choice.kind, self._conversions
        value: Any
        if issubclass(target, Enum):
            if isinstance(record, Enum):
                return NotImplemented
            value, self.has_built = target(record), True
        elif fields_of(target) is not None:
            if source is not dict and not getattr(target, "__pydantic_root_model__", False):
                return NotImplemented
            value, self.has_built = self._constructed(record, choice), True
        elif source in _SEQUENCES and issubclass(target, tuple) and hasattr(target, "_fields"):
            fields = dict(zip(target._fields, record, strict=False))
            if len(fields) < len(record) or source not in (list, tuple):
                return NotImplemented
            value, self.has_built = target(**self._fields(fields, choice)), True
        else:
            value = self._coerced(record, choice)
            self.has_coerced |= value is not NotImplemented
        if allowed.is_checked and value is not NotImplemented:
            check_value(value, Hint(lambda: [choice]))
        return value

    def _constructed(self, record: Any, choice: Choice) -> Any:
        kind, allowed = choice.kind, self._conversions
        if not (allowed.pydantic_input and hasattr(kind, "__pydantic_validator__")):
            return self._from_fields(record, choice)
        try:
            if not has_aliases(kind):
                return self._from_fields(record, choice)
            self.has_pydantic_input = True
            return validated(kind, self.exactly().read(record, ANY))
        except ValueError as error:
            if not allowed.is_checked:
                raise
            try:
                # A strict class accepts a string for a date, or a list for a tuple, only in JSON.
                value = validated(kind, self.exactly().read(record, ANY), as_json=True)
            except (TypeError, ValueError):
                raise error from None
            self.has_pydantic_input = True
            return value

    def _from_fields(self, record: Any, choice: Choice) -> Any:
        if is_model(choice.kind):
            return constructed(choice.kind, self.exactly().read(record, ANY))
        given = {name: record[name] for name in fields_of(choice.kind) or () if name in record}
        fields = self._fields(given, choice)
        if self._conversions.is_checked and not hasattr(choice.kind, "__pydantic_validator__"):
            check_fields(fields, choice)
        return constructed(choice.kind, fields)

    def _fields(self, records: dict[str, Any], choice: Choice) -> dict[str, Any]:
        kept, self._keeps_plain = self._keeps_plain, False
        try:
            return self.read_fields(records, choice.fields)
        finally:
            self._keeps_plain = kept

    def _coerced(self, record: Any, choice: Choice) -> Any:
        source, target, allowed = type(record), choice.kind, self._conversions
        result = source if self._keeps_plain else target
        if source is int and target is float and allowed.numbers:
            return result(record)
        if source is str and target in _FROM_TEXT and allowed.is_checked:
            return _FROM_TEXT[target](record)
        if allowed.is_checked and is_pydantic_type(target):
            return loaded(target, record)
        if not allowed.collections:
            return NotImplemented
        if source is bytes and target is bytearray:
            return result(record)
        if source is dict and target in (Counter, OrderedDict):
            return result(self.read(record, Hint(lambda: [Choice(dict, choice.arguments)])))
        if source in _SEQUENCES:
            if target in (abc.Set, abc.MutableSet):
                target = set
            elif target in (abc.Sequence, abc.MutableSequence):
                target = list
            if target in _SEQUENCES or target is deque:
                hints = tuple(choice.item(index) for index in range((choice.length or 0) + 1))
                items = self.read_items(record, hints)
                return self.collection(source if self._keeps_plain else target, items)
        return NotImplemented


def _distance(record: Any, choice: Choice) -> int:
    """Count the dict keys that are not fields of a class, and vice versa."""
    fields = fields_of(choice.kind) if isinstance(record, Mapping) else None
    return 0 if fields is None else len(record.keys() ^ fields.keys())
