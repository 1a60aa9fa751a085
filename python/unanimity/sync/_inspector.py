"""The synchronous version of `Inspector`."""

from __future__ import annotations

from asyncio import _get_running_loop
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from .._operate.inspector import Inspector as _Inspector
from .._runtime.blocking import Blocking, blocking, derived_init
from .._runtime.loop_thread import wait_for

_Result = TypeVar("_Result")


class Inspector(Blocking, async_class=_Inspector):
    """Reads the state of a deployment. Synchronous version of `unanimity.Inspector`.

    You can use this class in a notebook. The other classes in `unanimity.sync` raise `InvalidUse`
    there, because their calls would block the event loop in which the cells run.

    Examples:
        >>> from unanimity.sync import CoordinationService, Inspector
        >>> with CoordinationService({}, journal="shop.db"):
        ...     Inspector("shop.db").list_active_coordinations()
        []
    """

    @derived_init(_Inspector.__init__)
    def __init__(self) -> None: ...

    overview = blocking(_Inspector.overview)
    get_coordination_status = blocking(_Inspector.get_coordination_status)
    list_active_coordinations = blocking(_Inspector.list_active_coordinations)
    describe = blocking(_Inspector.describe)
    history = blocking(_Inspector.history)
    latency = blocking(_Inspector.latency)
    watch = blocking(_Inspector.watch)
    stuck = blocking(_Inspector.stuck)
    locks = blocking(_Inspector.locks)
    locks_graph = blocking(_Inspector.locks_graph)
    cluster = blocking(_Inspector.cluster)
    runs = blocking(_Inspector.runs)
    dead_letters = blocking(_Inspector.dead_letters)
    projections = blocking(_Inspector.projections)
    read_stream = blocking(_Inspector.read_stream)
    queues = blocking(_Inspector.queues)
    schedules = blocking(_Inspector.schedules)

    def _wait_for(
        self,
        name: str,
        begin: Callable[[], Coroutine[Any, Any, _Result]],
        undo: Callable[[], Coroutine[Any, Any, object]] | None = None,
    ) -> _Result:
        loop = self._loop_source.loop()
        if _get_running_loop() is loop:
            # This would wait for itself, which the base class rejects.
            return super()._wait_for(name, begin, undo)
        return wait_for(loop, begin(), undo)
