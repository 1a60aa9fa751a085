"""Finds the queues of a workflow's steps without running it, so that a process can declare them.

This follows the names in the code. A step that it misses declares its queue when it is called.
"""

from __future__ import annotations

from collections.abc import Iterator
from inspect import getattr_static
from types import FunctionType, MethodType, ModuleType
from typing import Any

from ..._values.type_hints.declarations import free_variables
from ..replay.code_fingerprints import nested_code
from .decorators import StepFunction, WorkflowFunction
from .queues import Queue

_VISITS_MAX = 500
# The globals of these modules lead to hundreds of functions, but to no step with a queue.
_MACHINERY = ("asyncio.", "unanimity._workflows.", "unanimity.durable", "unanimity.sync.")


def step_queues_of(workflow: WorkflowFunction[..., Any]) -> list[Queue]:
    """Return the queues of the steps that the workflow, or a function that it calls, refers to."""
    found: list[Queue] = []
    pending: list[Any] = [workflow.function]
    for function in pending:
        for value in _referred_to(function):
            # `isinstance` would evaluate a lazy proxy.
            kind = type(value)
            if kind is StepFunction:
                queue = value.declared.queue
                found += [] if queue is None or queue in found else [queue]
            elif kind is FunctionType and len(pending) < _VISITS_MAX and value not in pending:
                pending.append(value)
    return found


def _referred_to(function: Any) -> Iterator[Any]:
    owners: list[Any] = []
    if type(function) is MethodType:
        owners, function = [function.__self__], function.__func__
    if type(function) is not FunctionType:
        return
    names = sorted({name for code in nested_code(function.__code__) for name in code.co_names})
    is_machinery = str(function.__globals__.get("__name__")).startswith(_MACHINERY)
    values = [] if is_machinery else [function.__globals__.get(name) for name in names]
    values += free_variables(function).values()
    yield from values
    # Two levels of attributes reach `package.module.step` and `self.client.step`.
    for _ in range(2):
        owners += [it for it in values if _may_have_steps(type(it))]
        values = [getattr_static(owner, name, None) for owner in owners for name in names]
        yield from values
        owners = []


def _may_have_steps(kind: type) -> bool:
    return kind is ModuleType or kind.__module__.partition(".")[0] not in ("builtins", "unanimity")
