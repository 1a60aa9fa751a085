"""The person whose data is being erased: how to find them, and how to name a location without them.

The rules of a search are in `unanimity-core/src/protocol/footprint`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from .._coordination.internals import Internals
from .._engine import Search, Trace, is_short_number
from .._exceptions import InvalidRequest
from .._facts.owners import owner_of
from .._runtime.portions import taken
from .keys import syntaxes_of

if TYPE_CHECKING:
    from .._coordination.service import ServiceCore

__all__ = ["CERTAIN", "POSSIBLE", "Person", "TracedEvent"]

# How surely a value refers to the person, as in `Mention`. No mention is 0.
POSSIBLE, CERTAIN = 1, 2

_MASK = "{subject}"
_ERASABLE = ("journal", "events", "drafts", "space", "vacuum")


class TracedEvent(NamedTuple):
    """A part of an event stream: the "data" of an event, its "snapshot", or its "names"."""

    part: str
    position: int
    stream: str
    version: int
    coordination_id: str
    mention: int
    has_id: bool
    owner: object

    @property
    def path(self) -> tuple[str, str, str]:
        """The parts of its location."""
        return "events", self.stream, str(self.version) if self.part == "data" else self.part


class Person:
    """A subject, and what the caller has found out about the locations in an earlier receipt."""

    def __init__(
        self,
        service: ServiceCore,
        subject: object,
        fields: list[str],
        checked: Collection[str],
        confirmed: Collection[str],
    ) -> None:
        """Validate the arguments of `erase`. A small number is the subject only in `fields`."""
        if not isinstance(subject, (str, UUID, int)) or isinstance(subject, bool) or subject == "":
            raise InvalidRequest(
                f"subject must be a non-empty str, a UUID or an int, got {subject!r}"
            )
        self._service = service
        # The `str` of an enum's member is its name.
        self.text = str(getattr(subject, "value", subject))
        self.is_short_number = is_short_number(self.text)
        self._search = Search(self.text, fields, syntaxes_of(service.stores))
        self.spellings = self._search.spellings
        self.digest = owner_of(min(self.spellings))
        self.owners = set(map(owner_of, self.spellings))
        self._checked, self._confirmed = _names("checked", checked), _names("confirmed", confirmed)
        for name in sorted(self._confirmed):
            if name.partition("/")[0] not in _ERASABLE:
                raise InvalidRequest(
                    f"confirmed= takes only locations in {', '.join(_ERASABLE)}, got {name!r}; "
                    "delete the person's data there yourself, and pass the location as checked="
                )
            if name in self._checked:
                raise InvalidRequest(f"{name!r} is both checked and confirmed; pass it only once")
        words = [*self.spellings, *(it for it in self.text.split() if len(it) > 2)]
        pattern = "|".join(map(re.escape, words))
        self._words = re.compile(rf"(?<![A-Za-z0-9])({pattern})(?![A-Za-z0-9])", re.IGNORECASE)

    def mention_in(self, value: Any) -> int:
        """Return how surely a value, or the JSON in its strings, refers to the person."""
        return self._search.mention_in(value)

    def look_for_ids(self, ids: Iterable[str], fields: list[str]) -> None:
        """Make searches return what has one of these ids. A short one counts only in `fields`."""
        self._search = self._search.with_ids(list(ids), fields)

    def has_id_in(self, value: Any) -> bool:
        """Whether a value has one of the ids that searches look for."""
        return self._search.has_id_in(value)

    async def find(self, names: Iterable[str] = ()) -> list[Trace]:
        """Find the coordinations that mention the person, or one of these ids, keys or tables."""
        return await self._rows(partial(self._search.find, list(names)))

    async def find_continued(self) -> list[Trace]:
        """Find the continued runs without a subject label, and their earlier generations' parts."""
        return await self._rows(self._search.find_continued)

    async def read(self, ids: Iterable[str]) -> list[Trace]:
        """Read these coordinations, and the parts of the finished ones."""
        return await self._rows(partial(self._search.read, list(ids)))

    async def find_events(self, streams: set[str]) -> list[TracedEvent]:
        """Find the parts of streams that may be the person's, and the events of these streams."""
        rows = await self._rows(partial(self._search.find_events, streams))
        return [TracedEvent(*row) for row in rows]

    async def _rows(self, call: Callable[..., None]) -> list[Any]:
        rows: Any = await Internals(self._service).call_engine(call)
        return await taken(rows, lambda row: row)

    def masked(self, name: str) -> str:
        """Return a key or an id as a receipt shows it."""
        masked = self._words.sub(_MASK, name)
        if masked.replace(_MASK, self.text) == name:
            return masked
        # Another name may be masked in the same way.
        return f"{masked}~{sha256(name.encode()).hexdigest()[:6]}"

    def location(self, *path: str) -> str:
        """Return the name of a location. Its last part may contain the subject."""
        return "/".join([*path[:-1], self.masked(path[-1])]) if len(path) > 1 else path[0]

    def is_checked(self, *path: str, is_exact: bool = False) -> bool:
        """Whether the caller has ruled out a location. An exact match needs its own name."""
        return self._depth(self._checked, path) > max(self._depth(self._confirmed, path), is_exact)

    def is_confirmed(self, *path: str) -> bool:
        """Whether the caller has found a record, an event or a draft to be the person's."""
        return self._depth(self._confirmed, path) > self._depth(self._checked, path)

    def is_confirmed_by_name(self, *path: str) -> bool:
        """Like `is_confirmed`, but a name that stands for several locations does not count."""
        return self._depth(self._confirmed, path) == len(path)

    def _depth(self, names: set[str], path: tuple[str, ...]) -> int:
        """Return the length of the longest start of a path that is named, or 0."""
        shown = [*path]
        for length in range(len(path) if names else 0, 0, -1):
            if path[0] == "events" and length > 2:
                shown[1] = self.masked(path[1])
                is_named = "/".join(shown) in names
            else:
                is_named = self.location(*path[:length]) in names
            if is_named or "/".join(path[:length]) in names:
                return length
        return 0

    def without_subject(self, name: str) -> list[str | int]:
        """Split a key or an id into text and the numbers of spellings, to store it."""
        spellings = sorted(self.spellings)
        parts = re.split(f"({'|'.join(map(re.escape, spellings))})", name)
        return [spellings.index(it) if it in spellings else it for it in parts]

    def with_subject(self, parts: list[str | int]) -> str:
        """The inverse of `without_subject`."""
        return "".join(it if isinstance(it, str) else sorted(self.spellings)[it] for it in parts)


def _names(argument: str, given: Collection[str]) -> set[str]:
    is_list = isinstance(given, Collection) and not isinstance(given, str)
    if not is_list or not all(isinstance(it, str) for it in given):
        raise InvalidRequest(
            f"{argument} must be a list of the locations in a receipt, such as "
            f"['store/rows/stock'], got {given!r}"
        )
    return set(given)
