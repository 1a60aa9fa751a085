"""Keeps the inputs of nodes until their checkpoints have been serialized.

LangGraph passes a checkpoint to the checkpointer only once the previous one is stored. By then,
later nodes may have changed the objects in it. Invariant: a checkpoint is serialized as its values
were before those nodes started.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from copy import copy
from typing import Any

from langgraph.types import Send

from .._base.contexts import contextmanager
from .._engine import copy_value
from .._values.capture import copy_with_class

__all__ = ["NodeInputs"]


class NodeInputs:
    """The inputs of the nodes of one running graph."""

    def __init__(self) -> None:
        """Start with no inputs."""
        self._lock = threading.RLock()
        # For each step, the originals of its inputs with their copies, by id.
        self._copies: dict[int, dict[int, Any]] = {}
        self._serialized_step: int | None = None

    def keep(self, step: int, inputs: Any) -> None:
        """Copy the input of a node that is about to run, unless its checkpoint is serialized."""
        with self._lock:
            if self._serialized_step is None or self._serialized_step < step - 1:
                copy_value(inputs, _copy, self._copies.setdefault(step, {}))

    @contextmanager
    def serializing(self, step: int) -> Iterator[Callable[[Any], Any]]:
        """Yield a function that returns a value of a step's checkpoint in its original state."""
        with self._lock:
            seen: dict[int, Any] = {}
            for later in sorted((it for it in self._copies if it > step), reverse=True):
                seen |= self._copies[later]
            yield lambda value: copy_value(value, _copy, seen) if seen else value
            self._serialized_step = step
            self._copies = {it: kept for it, kept in self._copies.items() if it > step + 1}


def _copy(value: Any, seen: dict[int, Any], depth: int) -> Any:
    if not isinstance(value, Send):
        return copy_with_class(value, seen, depth)
    other = copy(value)
    other.arg = copy_value(value.arg, _copy, seen, depth)
    return other
