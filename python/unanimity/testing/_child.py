"""The child process that the kit kills. It opens a store by name, and runs a script of calls.

`python -m unanimity.testing._child` reads one line of JSON, and writes one line before and after
every call. It then waits to be killed. Invariant: a line reports only what has already happened.
"""

from __future__ import annotations

import asyncio
import importlib
import importlib.util
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .._base.timeouts import awaited
from .._engine import values_from_json, values_to_json
from .._stores import OperationRequest
from ._recorded_store import RecordedStore


def load(name: str) -> Callable[..., Any]:
    """Import `module:function` or `path/file.py:function`."""
    location, _, function = name.rpartition(":")
    if location.endswith(".py"):
        spec = importlib.util.spec_from_file_location(Path(location).stem, location)
        if spec is None or spec.loader is None:
            raise ImportError(f"{location} cannot be loaded as a Python file")
        module = importlib.util.module_from_spec(spec)
        sys.modules.setdefault(spec.name, module)
        spec.loader.exec_module(module)
    else:
        module = importlib.import_module(location)
    found: Any = module
    for part in function.split("."):
        found = getattr(found, part)
    if not callable(found):
        raise TypeError(f"{name} is not callable")
    result: Callable[..., Any] = found
    return result


async def work(order: dict[str, Any], write: Callable[[dict[str, Any]], None]) -> None:
    """Run the script."""
    store = RecordedStore(await awaited(load(order["make"])(*order["arguments"])), order["seconds"])
    for number, (what, arguments) in enumerate(order["script"]):
        write({"begun": number})
        if what == "execute":
            done = await store.execute(OperationRequest(**arguments))
            answer: Any = {"status": done.status, "result": done.result}
        else:
            answer = await getattr(store, "listed" if what == "list" else what)(*arguments)
        write({"ended": number, "answer": answer, "history": str(store.history[-1])})
    write({"all": True})
    # stdin closes when the parent exits, so no child is left behind.
    await asyncio.to_thread(sys.stdin.read)
    os._exit(0)


def main() -> None:
    """Read the instructions and run them. The store's own output is redirected to stderr."""
    out = os.dup(1)
    os.dup2(2, 1)

    def write(line: dict[str, Any]) -> None:
        os.write(out, values_to_json(line, "the response").encode() + b"\n")

    order = values_from_json(sys.stdin.readline())
    for location in reversed(order["path"]):
        if location not in sys.path:
            sys.path.insert(0, location)
    asyncio.run(work(order, write))


if __name__ == "__main__":
    main()
