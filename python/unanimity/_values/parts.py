"""Converts a part of a value that its plan does not cover, so that the other parts stay fast.

Invariant: the result is that of the general path for the whole value. A part that would affect the
others, or that raises an error, is declined, and with it the value.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from .compare import difference
from .limits import check_limits
from .plans import Plan
from .problems import Problem
from .reader import Reader
from .type_hints.hints import ANY, Hint
from .writer import Writer

# The levels that are certainly left below the deepest part of a plan.
_DEPTH_MAX = 100
# This bounds the work that is wasted on a value that the general path rejects at once.
_BYTES_MAX = 4 << 20


class Part(NamedTuple):
    """The result of a fallback of `run_plan`."""

    converted: Any
    size: int


class _StrictReader(Reader):
    """Rejects the plain data that a `ConvertingReader` would try to convert."""

    converts = True

    def convert(self, record: Any, hint: Hint) -> Any:
        raise Problem("does not match its annotation")

    def exactly(self) -> Reader:
        reader = Reader(stable_sets=self._stable_sets)
        reader.classes = self.classes
        return reader


def read_part(stable_sets: bool, record: Any, plan: Plan, _bytes_max: int) -> Part:
    """Rebuild a part."""
    reader = (Reader if plan.is_exact else _StrictReader)(stable_sets=stable_sets)
    return Part(reader.read(record, plan.hint), 0)


class PartWriter:
    """Records the uncovered parts of one value."""

    # Without a constructor, a value that has no such part costs no further Python call.
    _spent = 0

    def __call__(self, value: Any, plan: Plan, bytes_max: int) -> Part | None:
        """Record a part, and check that it can be read back."""
        size = check_limits(value, min(bytes_max, _BYTES_MAX - self._spent), _DEPTH_MAX)
        self._spent += size
        writer = Writer(is_public=plan.is_public)
        record = writer.write(value)
        if writer.has_omitted and plan.is_exact:
            # The attribute may refer to an enclosing object, whose record must then say so.
            return None
        if plan.hint is ANY and not writer.classes and not writer.is_inexact:
            return Part(record, size)
        reader = Reader() if plan.is_exact else _StrictReader()
        copy = reader.read(record, plan.hint)
        if writer.is_inexact:
            again = Writer(is_public=plan.is_public).write(copy)
            if difference(record, again) is not None:
                return None
        return Part(record, size) if writer.classes <= reader.classes else None
