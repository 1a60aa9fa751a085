"""The signatures of `start_workflow`, for checking the argument types of a workflow."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, cast, overload

if TYPE_CHECKING:
    from .run_handle import WorkflowRun
_P = ParamSpec("_P")
_A = TypeVar("_A")
_B = TypeVar("_B")
_C = TypeVar("_C")
_R = TypeVar("_R")
_Out = TypeVar("_Out", covariant=True)


class _Workflow(Protocol[_P, _Out]):
    store_name: str

    def __call__(self, *args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _Out]: ...


# A ParamSpec cannot be combined with the keyword `id`. Calls with an id therefore have overloads
# that check the first three positional arguments.
class StartWorkflow(Protocol):
    """`CoordinationService.start_workflow`, bound to a service."""

    @overload
    async def __call__(
        self, workflow: _Workflow[..., _R], /, *, id: str | None, **kwargs: Any
    ) -> WorkflowRun[_R]: ...
    @overload
    async def __call__(
        self,
        workflow: _Workflow[Concatenate[_A, ...], _R],
        a: _A,
        /,
        *,
        id: str | None,
        **kwargs: Any,
    ) -> WorkflowRun[_R]: ...
    @overload
    async def __call__(
        self,
        workflow: _Workflow[Concatenate[_A, _B, ...], _R],
        a: _A,
        b: _B,
        /,
        *,
        id: str | None,
        **kwargs: Any,
    ) -> WorkflowRun[_R]: ...
    @overload
    async def __call__(
        self,
        workflow: _Workflow[Concatenate[_A, _B, _C, ...], _R],
        a: _A,
        b: _B,
        c: _C,
        /,
        *args: Any,
        id: str | None,
        **kwargs: Any,
    ) -> WorkflowRun[_R]: ...
    @overload
    async def __call__(
        self, workflow: _Workflow[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> WorkflowRun[_R]: ...


class BlockingStartWorkflow(Protocol[_Out]):
    """`start_workflow` of a blocking service."""

    @overload
    def __call__(
        self, workflow: _Workflow[..., Any], /, *, id: str | None, **kwargs: Any
    ) -> _Out: ...
    @overload
    def __call__(
        self,
        workflow: _Workflow[Concatenate[_A, ...], Any],
        a: _A,
        /,
        *,
        id: str | None,
        **kwargs: Any,
    ) -> _Out: ...
    @overload
    def __call__(
        self,
        workflow: _Workflow[Concatenate[_A, _B, ...], Any],
        a: _A,
        b: _B,
        /,
        *,
        id: str | None,
        **kwargs: Any,
    ) -> _Out: ...
    @overload
    def __call__(
        self,
        workflow: _Workflow[Concatenate[_A, _B, _C, ...], Any],
        a: _A,
        b: _B,
        c: _C,
        /,
        *args: Any,
        id: str | None,
        **kwargs: Any,
    ) -> _Out: ...
    @overload
    def __call__(
        self, workflow: _Workflow[_P, Any], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> _Out: ...


def checks_workflow_arguments(method: Callable[..., Any]) -> StartWorkflow:
    """Return the method unchanged, typed so that the workflow's arguments are checked."""
    return cast("StartWorkflow", method)
