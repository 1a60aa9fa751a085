"""The changes that a reviewer sees.

Invariant: a diff omits only what is the same before and after.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from ..._base.formatting import count_of
from ..._base.module_names import keep_module_name
from ..._exceptions import DraftOutdated, RevertConflict
from ..._views.diff import WordDiffer, literal, name_literal
from ..._views.model import Diff, DiffEntry, DiffLine, Passage, Section

_MISSING: Any = object()
_EMPTY = ("", "None", "{}", "[]")
_CONTEXT_FIELDS = 3
_CONTEXT_CHARACTERS = 150
_KEYS_SHOWN = 5


@dataclass(frozen=True)
class KeyChange:
    """The value of a store's key, or of a fact in a `Memory`, before and after a draft's change.

    `before` is None if the change creates the key, and `after` is None if the change deletes it.

    For some operations, such as SQL statements, the draft cannot know the values before and after
    the change. The attribute `operation` then describes the change instead, as a dict of the
    operation's fields. For a `put`, `operation` has only the fields other than the key and the
    value, such as `ttl_seconds`.

    Normally, a draft is not applied if someone else has changed its data since `add` was called. If
    `is_checked` is False, the draft cannot detect such a conflict for this change, and applies the
    change even if its data has changed.

    Examples:
        >>> from unanimity.durable import KeyChange
        >>> KeyChange("stock", "lamp", 2, 3).after
        3
    """

    store: str
    key: str | None
    before: Any = None
    after: Any = None
    is_checked: bool = True
    operation: dict[str, Any] | None = None


def diff_of(changes: Sequence[KeyChange]) -> Section:
    """Return the section of a view that shows these changes."""
    return Diff(lambda: entries_of(changes))


def entries_of(changes: Sequence[KeyChange]) -> list[DiffEntry]:
    """Compare the two sides of each change."""
    differ = WordDiffer()
    return [_entry_of(change, differ) for change in changes]


def _entry_of(change: KeyChange, differ: WordDiffer) -> DiffEntry:
    operation = dict(change.operation or {})
    lines: list[DiffLine] = []
    if "type" in operation:
        kind = f"operation {name_literal(operation.pop('type'))}"
        operation.pop("key", None)
    else:
        before, after = (_MISSING if it is None else it for it in (change.before, change.after))
        lines = _value_lines(before, after, differ)
        if before is _MISSING or after is _MISSING:
            kind = "deleted" if after is _MISSING else "added"
        else:
            kind = "changed" if operation or any(it[0] != " " for it in lines) else "unchanged"
    for name, value in operation.items():
        # The parentheses distinguish an option of a put from a field of its value.
        label = _path("", name) if kind.startswith("operation") else f"({_path('', name)})"
        lines.append(("+", label, [("same", _argument(name, value))]))
    return DiffEntry(
        kind=kind,
        store=name_literal(change.store),
        key=None if change.key is None else name_literal(change.key),
        is_checked=change.is_checked,
        lines=lines,
    )


def _argument(name: str, value: Any) -> str:
    # Parameters are not a vector, even if all of them are floats.
    if name == "parameters" and isinstance(value, (list, tuple)):
        return f"[{', '.join(map(literal, value))}]"
    return literal(value)


def _value_lines(before: Any, after: Any, differ: WordDiffer) -> list[DiffLine]:
    """Return the lines of the fields that differ, and of the first few others as context."""
    lines: list[DiffLine] = []
    context = 0
    for name, old, new in _fields("", before, after):
        if old == new:
            if old not in _EMPTY and (context := context + 1) <= _CONTEXT_FIELDS:
                lines.append((" ", name, _folded([("same", old)])))
        elif old and new:
            removed, added = differ.compare(old, new)
            lines += [("-", name, _folded(removed)), ("+", name, _folded(added))]
        else:
            lines.append(("-" if old else "+", name, [("same", old or new)]))
    if context > _CONTEXT_FIELDS:
        more = count_of(context - _CONTEXT_FIELDS, "more unchanged field")
        lines.append((" ", "", [("note", f"… {more}")]))
    return lines


def _fields(path: str, before: Any, after: Any) -> Iterator[tuple[str, str, str]]:
    """Yield the path and both literals of each field. That of a missing field is empty."""
    present = [it for it in (before, after) if it is not _MISSING]
    # Keys of other types can be equal without being the same, like 1 and True.
    if all(type(it) is dict and set(map(type, it)) <= {str} for it in present) and any(present):
        old: dict[str, Any] = {} if before is _MISSING else before
        new: dict[str, Any] = {} if after is _MISSING else after
        for name in old | new:
            yield from _fields(_path(path, name), old.get(name, _MISSING), new.get(name, _MISSING))
    else:
        first, second = ("" if it is _MISSING else literal(it) for it in (before, after))
        yield path, first, second


def _path(parent: str, name: str) -> str:
    shown = name_literal(name) if name.isidentifier() else literal(name)
    return f"{parent}.{shown}" if parent else shown


def _folded(passages: Sequence[Passage]) -> list[Passage]:
    """Replace the middle of each long unchanged passage with a note."""
    folded, kept = [], _CONTEXT_CHARACTERS
    for kind, text in passages:
        if kind == "same" and len(text) > 4 * kept:
            note = f" … {len(text) - 2 * kept:,} unchanged characters … "
            folded += [(kind, text[:kept]), ("note", note), (kind, text[-kept:])]
        else:
            folded.append((kind, text))
    return folded


def outdated(id: str, keys: Sequence[tuple[str, str]]) -> DraftOutdated:
    """Return the error for a draft that was not applied."""
    error = DraftOutdated(
        f"the draft {id} was not applied, {_reason(keys)}",
        hint="collect the changes again in a new draft",
    )
    error.keys = list(keys)
    return error


def revert_conflict(what: str, keys: Sequence[tuple[str, str]]) -> RevertConflict:
    """Return the error for a draft or a change that was not reverted."""
    error = RevertConflict(
        f"{what} was not reverted, {_reason(keys)}",
        hint="unless it is already reverted, revert the later changes first",
    )
    error.keys = list(keys)
    return error


def _reason(keys: Sequence[tuple[str, str]]) -> str:
    named = ", ".join(f"{key!r} in '{store}'" for store, key in keys[:_KEYS_SHOWN])
    more = f" and {len(keys) - _KEYS_SHOWN} more" if len(keys) > _KEYS_SHOWN else ""
    return f"because it conflicts with later changes to {named}{more}"


keep_module_name(__name__)
