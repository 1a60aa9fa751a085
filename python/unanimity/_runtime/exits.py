"""Determines whether a SystemExit or KeyboardInterrupt came from a signal or from a call.

`sys.exit()` in a saga step should fail only that step. In the main thread, however, a signal
handler can raise the same exception in the middle of any step, and then the program must exit.
Invariant: an exception raised by a signal is never attributed to the call.
"""

from __future__ import annotations

import dis
import signal
import threading
from types import CodeType
from typing import Any


def is_for_program(error: BaseException) -> bool:
    """Whether a `KeyboardInterrupt` or `SystemExit` was raised by a signal."""
    # Signal handlers run only in the main thread.
    if threading.current_thread() is not threading.main_thread():
        return False
    handlers = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    trace = error.__traceback__
    while trace is not None:
        code = trace.tb_frame.f_code
        if code in handlers:
            return True
        last, trace = (code, trace.tb_lasti), trace.tb_next
        if trace is None:
            # Python's default Ctrl-C handler has no frame, and never interrupts a `raise`
            # statement.
            return isinstance(error, KeyboardInterrupt) and not _is_raise(*last)
    return True


def _code_of(handler: Any) -> CodeType | None:
    """Return the code object of a signal handler: a function, method, partial or callable."""
    while (
        inner := getattr(handler, "func", None) or getattr(handler, "__func__", None)
    ) is not None:
        handler = inner
    code = getattr(handler, "__code__", None)
    if code is None and callable(handler):
        code = getattr(getattr(type(handler), "__call__", None), "__code__", None)  # noqa: B004
    return code if isinstance(code, CodeType) else None


def _is_raise(code: CodeType, position: int) -> bool:
    return dis.opname[code.co_code[position]] == "RAISE_VARARGS"
