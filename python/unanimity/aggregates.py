"""Aggregates: plain classes whose state is derived from the events in a stream.

    from unanimity.aggregates import Aggregates, event

    class Account:
        @event("opened")
        def __init__(self, owner):
            self.owner, self.balance = owner, 0

        @event("deposited")
        def deposit(self, amount):
            self.balance += amount

    accounts = Aggregates(service, Account, "balances")
    await accounts.add("ada", Account("Ada"))
    await accounts.change("ada", Account.deposit, 5)

Invariants: an event's method receives equal arguments on the original call and on every replay; an
aggregate is saved against the version that was loaded, so an unseen change is never overwritten; a
snapshot is only an optimization, and never changes a result.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from datetime import datetime, timezone
from functools import wraps
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast
from weakref import WeakKeyDictionary

from ._base.forks import cached_property
from ._base.log import logger
from ._coordination.internals import Internals
from ._coordination.transactions.retry_loop import retry
from ._engine import Streams
from ._exceptions import ConfigError, InvalidRequest, InvalidUse, LockLost, TransactionAborted
from ._stores.upcasting import AGGREGATE_CLASS, SCHEMA_VERSION, latest_version, tagged_data, upcast
from ._types import CoordinationType, Event
from ._values.capture import Arguments
from ._values.compare import is_same
from ._values.recording import EVENTS
from ._values.snapshots import differing_attributes, read_attributes, record_attributes
from ._values.type_hints.annotations import signature_of
from ._values.type_hints.hints import ANY, Hint, hints_of

if TYPE_CHECKING:
    from ._service import CoordinationService

__all__ = ["Aggregates", "event", "new_events", "upcast"]

_Aggregate = TypeVar("_Aggregate")
_Method = TypeVar("_Method", bound=Callable[..., Any])
_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")

_EFFECT = "_unanimity_event"
_CHANGES = "_unanimity_changes"
_VERSION_CONFLICT = "transaction.aborted.version"
_EVENTS_PER_PAGE = 1000
_ABSENT = object()

_logger = logger("unanimity.aggregates")
# The classes for which each service has had an `Aggregates`, by name.
_classes: WeakKeyDictionary[object, dict[str, type]] = WeakKeyDictionary()


class _Effect:
    """The method that applies an event type, and the conversion of its arguments."""

    def __init__(self, event_type: str, method: Callable[..., Any]) -> None:
        self.event_type = event_type
        self.method = method
        self._signature = signature_of(method)
        kinds = {parameter.kind for parameter in self._signature.parameters.values()}
        if kinds & {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD}:
            raise ConfigError(
                f"the method for the event {event_type!r} cannot take *args or **kwargs; name "
                "each parameter"
            )
        if inspect.iscoroutinefunction(method):
            raise ConfigError(f"the method for the event {event_type!r} must not be async")

    @cached_property
    def _hints(self) -> dict[str, Hint]:
        return hints_of(self.method)

    def record(self, args: tuple[Any, ...], named: dict[str, Any]) -> dict[str, Any]:
        """Return the event's data as a deep copy of the arguments."""
        bound = self._signature.bind(None, *args, **named)
        bound.apply_defaults()
        what = f"the event {self.event_type!r}"
        return {
            name: EVENTS.record(value, self._hints.get(name, ANY), what, name)
            for name, value in list(bound.arguments.items())[1:]
        }

    def arguments(self, data: Mapping[str, Any]) -> dict[str, Any]:
        """Rebuild the arguments from the data of an event."""
        hints = self._hints
        return {name: EVENTS.read(it, hints.get(name, ANY), name) for name, it in data.items()}


class _Changes:
    """The bookkeeping for an aggregate instance: its stream, stored version and unsaved events."""

    def __init__(self) -> None:
        self.class_name = ""
        self.stream: str | None = None
        self.version = 0
        self.snapshot_version = 0
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.is_applying = False
        self.has_constructor_events = False
        """Whether an undecorated `__init__` has triggered one of the events."""
        self.construction: _Construction | None = None
        """Present while a load is running an undecorated `__init__`."""
        self.saving: asyncio.Event | None = None
        """Present while `save` is appending events, and set when it has finished."""


def _changes_of(aggregate: object) -> _Changes:
    found: _Changes | None = vars(aggregate).get(_CHANGES)
    if found is None:
        found = _Changes()
        vars(aggregate)[_CHANGES] = found
    return found


def event(event_type: str) -> Callable[[_Method], _Method]:
    """Decorate a method so that each call is recorded as an event, which `Aggregates` can save.

    Calling the method runs it and records an event of this type, with the arguments as its data.
    The method runs again with the stored arguments whenever the aggregate is loaded, so it must not
    validate or make decisions. Put such checks in an undecorated method that calls the decorated
    one, as `take` does below. `__init__` can be decorated too.

    Examples:
        >>> from unanimity.aggregates import event
        >>> class Stock:
        ...     pieces = 0
        ...     def take(self, count):
        ...         if count > self.pieces:
        ...             raise ValueError(f"only {self.pieces} are left")
        ...         self.taken(count)
        ...     @event("bought")
        ...     def bought(self, count):
        ...         self.pieces += count
        ...     @event("taken")
        ...     def taken(self, count):
        ...         self.pieces -= count
        >>> lamps = Stock()
        >>> lamps.bought(3)
        >>> lamps.take(2)
        >>> lamps.pieces
        1
    """
    if not isinstance(event_type, str):
        raise ConfigError(f'event_type must be a str, as in @event("opened"), got {event_type!r}')

    def decorate(method: _Method) -> _Method:
        effect = _Effect(event_type, method)

        @wraps(method)
        def record(aggregate: Any, /, *args: Any, **named: Any) -> Any:
            changes = _changes_of(aggregate)
            if changes.is_applying:
                # A nested call is part of the event that is already being applied.
                return method(aggregate, *args, **named)
            data = effect.record(args, named)
            if changes.construction is not None:
                return changes.construction.call(aggregate, effect, data)
            result = _apply(aggregate, changes, method, effect.arguments(data))
            if not changes.events and changes.stream is None:
                changes.has_constructor_events = _is_in_constructor(aggregate)
            changes.events.append((event_type, data))
            return result

        setattr(record, _EFFECT, effect)
        return cast(_Method, record)

    return decorate


def _has_unstored_arguments(kind: type[object]) -> bool:
    """Whether a class has an undecorated `__init__` with parameters."""
    create = kind.__init__
    is_plain = inspect.isfunction(create) and not hasattr(create, _EFFECT)
    return is_plain and len(signature_of(create).parameters) > 1


def _is_in_constructor(aggregate: object) -> bool:
    """Whether an undecorated `__init__` of this object is running."""
    if hasattr(type(aggregate).__init__, _EFFECT):
        return False
    frames = (it for it, _ in walk_stack(sys._getframe()) if it.f_code.co_name == "__init__")
    return any(
        it.f_locals.get(own) is aggregate for it in frames for own in it.f_code.co_varnames[:1]
    )


def _apply(aggregate: Any, changes: _Changes, method: Callable[..., Any], arguments: Any) -> Any:
    changes.is_applying = True
    try:
        return method(aggregate, **arguments)
    finally:
        changes.is_applying = False


class _Construction:
    """Runs an undecorated `__init__` for a load, with the stored events in place of its own.

    The constructor has default arguments, so its calls may differ from the stored events. A call
    that no event replaces is provisional: only the rest of the constructor sees its changes.
    """

    def __init__(
        self, stored: Sequence[Event], apply: Callable[[Any, Event], Any], *, substitutes: bool
    ) -> None:
        """Without `substitutes`, only the leading calls that equal their events are replaced."""
        self._stored, self._apply, self._substitutes = stored, apply, substitutes
        self._calls = self._used = 0
        # What the stored events have assigned, and the names whose last event equals its call.
        self._assigned: dict[str, Any] = {}
        self._confirmed: set[str] = set()
        # The original value, the provisional value, and its size if it is a container.
        self._provisional: dict[str, tuple[Any, Any, int | None]] = {}

    def run(self, aggregate: Any) -> int:
        """Call the constructor, and return the number of stored events that it has applied."""
        changes = _changes_of(aggregate)
        changes.construction = self
        try:
            aggregate.__init__()
        finally:
            changes.construction = None
        self._undo(aggregate)
        # The constructor had default arguments, which must not replace the stored values.
        for name in self._assigned.keys() - self._confirmed:
            vars(aggregate)[name] = self._assigned[name]
        return self._used

    def call(self, aggregate: Any, effect: _Effect, data: dict[str, Any]) -> Any:
        """Handle the constructor's call of an `@event` method."""
        position, self._calls = self._calls, self._calls + 1
        is_equal = self._equals(position, effect, data)
        if is_equal and self._substitutes:
            # The stream and the constructor agree again, after calls that depend on an argument.
            while not self._equals(self._used, effect, data):
                self._apply_next(aggregate, is_equal=False)
        is_equal = is_equal and self._used == position
        if is_equal or (self._substitutes and self._has(self._used, effect)):
            return self._apply_next(aggregate, is_equal=is_equal)
        return self._apply_provisionally(aggregate, effect, data)

    def _has(self, position: int, effect: _Effect) -> bool:
        stored = self._stored
        return position < len(stored) and stored[position].event_type == effect.event_type

    def _equals(self, position: int, effect: _Effect, data: dict[str, Any]) -> bool:
        return self._has(position, effect) and is_same(data, tagged_data(self._stored[position]))

    def _apply_next(self, aggregate: Any, *, is_equal: bool) -> Any:
        self._undo(aggregate)
        before = dict(vars(aggregate))
        result = self._apply(aggregate, self._stored[self._used])
        self._used += 1
        for name, value in vars(aggregate).items():
            if name not in before or before[name] is not value:
                self._assigned[name] = value
                if is_equal:
                    self._confirmed.add(name)
                else:
                    self._confirmed.discard(name)
        return result

    def _apply_provisionally(self, aggregate: Any, effect: _Effect, data: dict[str, Any]) -> Any:
        """Run the method on a copy, so that `_undo` has the originals. New attributes remain."""
        kind: Any = type(aggregate)
        scratch, state = kind.__new__(kind), vars(aggregate)
        copies = {name: _copy(it, aggregate) for name, it in state.items() if name != _CHANGES}
        comparable = {name for name, it in copies.items() if is_same(it, state[name])}
        vars(scratch).update(copies)
        result = _apply(scratch, _changes_of(scratch), effect.method, effect.arguments(data))
        for name, value in vars(scratch).items():
            if not hasattr(aggregate, name):
                state[name] = value
            elif name != _CHANGES and (
                name not in copies
                or value is not copies[name]
                or (name in comparable and not is_same(value, state[name]))
            ):
                self._undo(aggregate, [name])
                # A value that a stored event has assigned is not provisional.
                if value is not self._assigned.get(name, _ABSENT):
                    size = len(value) if isinstance(value, (list, set, dict)) else None
                    self._provisional[name] = state.get(name, _ABSENT), value, size
                state[name] = value
        return result

    def _undo(self, aggregate: Any, names: Sequence[str] | None = None) -> None:
        """Undo provisional changes, except to attributes that the constructor has changed since."""
        state = vars(aggregate)
        for name in [it for it in self._provisional if names is None or it in names]:
            original, value, size = self._provisional.pop(name)
            if state.get(name, _ABSENT) is value and (size is None or len(value) == size):
                state[name] = original
                if original is _ABSENT:
                    del state[name]


def _copy(value: Any, aggregate: object) -> Any:
    try:
        return deepcopy(value, {id(aggregate): aggregate})
    except TypeError:
        # A lock or a connection is no state.
        return value


def new_events(aggregate: object) -> list[tuple[str, dict[str, Any]]]:
    """Return the unsaved events that an object's `@event` methods have recorded.

    Each event is a pair of its type and a dict of the method's arguments. Use this in tests, to
    check which events a call has recorded.

    Examples:
        >>> from unanimity.aggregates import event, new_events
        >>> class Door:
        ...     @event("opened")
        ...     def open(self, by):
        ...         self.is_open = True
        >>> door = Door()
        >>> door.open("ada")
        >>> new_events(door)
        [('opened', {'by': 'ada'})]
    """
    effects, events = _effects_of(type(aggregate)), _changes_of(aggregate).events
    return [(event_type, effects[event_type].arguments(data)) for event_type, data in events]


def _effects_of(kind: type) -> dict[str, _Effect]:
    """Return the effect of each event type."""
    members = [member for base in reversed(kind.__mro__) for member in vars(base).values()]
    effects = [getattr(member, _EFFECT, None) for member in members]
    return {effect.event_type: effect for effect in effects if isinstance(effect, _Effect)}


def _name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _family_of(kind: type) -> set[str]:
    """Return the names of a class and of all its subclasses."""
    return {_name_of(kind)}.union(*map(_family_of, type.__subclasses__(kind)))


def _owners_read_by(kind: type) -> tuple[type, ...]:
    """Return the classes that a class has declared in `reads_streams_of`."""
    declared = getattr(kind, "reads_streams_of", ())
    owners = tuple(declared) if isinstance(declared, (tuple, list)) else (declared,)
    if not all(isinstance(it, type) for it in owners):
        raise ConfigError(
            f"{kind.__name__}.reads_streams_of must be a class or a tuple of classes, got "
            f"{declared!r}"
        )
    return owners


def _check_writable(aggregate: object) -> None:
    if owners := _owners_read_by(type(aggregate)):
        raise InvalidUse(
            f"cannot save a {type(aggregate).__name__}, because its class declares "
            f"reads_streams_of; load the stream as {owners[0].__name__} to change it"
        )


class Aggregates(Generic[_Aggregate]):
    """Loads and saves objects of the class `kind`, whose state is rebuilt from their events.

    Such an object is called an aggregate. Each call of one of its `@event` methods records an
    event. The service's journal keeps the events of each aggregate as one sequence, called a
    stream.

    `store` is the name of one of the service's stores, which must implement `apply_event`. By
    default, `add`, `save` and `change` wait until that store has applied the new events. With
    `consistency_level="eventual"`, they return once the events are in the journal.

    With `snapshot_every=100`, an aggregate's attributes are saved every 100 events, and loading
    starts from the latest snapshot. If you change your code so that the same events produce
    different attributes, increment the class attribute `class_version`, which defaults to 1.
    Snapshots that were saved with a different version are ignored.

    You can also build another kind of object from an aggregate's events. For example, to build a
    `Report` from the events of an `Account`, set `reads_streams_of = Account` in the class
    `Report`. Such objects cannot be saved, and never use snapshots.

    Examples:
        >>> from unanimity.aggregates import Aggregates, event
        >>> class Account:
        ...     @event("opened")
        ...     def __init__(self, owner):
        ...         self.owner, self.balance = owner, 0
        ...     def withdraw(self, amount):
        ...         if amount > self.balance:
        ...             raise ValueError(f"{self.owner} has only {self.balance}")
        ...         self.moved(-amount)
        ...     @event("moved")
        ...     def moved(self, amount):
        ...         self.balance += amount
        >>> class Turnover:
        ...     total = 0
        ...     def apply_event(self, event):
        ...         self.total += abs(event.data.get("amount", 0))
        >>> turnover = Turnover()
        >>> service = CoordinationService({"turnover": turnover}, journal="memory:")
        >>> accounts = Aggregates(service, Account, "turnover")
        >>> await accounts.add("ada", Account("Ada"))
        >>> await accounts.change("ada", Account.moved, 10)
        >>> await accounts.change("ada", Account.withdraw, 3)
        >>> (await accounts.get("ada")).balance, turnover.total
        (7, 13)
        >>> try:
        ...     await accounts.change("ada", Account.withdraw, 30)
        ... except ValueError as error:
        ...     print(error)
        Ada has only 7
    """

    def __init__(
        self,
        service: CoordinationService,
        kind: type[_Aggregate],
        store: str,
        *,
        snapshot_every: int | None = None,
        consistency_level: str = "session",
    ) -> None:
        """Store the aggregates of the class `kind` in the journal of `service`."""
        self._service = service
        self._kind = kind
        self._store = store
        self._owners = _owners_read_by(kind)
        # A stream's snapshot has the attributes of its owner.
        self._snapshot_every = None if self._owners else snapshot_every
        self._consistency_level = consistency_level
        self._has_failed_snapshot = False
        self._effects = _effects_of(kind)
        if not self._effects:
            raise ConfigError(f"{kind.__name__} has no method decorated with @event")
        self._classes = _classes.setdefault(service, {})
        self._classes[_name_of(kind)] = kind

    async def get(self, stream_id: str) -> _Aggregate:
        """Rebuild the object with the id `stream_id` from its stored events, and return it.

        Raises:
            LookupError: No events are stored under this id, or they belong to an unrelated class,
                as when you ask for an `Account` with the id of an `Order`. That mistake is detected
                only if you have also created an `Aggregates` object for `Order` with the same
                service.
        """
        aggregate, version = await self._from_snapshot(stream_id)
        page = await self._service.read_stream(stream_id, version + 1, _EVENTS_PER_PAGE)
        if not (version or page):
            raise LookupError(f"{self._kind.__name__} {stream_id!r} does not exist")
        await self._check_class(stream_id)
        if not version and not hasattr(self._kind.__init__, _EFFECT):
            aggregate, version = self._construct(page)
        while page:
            for found in page:
                if found.version > version:
                    self._apply_stored(aggregate, found)
            version = page[-1].version
            page = await self._service.read_stream(stream_id, version + 1, _EVENTS_PER_PAGE)
        changes = _changes_of(aggregate)
        changes.stream, changes.version = stream_id, version
        return aggregate

    async def _check_class(self, stream_id: str) -> None:
        """Reject the stream of another class. An unknown name may be a former one of this class."""
        others = set[str]().union(*map(_family_of, list(self._classes.values())))
        for kind in (self._kind, *self._owners):
            others -= _family_of(kind).union(map(_name_of, kind.__mro__))
        if not others:
            return
        first: list[Event] = await Internals(self._service).call_engine(
            Streams.read, stream_id, 1, 1
        )
        if (name := first[0].metadata.get(AGGREGATE_CLASS)) in others:
            raise LookupError(
                f"{self._kind.__name__} {stream_id!r} does not exist, because that stream belongs "
                f"to {name}; give the streams of each class their own prefix, or to only read "
                f"them, set the class attribute reads_streams_of = {name.rpartition('.')[2]}"
            )

    async def add(self, stream_id: str, aggregate: _Aggregate) -> None:
        """Save a newly created object under the id `stream_id`, by storing its events.

        At least one of the object's `@event` methods must have been called.

        Raises:
            TransactionAborted: Events are already stored under this id.
            InvalidUse: The object would be loaded with other values than it has, because its
                `__init__` has parameters or calls `@event` methods, but has no `@event` itself.
        """
        _check_writable(aggregate)
        changes = _changes_of(aggregate)
        if changes.stream not in (None, stream_id):
            raise InvalidUse(f"the aggregate already belongs to the stream {changes.stream!r}")
        if not changes.events:
            raise InvalidUse("the aggregate has no events; call one of its @event methods first")
        may_differ = changes.has_constructor_events or _has_unstored_arguments(type(aggregate))
        if may_differ and changes.version == 0:
            self._of_class(type(aggregate))._check_loads_equal(stream_id, aggregate)
        changes.stream = stream_id
        changes.class_name = _name_of(type(aggregate))
        try:
            await self.save(aggregate)
        except (TransactionAborted, InvalidRequest, LockLost):
            if changes.version == 0:
                changes.stream = None
            raise

    def _check_loads_equal(self, stream_id: str, aggregate: _Aggregate) -> None:
        """A load lacks the constructor's arguments, and has to guess its events, so try it now."""
        now, kind = datetime.now(timezone.utc), self._kind.__name__
        events = [
            Event(stream_id, version, event_type, data, {}, 0, now)
            for version, (event_type, data) in enumerate(_changes_of(aggregate).events, 1)
        ]

        def load() -> dict[str, Any]:
            loaded, version = self._construct(events[:_EVENTS_PER_PAGE])
            for found in events[version:]:
                self._apply_stored(loaded, found)
            del vars(loaded)[_CHANGES]
            return vars(loaded)

        remedy = f"decorate {kind}.__init__ with @event, so that its arguments are stored"
        try:
            others = differing_attributes(vars(aggregate), load)
        except Exception as error:
            raise InvalidUse(
                f"cannot add the {kind} {stream_id!r}, because it could not be loaded; {remedy}"
            ) from error
        if others:
            raise InvalidUse(
                f"cannot add the {kind} {stream_id!r}, because it would be loaded with another "
                f"value in {', '.join(map(repr, others))}; {remedy}"
            )

    async def save(self, *aggregates: _Aggregate) -> None:
        """Store the events that these objects have recorded since they were loaded or last saved.

        Each call of an `@event` method records one event. The events of all the objects are stored
        atomically. To save an object for the first time, use `add`.

        Raises:
            TransactionAborted: Another writer has changed an aggregate since it was loaded. Load it
                again, or use `change`.
            InvalidUse: You have passed two changed copies of the same aggregate. Also raised if an
                aggregate's class sets `reads_streams_of`, which makes it read-only.
        """
        for aggregate in aggregates:
            _check_writable(aggregate)
        given = list(dict.fromkeys(map(_changes_of, aggregates)))
        while saving := next((it.saving for it in given if it.saving is not None), None):
            await saving.wait()
        # Events that are recorded from here on are left for the next call.
        counts = {changes: len(changes.events) for changes in given if changes.events}
        if not counts:
            return
        _check_distinct([changes.stream for changes in counts])
        saving = asyncio.Event()
        try:
            for changes in counts:
                changes.saving = saving
            await self._append([one for changes in counts for one in _operations(changes)])
            for changes, count in counts.items():
                changes.version += count
                del changes.events[:count]
        finally:
            for changes in counts:
                changes.saving = None
            saving.set()
        for aggregate in aggregates:
            if count := counts.pop(_changes_of(aggregate), 0):
                await self._save_snapshot(aggregate, count)

    async def _append(self, operations: list[tuple[str, dict[str, Any]]]) -> None:
        async with self._service.transaction(
            coordination_type=CoordinationType.EVENT_SOURCING,
            consistency_level=self._consistency_level,
        ) as tx:
            for event_type, fields in operations:
                tx.add(self._store, event_type, **fields)

    async def change(
        self,
        stream_id: str,
        function: Callable[Concatenate[_Aggregate, _Parameters], _Result],
        *args: _Parameters.args,
        **named: _Parameters.kwargs,
    ) -> _Result:
        """Load the object with the id `stream_id`, change it by calling `function`, and save it.

        The call is `function(aggregate, *args, **named)`, where `aggregate` is the loaded object,
        so `function` can be a method such as `Account.withdraw`. Returns the result of `function`.

        If another writer changes the aggregate first, `change` loads the aggregate again, and calls
        `function` again. `function` must therefore have no side effects other than changing the
        aggregate.
        """
        arguments = Arguments(args, named)

        async def attempt() -> _Result:
            aggregate = await self.get(stream_id)
            positional, keywords = arguments.as_given()
            result = function(aggregate, *positional, **keywords)
            if inspect.iscoroutine(result):
                result.close()
                raise InvalidUse(
                    "change() does not support async functions; use get() and save() instead"
                )
            await self.save(aggregate)
            return result

        async def recover(error: Exception) -> None:
            if not (isinstance(error, TransactionAborted) and error.code == _VERSION_CONFLICT):
                raise error

        return await retry(attempt, recover)

    def _construct(self, stored: Sequence[Event]) -> tuple[_Aggregate, int]:
        """Run an undecorated `__init__`, and return the aggregate with its version."""

        def run(*, substitutes: bool) -> tuple[_Aggregate, int]:
            aggregate = self._kind.__new__(self._kind)
            construction = _Construction(stored, self._apply_stored, substitutes=substitutes)
            return aggregate, construction.run(aggregate)

        try:
            return run(substitutes=True)
        except Exception:
            # The constructor may check its state against its default arguments. Any other error
            # is raised again, here or when the stored events are applied.
            return run(substitutes=False)

    def _apply_stored(self, aggregate: _Aggregate, found: Event) -> Any:
        effect = self._effects.get(found.event_type)
        if effect is None:
            raise LookupError(
                f"{self._kind.__name__} has no @event method for the event {found.event_type!r} "
                f"of stream {found.stream_id!r}"
            )
        try:
            arguments = effect.arguments(tagged_data(found))
        except InvalidRequest as problem:
            raise InvalidRequest(
                f"cannot read event {found.version} of stream {found.stream_id!r}: {problem}"
            ) from problem.__cause__
        return _apply(aggregate, _changes_of(aggregate), effect.method, arguments)

    async def _from_snapshot(self, stream_id: str) -> tuple[_Aggregate, int]:
        """Return the aggregate from the latest snapshot, or an empty one, with its version."""
        aggregate, snapshot = self._kind.__new__(self._kind), None
        if self._snapshot_every is not None:
            snapshot = await self._service.load_snapshot(stream_id)
        if snapshot is not None and snapshot.state.get("class_version") == self._class_version():
            try:
                attributes = read_attributes(snapshot.state["attributes"])
            except InvalidRequest as problem:
                _logger.warning("ignoring the snapshot of stream %r: %s", stream_id, problem)
                attributes = None
            if attributes is not None:
                vars(aggregate).update(attributes)
                _changes_of(aggregate).snapshot_version = snapshot.version
                return aggregate, snapshot.version
        return aggregate, 0

    async def _save_snapshot(self, saved: _Aggregate, count: int) -> None:
        """Take a snapshot if one is due. Never raises, because the events are already stored."""
        every, changes = self._snapshot_every, _changes_of(saved)
        if every is None or changes.version - changes.snapshot_version < every:
            return
        if self._has_failed_snapshot and changes.version % max(every, 1) >= count:
            # After a failure, retry once per interval instead of after every change.
            return
        stream_id = cast(str, changes.stream)
        changes.snapshot_version = changes.version
        try:
            # Reload: the caller's object may have newer events, or changes made without an event.
            stored = await self._of_class(type(saved)).get(stream_id)
            version = vars(stored).pop(_CHANGES).version
            attributes = record_attributes(vars(stored), f"the {type(saved).__name__}")
            state = {"class_version": getattr(stored, "class_version", 1), "attributes": attributes}
            await self._service.save_snapshot(stream_id, version, state)
        except Exception as error:
            self._has_failed_snapshot = True
            _logger.warning("skipping a snapshot of stream %r: %s", stream_id, error)

    def _of_class(self, kind: type[_Aggregate]) -> Aggregates[_Aggregate]:
        """Return a repository for `kind`, since `save` also accepts other aggregate classes."""
        if kind is self._kind:
            return self
        return Aggregates(self._service, kind, self._store, snapshot_every=self._snapshot_every)

    def _class_version(self) -> int:
        return getattr(self._kind, "class_version", 1)


def _check_distinct(streams: list[str | None]) -> None:
    seen = set()
    for stream in filter(None, streams):
        if stream in seen:
            raise InvalidUse(
                f"two copies of the aggregate {stream!r} were changed independently; load it "
                "once, and make all changes on that object"
            )
        seen.add(stream)


def _operations(changes: _Changes) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the type and fields of each new event. The first carries the expected version."""
    if changes.stream is None:
        raise InvalidUse("cannot save a new aggregate without a stream id; use add() instead")
    for number, (event_type, data) in enumerate(changes.events):
        fields: dict[str, Any] = {"stream": changes.stream, "data": data}
        if number == 0:
            fields["expected_version"] = changes.version
        version = latest_version(event_type)
        if version > 1:
            fields["metadata"] = {SCHEMA_VERSION: version}
        if number == changes.version == 0:
            fields.setdefault("metadata", {})[AGGREGATE_CLASS] = changes.class_name
        yield event_type, fields
