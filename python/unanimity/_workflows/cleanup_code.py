"""Finds out whether a cancellation needs a workflow's function, because that may clean up after it.

This parses the source of the function, and of those that it calls. Invariant: code that cannot be
found or read counts as cleanup code, so that a cancellation waits for it instead of skipping it.
"""

from __future__ import annotations

import ast
import asyncio
import builtins
import sys
from collections import ChainMap
from collections.abc import Iterator
from inspect import getattr_static
from types import BuiltinFunctionType, FunctionType, MethodDescriptorType, MethodType
from typing import Any

from .._values.declarations import definition_of
from .definitions import Decorated, WorkflowFunction
from .fingerprint import free_variables

__all__ = ["has_cleanup"]

_FUNCTIONS_MAX = 50
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
# The functions that run the coroutines or functions that they are given, and how many they take.
_RUNNERS: dict[str, int | None] = {
    **dict.fromkeys(["create_task", "ensure_future", "map", "shield", "wait_for"], 1),
    "gather": None,
}


def has_cleanup(workflow: WorkflowFunction[..., Any]) -> bool:
    """Whether the workflow may have code that runs when it is cancelled."""
    # Each function, and whether the run can wait in it.
    pending: list[tuple[Any, bool]] = [(workflow.function, True)]
    for function, can_wait in pending:
        code = _Code(function.__func__ if type(function) is MethodType else function)
        if can_wait and (code.tree is None or code.cleans_up()):
            return True
        if code.tree is not None:
            found = [(it, True) for it in code.callees(workflow.is_async)]
            found += [(it, False) for it in code.helpers() if len(pending) < _FUNCTIONS_MAX]
            pending += [it for it in dict.fromkeys(found) if it not in pending]
    return False


class _Code:
    """The source of one function, and the values of its global names."""

    def __init__(self, function: Any) -> None:
        self.tree = definition_of(function)
        if self.tree is None:
            return
        self._nodes = [node for statement in self.tree.body for node in ast.walk(statement)]
        self._names = ChainMap(free_variables(function), function.__globals__, vars(builtins))
        self._locals = {*function.__code__.co_varnames, *function.__code__.co_cellvars}
        self._nested = {it.name for it in self._nodes if isinstance(it, _DEFINITIONS)}

    def cleans_up(self) -> bool:
        return any(map(self._runs_on_cancellation, self._nodes))

    def _runs_on_cancellation(self, node: ast.AST) -> bool:
        if isinstance(node, ast.ExceptHandler):
            kinds = node.type.elts if isinstance(node.type, ast.Tuple) else [node.type]
            return not all(_is_ordinary_error(self._value(it)) for it in kinds)
        if isinstance(node, ast.withitem):
            manager = node.context_expr
            made_by = self._value(manager.func if isinstance(manager, ast.Call) else None)
            return _package_of(made_by) not in ("asyncio", "unanimity")
        return bool(getattr(node, "finalbody", ()))

    def callees(self, is_async: bool) -> Iterator[Any]:
        """Yield what the function calls and may wait in, other than steps and libraries."""
        for node in self._nodes:
            if isinstance(node, ast.Await):
                yield from self._unless_known(_callee_in(node.value))
            elif isinstance(node, ast.AsyncFor) or (
                isinstance(node, ast.comprehension) and node.is_async
            ):
                yield from self._unless_known(_callee_in(node.iter))
            elif isinstance(node, ast.Call):
                if not is_async:
                    yield from self._unless_known(node.func)
                for argument in node.args[: _RUNNERS.get(_name_of(node), 0)]:
                    yield from self._unless_known(_callee_in(argument))

    def helpers(self) -> Iterator[Any]:
        """Yield the known functions that it calls, which may start tasks."""
        calls = (it.func for it in self._nodes if isinstance(it, ast.Call))
        return filter(None, (found for it in calls for found in self._unless_known(it)))

    def _unless_known(self, node: ast.AST) -> Iterator[Any]:
        if isinstance(node, ast.Name) and node.id in self._nested:
            return
        value = self._value(node)
        # `isinstance` would evaluate a lazy proxy.
        is_leaf = issubclass(type(value), (Decorated, BuiltinFunctionType, MethodDescriptorType))
        package = _package_of(value)
        if not (is_leaf or package == "unanimity" or package in sys.stdlib_module_names):
            yield value if type(value) in (FunctionType, MethodType) else None

    def _value(self, node: ast.AST | None) -> Any:
        """Return what a name or an attribute stands for, or None if that is not known."""
        if isinstance(node, ast.Call) and _name_of(node) == "options":
            child = self._value(getattr(node.func, "value", None))
            return child if type(child) is WorkflowFunction else None
        if isinstance(node, ast.Attribute):
            owner = self._value(node.value)
            return None if owner is None else getattr_static(owner, node.attr, None)
        if not isinstance(node, ast.Name) or node.id in self._locals:
            return None
        return self._names.get(node.id)


def _callee_in(node: ast.expr) -> ast.expr:
    """Return the function that makes the coroutines of an expression, or else the expression."""
    while isinstance(node, (ast.Starred, ast.GeneratorExp, ast.ListComp)):
        node = node.value if isinstance(node, ast.Starred) else node.elt
    if not isinstance(node, ast.Call):
        return node
    return node.args[0] if _name_of(node) == "partial" and node.args else node.func


def _name_of(call: ast.Call) -> str:
    return getattr(call.func, "attr", getattr(call.func, "id", ""))


def _package_of(value: Any) -> str | None:
    is_defined = type(value) is FunctionType or issubclass(type(value), type)
    return str(value.__module__).partition(".")[0] if is_defined else None


def _is_ordinary_error(kind: Any) -> bool:
    if type(kind) is tuple:
        return all(map(_is_ordinary_error, kind))
    return issubclass(type(kind), type) and not issubclass(asyncio.CancelledError, kind)
