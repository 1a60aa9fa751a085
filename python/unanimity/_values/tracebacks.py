"""Formats the traceback of a failure for the journal, logs and traces.

Invariants: formatting never fails; the text has a bounded size; it has no local variables, none of
the package's own frames, and no credentials that `credentials` recognizes.
"""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from inspect import CO_OPTIMIZED
from traceback import FrameSummary, StackSummary, extract_tb, walk_tb
from types import FrameType
from typing import Any, NamedTuple

from .._base.error_groups import is_group
from .._base.formatting import plain
from .kinds import http_errors
from .limits import check_limits
from .masking.credentials import MASK, UNKNOWN, masked_message, masked_source, secrets_in_value
from .masking.frame_secrets import secrets_in_frames, secrets_of_process

TEXT_MAX = 16_000
HEADER = "Traceback (most recent call last):"
_CAUSE = "The above exception was the direct cause of the following exception:"
_CONTEXT = "During handling of the above exception, another exception occurred:"
_LINE_MAX = 400
_MASKED_MAX = 20_000
_LINKS_MAX = 1_000
_GROUP_DEPTH_MAX = 6
_ERRORS_MAX = 100
_OWN_FRAMES_MAX = 16

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep  # noqa: PTH120
_STANDARD = os.path.dirname(os.__file__) + os.sep  # noqa: PTH120
_SCHEDULERS = tuple(_STANDARD + it for it in ("asyncio", "concurrent", "contextlib", "threading"))
_LIBRARIES = (_STANDARD, sysconfig.get_path("purelib"), "<")


class _Limits(NamedTuple):
    frames: int
    message: int
    links: int
    members: int


# A traceback that is too long is formatted again with the next limits.
_LIMITS = (_Limits(48, 2_000, 8, 15), _Limits(12, 500, 4, 8), _Limits(4, 200, 2, 5))


class RemoteTraceback(Exception):
    """The recorded traceback of an error, as the cause of the error that was rebuilt from it."""

    error_id = 0
    note_count = 0
    """How many of the error's notes the traceback has, masked with the secrets of their time."""

    @classmethod
    def of(cls, error: BaseException, text: str) -> RemoteTraceback:
        """Return the traceback of an error that has just been rebuilt."""
        remote = cls(text)
        remote.error_id, remote.note_count = id(error), len(_notes_of(error))
        return remote

    def __str__(self) -> str:
        return f'\n"""\n{self.args[0]}\n"""'


def attach_traceback(error: BaseException, text: str | None) -> BaseException:
    """Make a rebuilt error print its recorded traceback. It keeps the causes that it has."""
    if text:
        last, remote = error, RemoteTraceback.of(error, text)
        while last.__cause__ is not None:
            last = last.__cause__
        # A frozen class rejects an ordinary assignment.
        vars(BaseException)["__cause__"].__set__(last, remote)
    return error


@dataclass(frozen=True)
class Report:
    """What may be stored and shown about an error."""

    error: BaseException
    """The error, or a stand-in if it has credentials in a message."""
    message: str
    traceback: str
    location: str | None
    """The innermost line of the application."""
    secrets: frozenset[str]

    def added_to(self, record: dict[str, Any]) -> dict[str, Any]:
        """Return the record of the error with its traceback, and with a message for display."""
        text = masked_message(record["text"], self.secrets)
        masked = {} if text == record["text"] else {"masked_text": text}
        return {**record, **masked, "traceback": self.traceback}

    def __str__(self) -> str:
        return f"{type(self.error).__name__}: {self.message}"

    def log_options(self, **fields: object) -> dict[str, Any]:
        """Return the keyword arguments with which a logger prints this traceback."""
        return {"exc_info": self.error, "extra": {**fields, "_traceback": self.traceback}}

    def add_to(self, span: Any) -> None:
        """Record the exception in an OpenTelemetry span."""
        attributes = {
            "exception.type": _name_of(self.error),
            "exception.message": self.message[:TEXT_MAX],
            "exception.stacktrace": self.traceback,
        }
        span.add_event("exception", attributes)


def report_of(
    error: BaseException,
    secrets: Iterable[str] = (),
    recorded: Callable[[BaseException], RemoteTraceback | None] = lambda _: None,
    *,
    is_brief: bool = False,
) -> Report:
    """Describe an error. `recorded` returns the traceback of an error that a step has raised.

    A brief report has an empty traceback.
    """
    formatter = _Formatter(set(secrets), recorded)
    formatter.find_secrets(error)
    try:
        text, location = "" if is_brief else formatter.text(error), location_in(_frames_of(error))
    except Exception:
        # The stack may be nearly exhausted, or the class of an error may be broken.
        text, location = f"{HEADER}\n{type(error).__name__}: <unprintable>", None
    message = formatter.message(error)
    # The message of a group only counts its members.
    if members := formatter.first_members(error):
        message += f": {'; '.join(members)}"
    shown = formatter.stand_in(error) if formatter.has_masked else error
    return Report(shown, message, text, location, frozenset(formatter.secrets))


def linked_errors(error: BaseException) -> list[BaseException]:
    """Return an error and the nearest of its causes, contexts and members."""
    found = {id(error): error}
    waiting = [error]
    for one in waiting:
        for link in (one.__cause__, one.__context__, *_members(one)[:_ERRORS_MAX]):
            if link is not None and id(link) not in found and len(found) < _ERRORS_MAX:
                found[id(link)] = link
                waiting.append(link)
    return waiting


def held_by_package(error: BaseException) -> list[object]:
    """Return the values in the package's frames, which include the input of the failed call."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    own = [frame for frame in frames if is_own(frame.f_code.co_filename)][:_OWN_FRAMES_MAX]
    values: list[Any] = []
    for frame in own:
        variables = frame.f_locals
        values += variables.values()
        if type(variables) is dict and frame.f_code.co_flags & CO_OPTIMIZED:
            # Before Python 3.13, the frame keeps this copy, which has the error and so is a cycle.
            variables.clear()
    return values


def _notes_of(error: BaseException) -> Sequence[object]:
    notes = getattr(error, "__notes__", None)
    return notes if isinstance(notes, (list, tuple)) else ()


def _is_of_application(frame: FrameType) -> bool:
    return not (is_own(frame.f_code.co_filename) or _is_standard(frame.f_code.co_filename))


def _is_standard(filename: str) -> bool:
    return filename.startswith(_STANDARD) and "-packages" not in filename


def is_own(filename: str) -> bool:
    """Whether a file belongs to this package."""
    return filename.startswith(_PACKAGE)


def location_in(frames: Sequence[FrameSummary]) -> str | None:
    """Name the innermost frame of the application, or else the innermost one."""
    frames = _shown(frames)
    of_application = [it for it in frames if not it.filename.startswith(_LIBRARIES)] or frames
    if not of_application:
        return None
    frame = of_application[-1]
    return f"{frame.filename}:{frame.lineno} in {frame.name}"


def stack_text(frames: Sequence[FrameSummary], message: str) -> str:
    """Format a stack as if an error with this message had been raised there."""
    lines = _frame_lines(_shown(frames), _LIMITS[1].frames, ())
    return "\n".join([HEADER, *lines, plain(masked_message(message[: _LIMITS[0].message]))])


def _shown(frames: Sequence[FrameSummary]) -> list[FrameSummary]:
    """Drop the package's frames, and those with which it has called the application."""
    shown: list[FrameSummary] = []
    is_called_by_package = True
    for frame in frames:
        if is_own(frame.filename):
            is_called_by_package = True
        elif not (is_called_by_package and frame.filename.startswith(_SCHEDULERS)):
            is_called_by_package = False
            shown.append(frame)
    return shown


def _frames_of(error: BaseException) -> list[FrameSummary]:
    # An explicit limit overrides `sys.tracebacklimit`.
    return _shown(extract_tb(error.__traceback__, 1 << 30))


def _frame_lines(frames: list[FrameSummary], most: int, secrets: Iterable[str]) -> list[str]:
    omitted = len(frames) - most
    parts = [frames] if omitted <= 0 else [frames[: most // 2], frames[-(most // 2) :]]
    gap = f"  [... {omitted} more frames ...]\n"
    text = gap.join("".join(StackSummary.from_list(part).format()) for part in parts)
    lines = (line[:_MASKED_MAX] for line in text.splitlines())
    masked = (it if it.startswith('  File "') else masked_source(it, secrets) for it in lines)
    return [_cut(plain(line), _LINE_MAX) for line in masked]


def _cut(text: str, most: int) -> str:
    return text if len(text) <= most else f"{text[:most]}... ({len(text)} characters in total)"


def _name_of(error: BaseException) -> str:
    kind = type(error)
    is_plain = kind.__module__ in ("builtins", "__main__")
    return kind.__qualname__ if is_plain else f"{kind.__module__}.{kind.__qualname__}"


def _earlier(error: BaseException) -> BaseException | None:
    """Return the error that Python prints before this one."""
    if error.__cause__ is not None:
        return error.__cause__
    # A timeout that the package has raised hides where the application was waiting.
    is_shown = not error.__suppress_context__ or (
        isinstance(error, TimeoutError) and not _frames_of(error)
    )
    return error.__context__ if is_shown else None


def _members(error: BaseException) -> Sequence[BaseException]:
    return error.exceptions if is_group(error) else ()  # type: ignore[attr-defined]


def _attached(error: BaseException) -> RemoteTraceback | None:
    cause = error.__cause__
    for _ in range(_ERRORS_MAX):
        if cause is None or isinstance(cause, RemoteTraceback):
            break
        cause = cause.__cause__
    return cause if isinstance(cause, RemoteTraceback) and cause.error_id == id(error) else None


class _Formatter:
    """Formats one error, with its causes and the members of its groups."""

    def __init__(
        self, secrets: set[str], recorded: Callable[[BaseException], RemoteTraceback | None]
    ) -> None:
        self.secrets, self._recorded = secrets, recorded
        self._limits, self._errors_left = _LIMITS[0], _ERRORS_MAX
        self._seen: set[int] = set()
        self._has_http_error = self.has_masked = False

    def find_secrets(self, error: BaseException) -> None:
        """Collect the credentials of the code and of its requests, which a message may repeat."""
        self.secrets |= secrets_of_process()
        for one in linked_errors(error):
            frames = (frame for frame, _ in walk_tb(one.__traceback__))
            self.secrets |= secrets_in_frames(filter(_is_of_application, frames))
            self.secrets.update(*map(secrets_in_value, held_by_package(one)))
            try:
                self._has_http_error |= http_errors.is_http_error(one)
                self.secrets |= {it for it, _ in http_errors.secrets_of(one)}
            except Exception:
                self.secrets.add(UNKNOWN)

    def text(self, error: BaseException) -> str:
        for self._limits in _LIMITS:
            self._seen, self._errors_left = set(), _ERRORS_MAX
            text = "\n".join(self._chain(error, 0))
            if len(text) <= TEXT_MAX:
                return text
        half = TEXT_MAX // 2 - 40
        begin, end = text[:half].rpartition("\n")[0], text[-half:].partition("\n")[2]
        return f"{begin}\n  [... {len(text) - len(begin) - len(end)} more characters ...]\n{end}"

    def message(self, error: BaseException) -> str:
        try:
            if type(error).__str__ is BaseException.__str__:
                check_limits(error.args, 100 << 20)
            text = str(error)
        except Exception:
            return f"<unprintable {type(error).__name__}>"
        return self._masked(text[:_MASKED_MAX]) + text[_MASKED_MAX:]

    def first_members(self, error: BaseException) -> list[str]:
        """Describe the first errors in a group and its subgroups, without repeats."""
        found, waiting = [], list(_members(error)[:_ERRORS_MAX])
        for one in waiting:
            if not is_group(one):
                found.append(f"{type(one).__name__}: {_cut(self.message(one), _LINE_MAX)}")
            elif len(waiting) < _ERRORS_MAX:
                waiting += _members(one)[:_ERRORS_MAX]
        return list(dict.fromkeys(found))[: _LIMITS[-1].members]

    def _masked(self, text: str) -> str:
        masked = masked_message(text, self.secrets, is_of_request=self._has_http_error)
        self.has_masked |= masked != text
        return masked

    def stand_in(self, error: BaseException, links: int = _LIMITS[0].links) -> BaseException:
        """Copy an error for log handlers, with its name, its frames and its masked message."""
        kind = type(error)
        copy: BaseException = type(kind.__name__, (Exception,), {"__module__": kind.__module__})(
            self.message(error)[:_MASKED_MAX]
        )
        earlier = next(iter(_members(error)), None) or _earlier(error)
        # The causes of a rebuilt error may have credentials that only its step has known.
        earlier = None if self._recorded(error) else earlier
        copy.__cause__ = None if earlier is None or not links else self.stand_in(earlier, links - 1)
        return copy.with_traceback(error.__traceback__)

    def _chain(self, error: BaseException, depth: int) -> list[str]:
        """Format an error after those that have led to it."""
        chain: list[tuple[BaseException, RemoteTraceback | None]] = []
        link: BaseException | None = error
        while link is not None and len(chain) < _LINKS_MAX:
            self._seen.add(id(link))
            recorded = self._recorded(link) or _attached(link)
            # asyncio puts an empty error between a timeout and the code that was waiting.
            is_empty = isinstance(link, TimeoutError) and not (link.args or _frames_of(link))
            if not (chain and is_empty) or recorded:
                chain.append((link, recorded))
            # A recorded traceback has the causes already.
            link = None if recorded else _earlier(link)
            link = None if id(link) in self._seen else link
        chain.reverse()
        lines: list[str] = []
        half, omitted = self._limits.links // 2, len(chain) - self._limits.links
        for index, (link, recorded) in enumerate(chain):
            if half <= index < half + omitted:
                continue
            if omitted > 0 and index == half + omitted:
                lines += ["", f"  [... {omitted} more exceptions ...]"]
            if index:
                lines += ["", _CONTEXT if link.__cause__ is None else _CAUSE, ""]
            lines += self._error(link, recorded, depth)
        return lines

    def _error(
        self, error: BaseException, recorded: RemoteTraceback | None, depth: int
    ) -> list[str]:
        self._errors_left -= 1
        frames = _frame_lines(_frames_of(error), self._limits.frames, self.secrets)
        notes = _notes_of(error)[recorded.note_count if recorded else 0 :][: self._limits.links]
        texts = [self._masked(str(note)[:_MASKED_MAX]) for note in notes]
        if recorded:
            self.has_masked |= MASK in recorded.args[0]
            # The result reads as if the workflow had called the step directly.
            lines: list[str] = recorded.args[0].split("\n")
            if self.secrets:
                lines = [
                    it if '  File "' in it else masked_source(it, self.secrets) for it in lines
                ]
            at = max((at for at, line in enumerate(lines) if line == HEADER), default=0)
            added = [line for text in texts for line in self._said(text)]
            return [*lines[: at + 1], *frames, *lines[at + 1 :], *added]
        message = self.message(error)
        texts.insert(0, f"{_name_of(error)}: {message}" if message else _name_of(error))
        said = [line for text in texts for line in self._said(text)]
        return [HEADER, *frames, *said, *self._group(_members(error), depth)]

    def _said(self, text: str) -> list[str]:
        """Split a message into lines. Only the start of a traceback may look like one."""
        lines = map(plain, _cut(text, self._limits.message).splitlines())
        return [f" {line}" if line == HEADER else line for line in lines]

    def _group(self, members: Sequence[BaseException], depth: int) -> list[str]:
        """Format the members of a group. Those that repeat an earlier one are only counted."""
        lines: list[str] = []
        shown: list[list[str]] = []
        # Errors of different kinds or places go first, so that none is crowded out by repeats.
        kinds: dict[object, int] = {}
        ranks = []
        for number, member in enumerate(members[:_LINKS_MAX]):
            kind = _kind_of(member)
            kinds[kind] = kinds.get(kind, 0) + 1
            ranks.append((kinds[kind], number))
        for number in sorted(number for _, number in sorted(ranks)[: self._limits.members]):
            if depth >= _GROUP_DEPTH_MAX or self._errors_left <= 0:
                break
            text = self._chain(members[number], depth + 1)
            if text not in shown:
                shown.append(text)
                lines.append(f"+---------------- {number + 1} ----------------")
                lines += [f"| {line}" for line in text]
        if omitted := len(members) - len(shown):
            lines.append(f"+---------------- and {omitted} more ----------------")
        elif members:
            lines.append("+-----------------------------------")
        return lines


def _kind_of(error: BaseException) -> object:
    """Return the class of an error, and the place where it was raised."""
    last = error.__traceback__
    while last is not None and last.tb_next is not None:
        last = last.tb_next
    return type(error), last and (last.tb_frame.f_code, last.tb_lineno)
