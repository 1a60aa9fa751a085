"""Finds out whether a cancellation needs a workflow's function, because that may clean up after it.

Invariant: a function has no cleanup code only if its source has none, and everything that it calls
or awaits is on the lists below, or is a function for which the same holds. Anything else makes a
cancellation wait for a worker.
"""

from __future__ import annotations

import ast
import asyncio
import builtins
from collections import ChainMap
from collections.abc import Mapping
from datetime import timedelta
from inspect import getattr_static
from types import CodeType, CoroutineType, FunctionType, GeneratorType, MethodType
from typing import Any

from ..._values.type_hints.declarations import definition_of, free_variables, parsed
from ..replay.code_fingerprints import nested_code
from .decorators import Decorated, StepFunction, WorkflowFunction

# These call none of their arguments, and neither does `durable`, except for `map`.
_INERT = (
    *(abs, bool, dict, enumerate, float, int, isinstance, len, list, print, range, repr, round),
    *(set, str, sum, tuple, zip, list.append, asyncio.sleep, timedelta),
)
_MACHINERY = ("unanimity._workflows.", "asyncio.")
_DURABLE = ("unanimity.durable", "unanimity.sync.durable")
# These await their leading arguments: all of them, or so many.
_AWAITING = ((asyncio.gather, None), (asyncio.wait_for, 1))


def has_cleanup(workflow: WorkflowFunction[..., Any]) -> bool:
    """Whether the workflow may have code that runs when it is cancelled."""
    functions: list[Any] = [workflow.function]
    for found in functions:
        function = found.__func__ if type(found) is MethodType else found
        if type(function) is not FunctionType or (tree := definition_of(function)) is None:
            return True
        code = _Code(function.__code__, free_variables(function), function.__globals__)
        for node in (it for statement in tree.body for it in ast.walk(statement)):
            if code.may_clean_up(node):
                return True
            if isinstance(node, ast.Call) and not code.is_inert(node):
                callee = code.value(node.func)
                functions += [] if any(callee is it for it in functions) else [callee]
    return False


def task_has_cleanup(task: asyncio.Task[Any]) -> bool:
    """Whether any function in which a task is suspended may have cleanup code."""
    waiting: Any = task.get_coro()
    while isinstance(waiting, (CoroutineType, GeneratorType)):
        if isinstance(waiting, CoroutineType):
            frame, waiting = waiting.cr_frame, waiting.cr_await
        else:
            frame, waiting = waiting.gi_frame, waiting.gi_yieldfrom
        if frame is None or f"{frame.f_globals.get('__package__')}.".startswith(_MACHINERY):
            continue
        if (tree := parsed(frame.f_code, frame.f_code.co_filename)) is None:
            return True
        code = _Code(frame.f_code, frame.f_locals, frame.f_globals)
        if any(code.may_clean_up(it) for statement in tree.body for it in ast.walk(statement)):
            return True
    return waiting is not None and type(waiting).__module__ != "_asyncio"


class _Code:
    """Judges the syntax of one function, with the values of its global names."""

    def __init__(self, code: CodeType, free: Mapping[str, Any], names: dict[str, Any]) -> None:
        self._names = ChainMap(dict(free), names, vars(builtins))
        scopes = nested_code(code)
        self._locals = {name for it in scopes for name in (*it.co_varnames, *it.co_cellvars)}

    def may_clean_up(self, node: ast.AST) -> bool:
        """Whether a node runs code upon a cancellation, or waits in code that is not a call."""
        if isinstance(node, ast.ExceptHandler):
            kinds = node.type.elts if isinstance(node.type, ast.Tuple) else [node.type]
            return not all(_is_ordinary_error(self.value(it)) for it in kinds)
        if isinstance(node, ast.withitem):
            return not _is_durable(self.value(getattr(node.context_expr, "func", None)))
        if isinstance(node, ast.Await):
            return not isinstance(node.value, ast.Call)
        fields = ("finalbody", "is_async", "decorator_list")
        return isinstance(node, ast.AsyncFor) or any(getattr(node, it, None) for it in fields)

    def is_inert(self, call: ast.Call) -> bool:
        """Whether a call runs none of the application's code inside the workflow function."""
        callee = self.value(call.func)
        for function, count in _AWAITING:
            if callee is function:
                return all(map(_makes_calls, call.args[:count]))
        if _is_durable(callee):
            return callee.__name__ != "map" or _is_step(self.value(next(iter(call.args), None)))
        is_listed = _is_options(callee) or any(callee is it for it in _INERT)
        return is_listed or _is_step(callee) or _is_ordinary_error(callee)

    def value(self, node: ast.AST | None) -> Any:
        """Return what a name or an attribute stands for, or None if that is not known."""
        if isinstance(node, ast.Call) and _is_options(self.value(node.func)):
            return self.value(getattr(node.func, "value", None))
        if isinstance(node, ast.Attribute):
            owner = self.value(node.value)
            return None if owner is None else getattr_static(owner, node.attr, None)
        if not isinstance(node, ast.Name) or node.id in self._locals:
            return None
        return self._names.get(node.id)


def _makes_calls(node: ast.expr) -> bool:
    while isinstance(node, (ast.Starred, ast.GeneratorExp, ast.ListComp)):
        node = node.value if isinstance(node, ast.Starred) else node.elt
    return isinstance(node, ast.Call)


def _is_options(value: Any) -> bool:
    return value is WorkflowFunction.options or value is StepFunction.options


def _is_step(value: Any) -> bool:
    # `isinstance` would evaluate a lazy proxy.
    return issubclass(type(value), Decorated)


def _is_durable(value: Any) -> bool:
    return type(value) in (FunctionType, type) and value.__module__ in _DURABLE


def _is_ordinary_error(kind: Any) -> bool:
    if type(kind) is tuple:
        return all(map(_is_ordinary_error, kind))
    return issubclass(type(kind), type) and issubclass(kind, Exception)
