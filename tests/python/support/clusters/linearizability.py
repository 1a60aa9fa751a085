"""Checks histories of decisions for linearizability: does one order explain every response?

The model is a write-once register per key: the first decision is final, and proposing the same one
again succeeds. Invariants: an operation takes effect at one instant between its call and its
response; one with an unknown response may take effect at any time after its call, or never; keys
are checked separately (linearizability is local: Herlihy and Wing, "Linearizability: a correctness
condition for concurrent objects", 1990, theorem 1).

The search follows J. M. Wing and C. Gong, "Testing and verifying concurrent objects" (1993): pick
any operation that no remaining one precedes, and backtrack at a dead end. It uses the memoization
of G. Lowe, "Testing for linearizability" (2017): a set of operations is not tried again with the
same resulting state. We add one optimization: an operation that changes nothing is taken as early
as possible, and not tried later.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

NEVER = math.inf
"""The end time of an operation whose response is unknown."""


@dataclass(frozen=True)
class Operation:
    """One call, with its times by the caller's monotonic clock."""

    key: str
    called: float
    returned: float
    value: str | None
    """The value proposed or read; None if there was no decision."""
    is_write: bool
    by: str = ""
    """The client and the node, for error reports."""

    def __str__(self) -> str:
        what = f"proposes {self.value}" if self.is_write else f"reads {self.value}"
        end = "no answer" if self.returned == NEVER else f"{self.returned:.6f}"
        return f"{self.called:.6f} .. {end}: {self.by or 'somebody'} {what}"


def proposed(
    key: str, value: str, called: float, returned: float = NEVER, by: str = ""
) -> Operation:
    """An accepted proposal or, without an end time, one whose outcome is unknown."""
    return Operation(key, called, returned, value, True, by)


def read(key: str, value: str | None, called: float, returned: float, by: str = "") -> Operation:
    """A read that got a response. Other reads carry no information, and are not recorded."""
    return Operation(key, called, returned, value, False, by)


def unexplained(history: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Return the keys whose history is not linearizable, each with its operations."""
    by_key: dict[str, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    return {key: its for key, its in by_key.items() if explanation(its) is None}


def told(wrong: dict[str, list[Operation]]) -> str:
    """Format the findings, key by key."""
    lines = []
    for key, operations in wrong.items():
        lines.append(f"no order explains {key}:")
        lines += [f"  {each}" for each in sorted(operations, key=lambda it: it.called)]
    return "\n".join(lines)


def after(state: str | None, operation: Operation) -> tuple[bool, str | None]:
    """The model: return whether this response is valid in this state, and the next state."""
    if not operation.is_write:
        return operation.value == state, state
    if state is None:
        return True, operation.value
    is_unknown = operation.returned == NEVER
    return is_unknown or operation.value == state, state


def explanation(operations: Iterable[Operation]) -> list[Operation] | None:
    """Return an order of one key's operations that explains every response, or None.

    It omits operations that got no response and had no effect.
    """
    # Sort by end time: the operation that ends first is the most likely to come next.
    waiting = sorted(operations, key=lambda it: (it.returned, it.called))
    answered = sum(1 << number for number, it in enumerate(waiting) if it.returned != NEVER)
    seen: set[tuple[int, str | None]] = set()
    # A bit set of the operations taken, the state, and the order as a linked list of pairs.
    stack: list[tuple[int, str | None, _Taken]] = [(0, None, None)]
    while stack:
        taken, state, order = stack.pop()
        if taken & answered == answered:
            return _listed(order)
        if (taken, state) in seen:
            continue
        seen.add((taken, state))
        stack += [
            (taken | 1 << number, then, (waiting[number], order))
            for number, then in reversed(_next(waiting, taken, state))
        ]
    return None


_Taken = tuple[Operation, "_Taken"] | None


def _listed(order: _Taken) -> list[Operation]:
    found = []
    while order is not None:
        last, order = order
        found.append(last)
    return found[::-1]


def _next(waiting: list[Operation], taken: int, state: str | None) -> list[tuple[int, str | None]]:
    """Return the operations that may come next, each with its resulting state."""
    left = [number for number in range(len(waiting)) if not taken >> number & 1]
    # They are sorted by end time. An operation called after this one ended cannot come next.
    first_end = waiting[left[0]].returned
    found = []
    for number in left:
        operation = waiting[number]
        is_right, then = after(state, operation)
        if operation.called > first_end or not is_right:
            continue
        if then != state:
            found.append((number, then))
        elif operation.returned != NEVER:
            # It changes nothing, so it can come first in any order of the remaining operations.
            return [(number, then)]
        # An operation with no response and no effect can be treated as if it never ran.
    return found
