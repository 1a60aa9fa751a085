"""Records values, and reads them back. This is the interface for workflows, sagas and aggregates.

Invariant: `record` returns only what `read` turns into an equal value of the same type. It checks
this before anything is stored, and otherwise raises an error with the path and the fix.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from .._base.contexts import contextmanager
from .._engine import run_plan
from .._exceptions import InvalidRequest
from .compare import difference
from .kinds.sets import stabilized
from .limits import BYTES_MAX, check_limits
from .names import shown
from .parts import PartWriter, read_part
from .plans import plan_of
from .problems import ADVICE, MissingClass, NotRebuilt, Problem
from .reloads import is_same_class, notice_reloads
from .tags import Tag, tagged
from .type_hints.checks import check_value
from .type_hints.conversions import Conversions, ConvertingReader
from .type_hints.hints import ANY, Hint
from .writer import Writer

_MESSAGES = Conversions(collections=True, numbers=True, objects=True, is_checked=True)
_PYDANTIC_PATCH = "unanimity.pydantic input"
_SETS_PATCH = "unanimity.built sets"


class UnknownClass(InvalidRequest):
    """A record names a class that this process has not loaded."""


class WrongMessage(InvalidRequest):
    """A message does not have the requested type, in any process."""


@contextmanager
def recording(what: str, root: str) -> Iterator[None]:
    """Convert a `Problem` with a value into the error that the caller receives."""
    try:
        yield
    except Problem as problem:
        message = f"{what} cannot be recorded: {problem.describe(root)}"
        if isinstance(problem, NotRebuilt):
            message += f"; {ADVICE}"
        raise InvalidRequest(message) from problem.__cause__
    except RecursionError:
        message = f"{what} cannot be recorded: {root} is nested too deeply; use a flatter structure"
        raise InvalidRequest(message) from None


def exact(record: Any) -> Any:
    """Mark a record whose plain data must not be converted by its annotation."""
    return tagged(Tag("exact"), record)


@dataclass(frozen=True)
class Codec:
    """How one feature records its values."""

    conversions: Conversions
    """What earlier releases converted when they read this feature's records."""
    is_public: bool
    """Whether code that ignores tags reads the records too."""
    is_replayed: bool = True
    """Whether the same code reads a record repeatedly."""

    def record(
        self, value: Any, hint: Hint, what: str, root: str, bytes_max: int = BYTES_MAX
    ) -> Any:
        """Return the record of a value. `what` describes it, and `root` starts its path."""
        notice_reloads()
        plan = plan_of(hint, "write public" if self.is_public else "write")
        if (record := run_plan(value, plan, bytes_max, PartWriter())) is not NotImplemented:
            return record
        with recording(what, root):
            check_limits(value, bytes_max)
            return self._checked(value, hint, is_built=False)

    def _checked(self, value: Any, hint: Hint, *, is_built: bool) -> Any:
        writer = Writer(is_public=self.is_public)
        record = writer.write(value)
        if hint is ANY and not writer.classes and not writer.is_inexact:
            return record
        reader = ConvertingReader(self.conversions, keeps_plain=True)
        copy = reader.read(record, hint)
        if reader.has_built and not is_built:
            if not self.is_replayed:
                return record
            # Validators and default factories run now, and not again in each replay.
            check_limits(copy)
            return tagged(Tag("built"), record, {"value": self._checked(copy, hint, is_built=True)})
        is_marked = reader.has_built or reader.has_coerced
        if is_marked:
            record = exact(record)
            copy = reader.read(record, hint)
        if writer.is_inexact:
            again = Writer(is_public=self.is_public).write(copy)
            path = difference(record.plain() if is_marked else record, again)
            if path is not None:
                raise Problem(
                    "would not be equal to the original when it is read back; remove the "
                    "attributes that cannot be recorded, or call unanimity.register_type() for "
                    "its class"
                ).inside(path)
        for kind in writer.classes - reader.classes:
            if not any(is_same_class(kind, it) for it in reader.classes):
                raise Problem(
                    f"contains a {shown(kind)}, which would be read back as a different class with "
                    "the same name; give each class a unique name, or, if it was redefined with "
                    "other fields, define the functions that it annotates again"
                )
        return record

    def read(self, record: Any, hint: Hint, root: str, *, stable_sets: bool = False) -> Any:
        """Rebuild a recorded value, or raise `InvalidRequest`."""
        notice_reloads()
        fallback = partial(read_part, stable_sets)
        if (value := run_plan(record, plan_of(hint, "read"), None, fallback)) is not NotImplemented:
            return value
        try:
            return ConvertingReader(self.conversions, stable_sets=stable_sets).read(record, hint)
        except Problem as problem:
            error = UnknownClass if isinstance(problem, MissingClass) else InvalidRequest
            raise error(problem.describe(root)) from problem.__cause__


WORKFLOWS = Codec(Conversions(collections=True, numbers=True), is_public=False)
SAGAS = Codec(Conversions(collections=True), is_public=True, is_replayed=False)
EVENTS = Codec(Conversions(), is_public=True)


def read_message(record: Any, hint: Hint, patched: Callable[[str], bool] | None = None) -> Any:
    """Rebuild a message as the requested type. Raises `WrongMessage` or `UnknownClass`.

    A run passes `patched`, so that its replay reads a message as an earlier release has read it.
    """
    notice_reloads()
    reader = ConvertingReader(_MESSAGES, stable_sets=True)

    def is_earlier() -> bool:
        return reader.has_pydantic_input and patched is not None and not patched(_PYDANTIC_PATCH)

    try:
        value = _checked_message(reader, record, hint)
    except WrongMessage:
        if not is_earlier():
            raise
    else:
        if not is_earlier():
            return with_stable_sets(value, patched) if reader.has_built else value
    earlier = ConvertingReader(_MESSAGES._replace(pydantic_input=False), stable_sets=True)
    return _checked_message(earlier, record, hint)


def with_stable_sets(value: Any, patched: Callable[[str], bool] | None) -> Any:
    """Sort the sets in objects that were built from plain data. Earlier releases did not."""
    return stabilized(value, lambda: patched is None or patched(_SETS_PATCH))


def _checked_message(reader: ConvertingReader, record: Any, hint: Hint) -> Any:
    try:
        if (value := run_plan(record, plan_of(hint, "read"))) is NotImplemented:
            value = reader.read(record, hint)
        check_value(value, hint)
    except Problem as problem:
        error = UnknownClass if isinstance(problem, MissingClass) else WrongMessage
        raise error(problem.describe("value")) from None
    return value
