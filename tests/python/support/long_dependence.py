"""Finds the tests whose sizes or seeds differ in the long suite, by the names that they use.

It errs on the side of repeating a test: an attribute, a parameter or a string counts as a use.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from suite import SUPPORT

_SOURCES = {
    "suite": {"sized", "seed", "kill_sample", "LONG"},
    "hypothesis": {"given", "settings"},
}
_found: dict[Path, set[str]] = {}


def dependent_names(file: Path) -> set[str]:
    """Return the global names of a module that depend on the suite, directly or through others."""
    if file in _found:
        return _found[file]
    names = _found[file] = set()
    module = ast.parse(file.read_text(encoding="utf-8"))
    names.update(_imported(module, file.parent))
    statements = [(set(_defined(it)), set(_used(it))) for it in module.body]
    while new := {it for defined, used in statements if used & names for it in defined} - names:
        names |= new
    return names


def _in_module(name: str, folder: Path) -> set[str]:
    if name in _SOURCES:
        return _SOURCES[name]
    files = (it / f"{name.replace('.', '/')}.py" for it in (folder, SUPPORT))
    return next((dependent_names(it) for it in files if it.exists()), set())


def _imported(module: ast.Module, folder: Path) -> Iterator[str]:
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _in_module(alias.name, folder)
        elif isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                yield from _in_module(f"{node.module}.{alias.name}", folder)
                if alias.name in _in_module(node.module, folder):
                    yield alias.asname or alias.name


def _defined(statement: ast.stmt) -> Iterator[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        yield statement.name
    else:
        names = (it for it in ast.walk(statement) if isinstance(it, ast.Name))
        yield from (it.id for it in names if isinstance(it.ctx, ast.Store))


def _used(statement: ast.stmt) -> Iterator[str]:
    for node in ast.walk(statement):
        fields = (getattr(node, it, None) for it in ("id", "attr", "arg", "value"))
        yield from (it for it in fields if isinstance(it, str))
