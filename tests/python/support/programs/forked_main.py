"""Interprets Python's command line in a process that `forked` has started."""

import atexit
import builtins
import gc
import json
import os
import runpy
import sys
import threading
import warnings
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType


def _listed(variable: str, separator: str) -> list[str]:
    return [it for it in os.environ.get(variable, "").split(separator) if it]


def _run(settings: str, first: str, *arguments: str) -> None:
    filters, has_own_session = json.loads(settings)
    if has_own_session:
        os.setsid()
    sys.warnoptions[:] = [*_listed("PYTHONWARNINGS", ","), *filters]
    warnings._processoptions(sys.warnoptions)
    sys.path[1:1] = _listed("PYTHONPATH", os.pathsep)
    sys.stdout.reconfigure(line_buffering=sys.stdout.isatty())
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__builtins__ = builtins
    if first == "-m":
        sys.argv = [first, *arguments[1:]]
        runpy._run_module_as_main(arguments[0])
    elif first == "-c":
        sys.argv, sys.path[0] = [first, *arguments[1:]], ""
        exec(arguments[0], vars(main))
    else:
        file = Path(first).absolute()
        sys.argv, sys.path[0] = [first, *arguments], str(file.resolve().parent)
        main.__file__, main.__loader__ = str(file), SourceFileLoader("__main__", str(file))
        exec(compile(file.read_bytes(), file, "exec"), vars(main))


def _exit(code: int) -> None:
    """Exit as usual, but free only `__main__`. Freeing all modules copies the server's memory."""
    threading._shutdown()
    atexit._run_exitfuncs()
    del sys.modules["__main__"]
    gc.collect()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


code = 0
try:
    _run(*sys.argv[1:])
except SystemExit as error:
    if not isinstance(code := error.code or 0, int):
        raise
_exit(code)
