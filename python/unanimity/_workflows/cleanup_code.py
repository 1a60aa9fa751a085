"""Finds out whether a cancellation needs a workflow's function, because that cleans up after it.

This follows the names in the code, and parses the source. Without the source, it finds nothing.
"""

from __future__ import annotations

import ast
from typing import Any

from .._values.declarations import definition_of
from .definitions import Decorated, WorkflowFunction
from .references import functions_of, referred_to

__all__ = ["has_cleanup"]

_CANCELLATIONS = ("BaseException", "CancelledError")


def has_cleanup(workflow: WorkflowFunction[..., Any]) -> bool:
    """Whether the workflow, or a function that it calls, has code that runs on a cancellation."""
    module = workflow.function.__module__
    return any(
        _cleans_up(getattr(function, "__func__", function))
        for function in functions_of(workflow.function)
        # A library's own cleanup calls no step.
        if function.__module__ == module or any(map(_is_target, referred_to(function)))
    )


def _is_target(value: object) -> bool:
    # `isinstance` would evaluate a lazy proxy.
    return issubclass(type(value), Decorated)


def _cleans_up(function: Any) -> bool:
    node = definition_of(function)
    return node is not None and any(map(_runs_on_cancellation, ast.walk(node)))


def _runs_on_cancellation(node: ast.AST) -> bool:
    if isinstance(node, ast.ExceptHandler):
        return node.type is None or any(it in ast.unparse(node.type) for it in _CANCELLATIONS)
    statements = getattr(node, "finalbody", ())
    return any(isinstance(it, ast.Call) for one in statements for it in ast.walk(one))
