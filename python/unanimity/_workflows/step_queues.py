"""Finds the queues of a workflow's steps without running it, so that a process can declare them.

This follows the names in the code. A step that it misses declares its queue when it is called.
"""

from __future__ import annotations

from typing import Any

from .definitions import StepFunction, WorkflowFunction
from .queues import Queue
from .references import functions_of, referred_to

__all__ = ["step_queues_of"]


def step_queues_of(workflow: WorkflowFunction[..., Any]) -> list[Queue]:
    """Return the queues of the steps that the workflow, or a function that it calls, refers to."""
    found: list[Queue] = []
    for function in functions_of(workflow.function):
        for value in referred_to(function):
            queue = value.options.queue if type(value) is StepFunction else None
            found += [] if queue is None or queue in found else [queue]
    return found
