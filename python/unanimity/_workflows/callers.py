"""Decides whether the caller of a synchronous step, outside a workflow, expects a coroutine.

Such a call always returned a coroutine in earlier releases. Code in an event loop awaits it. Other
code passes it to a function such as `asyncio.run`, which only the caller's bytecode reveals.
Invariant: a doubtful case gets the coroutine.
"""

from __future__ import annotations

import asyncio
from dis import Instruction, get_instructions
from functools import lru_cache
from types import CodeType, FrameType

__all__ = ["expects_coroutine"]

_RUNNERS = frozenset(
    (
        *("run", "run_until_complete", "run_coroutine_threadsafe", "create_task", "ensure_future"),
        *("gather", "wait", "wait_for", "shield", "as_completed", "Task", "iscoroutine"),
    )
)
_PASSES_ON = ("RETURN_VALUE", "YIELD_VALUE")


def expects_coroutine(caller: FrameType | None) -> bool:
    """Whether the call that this frame is making will be awaited, or passed to an event loop."""
    if asyncio._get_running_loop() is not None:
        return True
    while caller is not None:
        if (is_run := _is_run(caller.f_code, caller.f_lasti)) is not None:
            return is_run
        caller = caller.f_back
    return False


@lru_cache(1024)
def _is_run(code: CodeType, offset: int) -> bool | None:
    """Whether the result of a call reaches a runner. None if the code returns that result."""
    statements = _statements(code)
    own = next((it for it in statements if it[-1].offset > offset), None)
    if own is None:
        return False
    last, others = own[-1], [it for it in statements if it is not own]
    if _names_runner(own):
        return True
    if last.opname.startswith("STORE"):
        variable = _names(last)[:1]
        return any(_names_runner(it) and not _loaded(it).isdisjoint(variable) for it in others)
    if "append" in _loaded(own):
        return any(map(_names_runner, others))
    return None if last.opname in _PASSES_ON else False


def _statements(code: CodeType) -> list[list[Instruction]]:
    """Split code where it has consumed the result of a call. Other statements stay together."""
    statements: list[list[Instruction]] = [[]]
    before = ""
    for instruction in get_instructions(code):
        statements[-1].append(instruction)
        name = instruction.opname
        consumes = name == "POP_TOP" or name.startswith(("STORE", "POP_JUMP"))
        if name in _PASSES_ON or (consumes and before.startswith("CALL")):
            statements.append([])
        before = name
    return [it for it in statements if it]


def _names(instruction: Instruction) -> tuple[object, ...]:
    # Since Python 3.13, one instruction can access two variables.
    value = instruction.argval
    return value if isinstance(value, tuple) else (value,)


def _loaded(statement: list[Instruction]) -> set[object]:
    loads = [it for it in statement if "LOAD" in it.opname and it.opname != "LOAD_CONST"]
    return {name for it in loads for name in _names(it)}


def _names_runner(statement: list[Instruction]) -> bool:
    loaded = _loaded(statement)
    return not loaded.isdisjoint(_RUNNERS - {"run"} if "subprocess" in loaded else _RUNNERS)
