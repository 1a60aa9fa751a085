"""Prepares a server of `forked`: imports what each of its processes would import again."""

import gc
import inspect
from importlib import import_module
from pathlib import Path

import unanimity

_PROGRAMS = {"__main__", "testing", "_demo"}
_NEED_OTHER_PACKAGES = {"contrib", "_pytest_plugin", "django", "tracing", "spans"}
_PACKAGE = Path(unanimity.__file__).parent

gc.disable()
for file in sorted(_PACKAGE.rglob("*.py")):
    parts = file.relative_to(_PACKAGE.parent).with_suffix("").parts
    if (_PROGRAMS | _NEED_OTHER_PACKAGES).isdisjoint(parts):
        import_module(".".join(parts).removesuffix(".__init__"))
for name in (
    *("concurrent.futures.thread", "encodings.idna", "pkgutil", "sqlite3", "ledger", "waiting"),
    *("servers.redis_server", "unanimity.cli._demo.search_index"),
):
    import_module(name)
import_module("unanimity.cli")._parser()
# Reading the source of a workflow compiles the large pattern of the tokenizer.
inspect.getblock(["pass\n"])
# Most objects of a short program come from its imports, and are not garbage.
gc.set_threshold(50_000)
gc.enable()
