"""Builds, validates and draws a saga. The engine runs the resulting request.

Invariants: the diagram and the request are equivalent; a mistake is reported before anything runs,
with the step's name and how to fix it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from types import EllipsisType
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from .._base.ids import mint
from .._base.module_names import keep_module_name
from .._exceptions import InvalidRequest, InvalidUse
from .._runtime.blocking import Blocking, same_signature
from .._runtime.noted_calls import noted_by
from .._stores.names import StoreName
from .._stores.operations import OffersOperations, operations_of
from .._stores.step_functions import StepCall
from .._stores.vectors import with_packing
from .._types import CoordinationRequest, CoordinationResult, CoordinationType
from .._values.capture import snapshot
from .._values.operation_id import OperationId
from .._values.tags import untagged
from .._views import saga_picture
from .._views.model import Steps, View
from .._views.viewed import Drawn
from . import saga_check

if TYPE_CHECKING:
    from .service import ServiceCore

_Offered = TypeVar("_Offered")
# These keys are set through arguments, and are not allowed in `fields`.
_RESERVED_KEYS = frozenset(("store", "type", "operation_id", "depends_on", "compensation", "pivot"))
_SAGA = CoordinationType.SAGA_ORCHESTRATION


@dataclass(frozen=True, init=False)
class SagaStep:
    """A step that you have added to a `Saga`. `Saga.step` and `Saga.pivot` return it.

    To make a later step wait for this one, list this object in the later step's `after` argument.

    Attributes:
        operation_id: The id of the step.
        index: The position of the step in the order in which the steps were added, starting at 0.
        saga: The saga that the step belongs to.

    Examples:
        >>> saga = Saga("trip-1")
        >>> flight = saga.step("flights", "book", id="flight", compensation=None)
        >>> hotel = saga.step("hotels", "book", id="hotel", compensation=None, after=[])
        >>> saga.pivot("payments", "charge", id="pay", after=[flight, hotel])
        <step 'pay' of saga 'trip-1'>
    """

    operation_id: str
    index: int
    saga: Saga

    def __init__(self, operation_id: str, index: int, saga: Saga) -> None:
        """Set the fields. The generated constructor of a frozen dataclass is twice as slow."""
        fields = self.__dict__
        fields["operation_id"], fields["index"], fields["saga"] = operation_id, index, saga

    def __repr__(self) -> str:
        return f"<step '{self.operation_id}' of saga '{self.saga.coordination_id}'>"


class Saga(Drawn):
    """A series of sequential or parallel steps that are compensated if one of them fails.

    By default, a step runs after the previous one. To choose the steps that it waits for, list them
    in `after`. With `after=[]`, it waits for no other step.

    You can add a step with `pivot` instead of `step`. That step, the pivot, is the point of no
    return: once it succeeds, nothing is compensated, and later steps are retried until they
    succeed. If a later step fails permanently, for example by raising `Permanent`, it is not
    retried. It waits until an operator calls `service.redrive` or `service.resolve`.

    Any step that can run before the pivot needs a `compensation`, which is an operation on the same
    store. If there is nothing to undo, pass `compensation=None`. If the store has its own
    compensation for the operation, such as a function that you have registered with a
    `Participant`, omit the argument.

    Examples:
        >>> saga = Saga("trip-1")
        >>> flight = saga.step("flights", "put", {"key": "12A", "value": "Ann"}, id="flight",
        ...                    compensation={"type": "delete", "key": "12A"})
        >>> pay = saga.pivot("payments", "put", {"key": "Ann", "value": 90}, id="pay")
        >>> print(saga)
        trip-1: 2 steps
          ●  flight  flights.put   undo: delete
          │
          ◆  pay     payments.put  pivot
        >>> result = await saga.run(memory_service(["flights", "payments"]))
        >>> result.outcome
        <Outcome.COMMITTED: 'committed'>
    """

    def __init__(self, coordination_id: str | None = None) -> None:
        """Create an empty saga. If no id is given, a random one is generated."""
        self.coordination_id = mint() if coordination_id is None else coordination_id
        self._operations: list[dict[str, Any]] = []

    @classmethod
    def of(cls, described: Any) -> Saga:
        """Build a `Saga` from a `CoordinationRequest`, or from the result of `service.describe`.

        You can then validate the saga with `check`, or draw it with `to_text` or `to_svg`.
        """
        saga = cls(described.coordination_id)
        for index, operation in enumerate(described.operations):
            known = {"operation_id": f"{saga.coordination_id}:{index}", **operation}
            saga._operations.append(snapshot(known))
        return saga

    @property
    def operations(self) -> list[dict[str, Any]]:
        """The saga's steps as dicts, in the format of `CoordinationRequest.operations`."""
        return snapshot([{**it, "store": str(it["store"])} for it in self._operations])

    @overload
    def step(
        self,
        store: StepCall,
        *,
        id: str | None = None,
        after: Iterable[SagaStep | str] | None = None,
        compensation: Mapping[str, Any] | StepCall | EllipsisType | None = ...,
        max_retries: int | None = None,
        timeout_seconds: float | None = None,
    ) -> SagaStep: ...
    @overload
    def step(
        self,
        store: str,
        type: str,
        fields: Mapping[str, Any] | None = None,
        *,
        id: str | None = None,
        after: Iterable[SagaStep | str] | None = None,
        compensation: Mapping[str, Any] | StepCall | EllipsisType | None = ...,
        max_retries: int | None = None,
        timeout_seconds: float | None = None,
    ) -> SagaStep: ...
    def step(
        self,
        store: str | StepCall,
        type: str | None = None,
        fields: Mapping[str, Any] | None = None,
        *,
        id: str | None = None,
        after: Iterable[SagaStep | str] | None = None,
        compensation: Mapping[str, Any] | StepCall | EllipsisType | None = ...,
        max_retries: int | None = None,
        timeout_seconds: float | None = None,
    ) -> SagaStep:
        """Add a step to the saga: either an operation on a store, or a call of a step function.

        A step function is a function that you have decorated with `Participant.step`. To add a call
        of the step function `charge`, write `saga.step(charge.bind("ann", amount=90))`.

        Args:
            store: The name of a store, or the result of a step function's `bind(...)`.
            type: The name of the store's operation, such as "put". Omit it for a step function.
            fields: The arguments of the operation, such as `{"key": "12A", "value": "Ann"}`. Omit
                them for a step function.
            id: The step's id, which becomes its `operation_id`. By default, it is the saga's id
                followed by the step's position, as in "trip-1:0".
            after: The steps, or step ids, that must finish first. Defaults to the previous step.
            compensation: The operation that undoes this step. Pass None if there is nothing to
                undo, or omit it if the store has its own compensation for the operation, as a
                `Participant` can.
            max_retries: How many times the step is retried if it fails. Defaults to 3.
            timeout_seconds: How long each attempt of the step may take.
        """
        if isinstance(store, StepCall):
            if type is not None or fields is not None:
                raise InvalidRequest(
                    f"the step {store.type!r} already has arguments from bind(); do not also pass "
                    "an operation type or fields to step()"
                )
            type, fields = store.type, store.arguments
            store = StoreName.of(store.participant)
        elif type is None:
            raise TypeError(
                "step() requires an operation type, or the result of calling bind(...) on a step "
                "function"
            )
        index = len(self._operations)
        # The engine generates the same id for an operation without one.
        name = f"{self.coordination_id}:{index}" if id is None else id
        operation: dict[str, Any] = {"store": store, "type": type, "operation_id": name}
        if fields is not None:
            given = dict(fields)
            if not _RESERVED_KEYS.isdisjoint(given):
                raise InvalidRequest(
                    f"step '{name}' has the reserved key '{min(_RESERVED_KEYS & given.keys())}' in "
                    "its fields; use the corresponding argument of step() instead",
                    coordination_id=self.coordination_id,
                )
            operation |= snapshot(given)
        if after is not None:
            operation["depends_on"] = self._ids(after, name)
        if compensation is not ...:
            operation["compensation"] = snapshot(_as_operation(compensation))
        if max_retries is not None:
            operation["max_retries"] = max_retries
        if timeout_seconds is not None:
            operation["timeout_seconds"] = timeout_seconds
        self._operations.append(operation)
        return SagaStep(name, index, self)

    @same_signature(step)
    def pivot(self, *arguments: Any, **options: Any) -> SagaStep:
        """Add the saga's pivot: the step after whose success the saga can no longer be undone.

        A pivot needs no compensation.

        The arguments are the same as for `step`. If the pivot's last attempt fails with an error
        such as a timeout, the service cannot know whether the pivot took effect. If you have given
        the pivot a compensation, the service then runs that compensation. Otherwise the saga waits
        until an operator calls `service.redrive` or `service.resolve`.
        """
        step = self.step(*arguments, **options)
        self._operations[step.index]["pivot"] = True
        return step

    def on(
        self,
        store: OffersOperations[_Offered],
        *,
        id: str | None = None,
        after: Iterable[SagaStep | str] | None = None,
        compensation: Callable[[_Offered], object] | EllipsisType | None = ...,
        is_pivot: bool = False,
        max_retries: int | None = None,
        timeout_seconds: float | None = None,
    ) -> _Offered:
        """Add a step by calling a store's operation as a method, as in `saga.on(store).put(...)`.

        This returns an object that has a method for each of the store's operations. Calling such a
        method adds the operation to the saga as a step. With `is_pivot=True`, the step is added as
        with `pivot`.

        The other arguments are the same as for `step`, except that `compensation` is a function.
        That function receives an object with the same methods, and must call the method that undoes
        the step.

        Examples:
            >>> seats = MemoryStore("seats")
            >>> saga = Saga("trip-1")
            >>> saga.on(seats, compensation=lambda undo: undo.delete("12A")).put("12A", "Ann")
            'trip-1:0'
        """
        undoing: Any = compensation
        if callable(compensation):
            undoing = _compensation_of(store, compensation)
        if after is not None and not isinstance(after, (str, SagaStep)):
            after = list(after)

        def add(type: str, fields: dict[str, Any]) -> str:
            given = dict(fields)
            name = given.pop("operation_id", None) or id
            step = (self.pivot if is_pivot else self.step)(
                StoreName.of(store),
                type,
                given,
                id=name,
                after=after,
                compensation=undoing,
                max_retries=max_retries,
                timeout_seconds=timeout_seconds,
            )
            return OperationId(step.operation_id)

        return cast("_Offered", _methods_of(store, add))

    def check(self, stores: Mapping[str, Any] | None = None) -> None:
        """Check the saga's definition without running it. Raises `InvalidRequest` if it is invalid.

        If you pass `service.stores` as `stores`, this also checks that those stores can compensate
        each step.

        A step that you have added with `on` or `bind` refers to a store object, and a service can
        know that object by any name. If you pass `stores`, such a step from then on uses the name
        that its store has in `stores`.
        """
        for operation in self._operations if stores is not None else ():
            store = operation["store"]
            if isinstance(store, StoreName):
                operation["store"] = StoreName.of(store.store, stores)
        saga_check.check(self.coordination_id, self._operations, stores)

    def request(
        self,
        *,
        timeout_seconds: int = 300,
        consistency_level: str = "strong",
        metadata: dict[str, Any] | None = None,
    ) -> CoordinationRequest:
        """Return the saga as a request that you can pass to `service.coordinate_transaction`.

        This first validates the saga with `check()`, and raises `InvalidRequest` if it is invalid.
        The arguments are those of `run`.
        """
        self.check()
        return self._request(self.operations, timeout_seconds, consistency_level, metadata)

    def _request(
        self,
        operations: list[dict[str, Any]],
        timeout_seconds: int,
        consistency_level: str,
        metadata: dict[str, Any] | None,
    ) -> CoordinationRequest:
        stores = {operation["store"]: None for operation in self._operations}
        return CoordinationRequest(
            self.coordination_id,
            _SAGA,
            list(stores),
            operations,
            timeout_seconds,
            consistency_level,
            {} if metadata is None else snapshot(metadata),
        )

    def _check_kind(self, call: object, service: object, **_: object) -> None:
        """Reject a blocking service as soon as `run` is called, since it would not be awaited."""
        if isinstance(service, Blocking):
            raise InvalidUse(
                "unanimity.Saga is async, but this service is synchronous; import Saga from "
                "unanimity.sync instead"
            )

    @noted_by(_check_kind)
    async def run(
        self,
        service: ServiceCore,
        *,
        timeout_seconds: int = 300,
        consistency_level: str = "strong",
        metadata: dict[str, Any] | None = None,
        check: bool = False,
    ) -> CoordinationResult:
        """Run the saga on `service`, wait for it, and return a `CoordinationResult`.

        If a saga with the same id and steps was already submitted, its steps are not run again. The
        call waits for that saga to finish, if necessary, and returns its result.

        Args:
            service: The service that has the saga's stores.
            timeout_seconds: The saga is aborted if it has not finished within this time, unless its
                pivot has already completed.
            consistency_level: With "strong", the saga locks the keys that its steps change, until
                it has finished. With "session" or "eventual", it takes no locks.
            metadata: Your own data, which the journal keeps with the saga.
            check: Whether to raise an exception if the saga does not commit. By default, you get a
                result in that case too, and have to check its `outcome`.
        """
        self.check(service.stores)
        # `request` would validate the saga again, so it is called only if a subclass overrides it.
        if type(self).request is Saga.request:
            # The caller cannot reach these operations, so they need no further snapshot.
            own = [{**it, "store": str(it["store"])} for it in self._operations]
            request = self._request(own, timeout_seconds, consistency_level, metadata)
            # A program may pass its own wrapper of a service.
            request = with_packing(request, getattr(service, "_vector_stores", {}))
        else:
            request = self.request(
                timeout_seconds=timeout_seconds,
                consistency_level=consistency_level,
                metadata=metadata,
            )
        result = await service.coordinate_transaction(request)
        if result.code == "request.conflict":
            # An earlier release may have started this saga without type tags on its arguments.
            operations = untagged(request.operations)
            if operations is not request.operations:
                result = await service.coordinate_transaction(
                    replace(request, operations=operations)
                )
        return result.raise_for_state() if check else result

    def to_text(self, record: Any = None) -> str:
        """Return a text diagram of the saga's steps.

        To show the progress of each step too, pass the result of `service.describe` as `record`.
        """
        return saga_picture.text(self.coordination_id, self._operations, record)

    def to_svg(self, record: Any = None) -> str:
        """Return an SVG diagram of the saga's steps.

        To show which steps have run, pass the result of `service.describe` as `record`.
        """
        return saga_picture.svg(self.coordination_id, self._operations, record)

    def _view(self) -> View:

        data = {"coordination_id": self.coordination_id, "operations": self.operations}
        return View("", data, (Steps(self.coordination_id, self.operations, None),))

    def __repr__(self) -> str:
        return f"Saga({self.coordination_id!r}, {len(self._operations)} steps)"

    def _ids(self, after: Iterable[SagaStep | str], name: str) -> list[str]:
        if isinstance(after, (str, SagaStep)):
            raise InvalidRequest(
                f"step '{name}': after must be a list of steps or step ids, got {after!r}",
                coordination_id=self.coordination_id,
            )
        ids = []
        for step in after:
            if isinstance(step, SagaStep) and step.saga is not self:
                raise InvalidRequest(
                    f"step '{name}' depends on {step!r}, which belongs to another saga",
                    coordination_id=self.coordination_id,
                )
            if not isinstance(step, (SagaStep, str)):
                raise InvalidRequest(
                    f"step '{name}': after must contain steps or their ids, got {step!r}",
                    coordination_id=self.coordination_id,
                )
            ids.append(step.operation_id if isinstance(step, SagaStep) else step)
        return ids


def _as_operation(compensation: Mapping[str, Any] | StepCall | None) -> dict[str, Any] | None:
    if isinstance(compensation, StepCall):
        return {"type": compensation.type, **compensation.arguments}
    return None if compensation is None else dict(compensation)


def _methods_of(store: Any, add: Callable[[str, dict[str, Any]], str]) -> Any:
    if (offered := operations_of(store, add)) is None:
        advice = "pass the store itself, or use step()" if isinstance(store, str) else "use step()"
        raise InvalidRequest(f"{store!r} does not provide its operations as methods; {advice}")
    return offered


def _compensation_of(store: Any, compensation: Callable[[Any], object]) -> dict[str, Any]:
    """Return the operation that a compensation function calls."""
    called: list[dict[str, Any]] = []

    def add(type: str, fields: dict[str, Any]) -> str:
        called.append(snapshot({"type": type, **fields}))
        return ""

    compensation(_methods_of(store, add))
    if len(called) != 1:
        raise InvalidRequest(
            f"the compensation for a step on {store!r} must call exactly one operation, but it "
            f"calls {len(called)}"
        )
    return called[0]


keep_module_name(__name__)
