"""Records exceptions, and rebuilds them with their class, arguments, attributes and cause.

Invariants: recording never fails, and a record has a bounded size. Rebuilding imports nothing and
calls no constructor of the program. `except` matches the rebuilt error on its class and on each of
its bases, as far as this process has loaded them.
"""

from __future__ import annotations

import builtins
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any, TypeAlias

from .._base.error_groups import is_group
from .kinds import http_errors, validation_errors
from .kinds.lazy_objects import is_lazy_text
from .kinds.objects import set_attributes, slots_of
from .limits import check_limits
from .masking.credentials import without_credentials
from .names import is_instance, loaded_class, name_of, names_of, short_name, shown, subclasses_named
from .problems import Problem
from .reader import Reader
from .tags import untagged
from .tracebacks import RemoteTraceback, linked_errors
from .type_hints.hints import ANY
from .writer import Writer

FORMAT = 2
"""Records of earlier releases have no "format"."""
TEXT_MAX = 10_000
_VALUE_BYTES_MAX = 1 << 20
_RECORD_BYTES_MAX = 2 << 20
# The limits on causes, and on errors nested in arguments or attributes.
_DEPTH_MAX = 10
_ERRORS_MAX = 1000
# The attribute that holds the recorded names on a stand-in class.
_STANDS_FOR = "_unanimity_stands_for"
# `obj` of an AttributeError is an arbitrary object.
_SKIPPED = frozenset(("__suppress_context__", "__weakref__", "__dict__", "exceptions", "obj"))


class _Placeholder(str):
    """Replaces an argument that cannot be recorded, and prints as that argument did."""

    shown: str

    def __repr__(self) -> str:
        return self.shown


class _Recorder:
    """Records one error, and the errors that it refers to."""

    def __init__(self) -> None:
        self.secrets: set[tuple[str, bool]] = set()
        self.has_http_error = False
        self._open: list[int] = []
        self._errors_left = _ERRORS_MAX
        self._bytes_left = _RECORD_BYTES_MAX

    def record(self, error: BaseException) -> dict[str, Any]:
        names_of(type(error))
        name, *bases = _names(type(error))
        text = _text_of(error)[:TEXT_MAX]
        record: dict[str, Any] = {"format": FORMAT, "type": name, "bases": bases, "text": text}
        self._errors_left -= 1
        self._bytes_left -= len(text)
        if id(error) in self._open or len(self._open) >= _DEPTH_MAX or self._errors_left < 0:
            record["args"] = [text]
            if id(error) in self._open:
                # How many levels up the error is, as in the `error_list` of Django's errors.
                record["outer"] = len(self._open) - self._open.index(id(error))
            return record
        self._open.append(id(error))
        try:
            self._add_contents(error, record)
        finally:
            self._open.pop()
        return record

    def _add_contents(self, error: BaseException, record: dict[str, Any]) -> None:
        arguments, attributes = error.args, _attributes_of(error)
        if is_group(error):
            record["inner"] = [self.record(one) for one in error.exceptions]  # type: ignore[attr-defined]
            arguments = arguments[:1]
        if http_errors.is_http_error(error):
            self.has_http_error = True
        with suppress(Exception):
            if http := http_errors.take_parts(error, attributes, self.secrets):
                record["http"], self.has_http_error = Writer().write(http), True
        if is_instance(error, "pydantic_core", "ValidationError"):
            record["validation"] = validation_errors.parts_of(error, self._argument)
        record["args"] = [self._argument(argument) for argument in arguments]
        state = {}
        if is_instance(error, "django.core.exceptions", "ValidationError"):
            attributes |= validation_errors.django_message(attributes)
            if isinstance(params := attributes.get("params"), dict):
                # They only fill in the message, so a string can replace a model.
                attributes["params"] = {name: self._or_text(it) for name, it in params.items()}
        for name, value in attributes.items():
            with suppress(Problem):
                state[name] = self._value(value)
        if state:
            record["state"] = state
        # A recorded traceback must not become part of a value, which a replay compares.
        is_rebuilt = isinstance(error.__cause__, RemoteTraceback)
        if error.__cause__ is not None and not is_rebuilt:
            record["cause"] = self.record(error.__cause__)
        elif error.__context__ is not None and (is_rebuilt or not error.__suppress_context__):
            record["context"] = self.record(error.__context__)
        hidden = None if "context" in record else error.__context__
        if hidden is not None and hidden is not error.__cause__:
            self._add_secrets(hidden)

    def _add_secrets(self, hidden: BaseException) -> None:
        """Collect the credentials of an error that is not recorded, but may have been quoted."""
        for one in linked_errors(hidden):
            with suppress(Exception):
                self.secrets |= http_errors.secrets_of(one)

    def _value(self, value: Any) -> Any:
        try:
            value = str(value) if is_lazy_text(value) else value
            size = check_limits(value, max(min(self._bytes_left, _VALUE_BYTES_MAX), 1000), 100)
            record = Writer().write(value)
        except Exception as error:
            raise Problem("cannot be recorded") from error
        self._bytes_left -= size
        return record

    def _or_text(self, value: Any) -> Any:
        return _read_argument(Reader(), self._argument(value))

    def _argument(self, value: Any) -> Any:
        try:
            return self._value(value)
        except Problem:
            pass
        if isinstance(value, (str, bytes)):
            return Writer().write(value[:TEXT_MAX])
        try:
            # The string form of a container that exceeds the limits can be arbitrarily large.
            check_limits(value, _VALUE_BYTES_MAX, 100)
            text, representation = str(value), repr(value)
        except Exception:
            text = representation = f"<{shown(type(value))}>"
        placeholder = _Placeholder(_encodable(text[:TEXT_MAX]))
        placeholder.shown = representation[:TEXT_MAX]
        return Writer().write(placeholder)


# The writer calls `record_of_error` for an error that is nested in another error's values.
_RECORDER: ContextVar[_Recorder | None] = ContextVar("unanimity_error_recorder", default=None)
# The errors that are being rebuilt, outermost first, if they could be allocated in advance.
_OPEN: ContextVar[tuple[BaseException | None, ...]] = ContextVar("unanimity_errors", default=())
# The loaded classes with the recorded name, and an instance that has no state yet.
_Found: TypeAlias = "tuple[list[type], BaseException | None]"


def record_of_error(error: BaseException) -> dict[str, Any]:
    """Return the record of an exception. Its "type" and "text" are strings for messages."""
    if (outer := _RECORDER.get()) is not None:
        return outer.record(error)
    recorder = _Recorder()
    token = _RECORDER.set(recorder)
    try:
        record = recorder.record(error)
    finally:
        _RECORDER.reset(token)
    if recorder.has_http_error or recorder.secrets:
        record = without_credentials(record, recorder.secrets, is_data=not recorder.has_http_error)
    return record


def _names(kind: type) -> list[str]:
    """Return the names of an exception class and its bases."""
    if _STANDS_FOR in vars(kind):
        return list(vars(kind)[_STANDS_FOR])
    bases = [base for base in kind.__mro__ if issubclass(base, BaseException)]
    return [name_of(base) for base in bases if base is kind or base is not BaseException]


def _encodable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _text_of(error: BaseException) -> str:
    """Return an error's message. For a group, it includes the messages of the members."""
    try:
        if type(error).__str__ is BaseException.__str__:
            check_limits(error.args, 100 * _VALUE_BYTES_MAX)
        text = _encodable(str(error))
    except Exception:
        text = f"<unprintable {type(error).__name__}>"
    if not is_group(error):
        return text
    members = error.exceptions  # type: ignore[attr-defined]
    return f"{text}: {'; '.join(_text_of(one) or type(one).__name__ for one in members)}"


def _members(kind: type) -> dict[str, Any]:
    """Return the attributes that are stored outside `__dict__`, such as `errno`."""
    return {
        name: member
        for base in reversed(kind.__mro__)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType) or name == "characters_written"
        if name not in _SKIPPED or name in slots_of(kind)
    }


def _attributes_of(error: BaseException) -> dict[str, Any]:
    found = {}
    for name in _members(type(error)):
        value = getattr(error, name, None)
        # Built-in errors print an attribute that is None differently from one that is not set.
        if value is not None or (name in slots_of(type(error)) and hasattr(error, name)):
            found[name] = value
    return {**found, **{name: it for name, it in vars(error).items() if isinstance(name, str)}}


def error_from_record(
    record: dict[str, Any], fallback: type[Exception], *, stable_sets: bool = False
) -> BaseException:
    """Rebuild an error in order to raise it.

    If its class is not loaded, the error is also an instance of `fallback`. If raising it would
    exit the program or cancel a task, a plain `fallback` is returned instead.
    """
    error = rebuilt_error(record, fallback, stable_sets=stable_sets)
    if isinstance(error, Exception):
        return error
    return fallback(_full_text(record))


def rebuilt_error(
    record: dict[str, Any], fallback: type[Exception] = Exception, *, stable_sets: bool = False
) -> BaseException:
    """Rebuild an error of any class."""
    outer, levels = _OPEN.get(), int(record.get("outer", 0))
    if 0 < levels <= len(outer) and (same := outer[-levels]) is not None:
        return same
    exact, blank = _classes_named(record["type"]), None
    if len(exact) == 1 and "inner" not in record and "validation" not in record:
        # Its own attributes may refer to it.
        with suppress(Exception):
            blank = _allocated(exact[0])
    token = _OPEN.set((*outer, blank))
    try:
        return _rebuilt(record, (exact, blank), fallback, Reader(stable_sets=stable_sets))
    finally:
        _OPEN.reset(token)


def _rebuilt(
    record: dict[str, Any], found: _Found, fallback: type[Exception], reader: Reader
) -> BaseException:
    arguments = [_read_argument(reader, it) for it in record.get("args", [record["text"]])]
    if "inner" in record:
        arguments.append([rebuilt_error(one, fallback) for one in record["inner"]])
    state = {}
    for name, value in record.get("state", {}).items():
        with suppress(Problem):
            state[name] = reader.read(value, ANY)
    error: BaseException | None = None
    if "validation" in record:
        error = validation_errors.rebuilt(record, lambda it: _read_argument(reader, it))
    if error is None:
        error = _instance(record, found, arguments, state, fallback)
    else:
        set_attributes(error, state)
    for link in ("cause", "context"):
        if link in record:
            # A chain of causes must end, so it gets a stub in place of an enclosing error.
            cause = {name: it for name, it in record[link].items() if name != "outer"}
            # A frozen class rejects an ordinary assignment.
            vars(BaseException)[f"__{link}__"].__set__(error, rebuilt_error(cause, fallback))
    return error


def _read_argument(reader: Reader, record: Any) -> Any:
    try:
        return reader.read(record, ANY)
    except Problem:
        return untagged(record)


def _instance(
    record: dict[str, Any],
    found: _Found,
    arguments: list[Any],
    state: dict[str, Any],
    fallback: type[Exception],
) -> BaseException:
    """Use the class itself if that reproduces the recorded message, and otherwise a subclass."""
    exact, blank = found
    is_current = "format" in record
    if len(exact) == 1:
        with suppress(Exception):
            error = _filled(exact[0], record, arguments, state, blank)
            if _text_of(error)[:TEXT_MAX] == record["text"]:
                return error
    # Earlier releases raised the fallback here, and a run may have caught it.
    for bases in _candidate_bases(record, exact, [] if exact and is_current else [fallback]):
        with suppress(Exception):
            kind = _stand_in(record, bases, state)
            defaults = vars(fallback()) if fallback in bases else {}
            return _filled(kind, record, arguments, {**defaults, **state})
    return fallback(_full_text(record))


def _classes_named(name: str) -> list[type]:
    """Return the loaded exception classes with this name. botocore creates a set per session."""
    found = loaded_class(name)
    is_error = found is not None and issubclass(found, BaseException)
    if found is not None and is_error and not name.startswith("botocore.errorfactory:"):
        return [found]
    return [it for it in subclasses_named(name, [BaseException]) if _STANDS_FOR not in vars(it)]


def _candidate_bases(
    record: dict[str, Any], exact: list[type], added: list[type[Exception]]
) -> Iterator[tuple[type, ...]]:
    """Yield the bases for a stand-in. Each attempt omits one more class that may be final."""
    known = [*exact, *(kind for name in record.get("bases", ()) for kind in _classes_named(name))]
    for start in range(len(known) + 1):
        for classes in ([*known[start:], *added], known[start:]):
            if classes:
                distinct = dict.fromkeys(classes)
                yield tuple(
                    kind
                    for kind in distinct
                    if not any(other is not kind and issubclass(other, kind) for other in distinct)
                )


def _stand_in(record: dict[str, Any], bases: tuple[type, ...], state: dict[str, Any]) -> type:
    """Create a class with the recorded name, whose instances print the recorded message."""
    name = record["type"]
    text = record["text"] if "format" in record else _full_text(record)
    namespace = {
        "__module__": name.partition(":")[0],
        "__qualname__": short_name(name),
        _STANDS_FOR: (name, *record.get("bases", ())),
    }
    if "inner" not in record:
        namespace["__str__"] = lambda _: text
    for base in bases:
        if base.__module__ != builtins.__name__:
            # Attributes of an extension type can be read-only. This moves them to `__dict__`.
            foreign = _members(base).keys() - _members(_builtin_base(base)).keys()
            namespace |= dict.fromkeys((foreign - slots_of(base).keys()) & state.keys())
    return type(short_name(name).rpartition(".")[2], bases, namespace)


def _builtin_base(kind: type) -> Any:
    return next(base for base in kind.__mro__ if base.__module__ == builtins.__name__)


def _allocated(kind: Any, *arguments: Any) -> BaseException:
    # The base that determines the memory layout has to allocate the instance.
    base = kind
    while not isinstance(vars(base).get("__new__"), BuiltinFunctionType):
        base = base.__base__
    error: BaseException = base.__new__(kind, *arguments)
    return error


def _filled(
    kind: Any,
    record: dict[str, Any],
    arguments: list[Any],
    state: dict[str, Any],
    error: BaseException | None = None,
) -> BaseException:
    if error is None:
        error = _allocated(kind, *(arguments if "inner" in record else ()))
    if "format" not in record:
        # Earlier releases did not record what a built-in class derives from its arguments.
        with suppress(Exception):
            derived = _builtin_base(kind)(*arguments)
            state = {**_attributes_of(derived), **state}
    BaseException.args.__set__(error, tuple(arguments))  # type: ignore[attr-defined]
    members = _members(kind)
    for name, value in state.items():
        if name in members and getattr(kind, name) is members[name]:
            if not ("inner" in record and name == "message"):
                members[name].__set__(error, value)
        else:
            vars(error)[name] = value
    if "http" in record:
        http_errors.restore_parts(error, Reader().read(record["http"], ANY))
    return error


def _full_text(record: dict[str, Any]) -> str:
    name = shown(record["type"])
    return f"{name}: {record['text']}" if record["text"] else name
