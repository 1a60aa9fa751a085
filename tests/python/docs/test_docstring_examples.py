"""Every public name is in the reference, and its example runs and prints what it shows.

The examples run as in `python -m asyncio`, so they may await. All run in this process. Examples of
stores, locks and buses that need a server only construct them.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import doctest
import importlib
import inspect
import io
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import unanimity
from suite import ROOT
from suite_rules import with_client
from unanimity import sync

sys.path.insert(0, str(ROOT / "website"))
from reference import PAGES

NAMES = [name for page in PAGES for name in page.names + page.only_listed]
# Type aliases, which have no docstrings.
ALIASES = ("unanimity.contrib.fastapi.Service", "unanimity.contrib.fastapi.BlockingService")
CLIENTS = {
    "UnanimityDurability": "pydantic_ai",
    "send_answer": "pydantic_ai",
    "ChromaStore": "chromadb",
    "FalkorStore": "falkordb",
    "LadybugStore": "ladybug",
    "LanceStore": "lancedb",
    "RabbitMqEventBus": "aiormq",
    "S3Store": "boto3",
    "LangChainStore": "langchain_core",
    "LangGraphCheckpointer": "langgraph",
    "LangGraphStore": "langgraph",
    "LlamaIndexStore": "llama_index",
}
BEGINNING = """
from unanimity import *
from unanimity.stores import *
from unanimity.testing import memory_service
"""


@pytest.fixture(scope="module")
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


def names_of(path: Path, module: str) -> Iterator[str]:
    """Yield the public names under a module. Parses the source, since frameworks may be missing."""
    file = path / "__init__.py" if path.is_dir() else path
    names: list[str] = []
    for node in ast.parse(file.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            names = ast.literal_eval(node.value)
    yield from (f"{module}.{name}" for name in names)
    # A subpackage with its own `__all__` counts as one module.
    if path.is_dir() and (module == "unanimity" or not names):
        for inner in path.iterdir():
            is_module = inner.suffix == ".py" or (inner / "__init__.py").exists()
            if is_module and not inner.name.startswith("_") and inner.name != "cli":
                yield from names_of(inner, f"{module}.{inner.stem}")


def test_every_public_name_is_in_the_reference_once() -> None:
    names = set(names_of(Path(unanimity.__file__).parent, "unanimity"))
    # The stores and the memory can be imported from the package itself, too.
    names -= {name.replace(".stores.", ".") for name in names if ".stores." in name}
    names.discard("unanimity.Memory")
    # `sync` re-exports names without async methods unchanged.
    same = {name for name in unanimity.__all__ if getattr(sync, name) is getattr(unanimity, name)}
    names -= {f"unanimity.sync.{name}" for name in same}
    assert sorted(NAMES) == sorted(names), "website/reference.py says which page has which names"


@pytest.mark.parametrize(
    "name",
    [
        with_client(name, CLIENTS.get(name.rpartition(".")[2], ""), id=name)
        for name in NAMES
        if name not in ALIASES
    ],
)
def test_its_example_prints_what_it_shows(
    name: str, loop: asyncio.AbstractEventLoop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    module, _, short = name.rpartition(".")
    if ".contrib." in module:
        pytest.importorskip(module, exc_type=ModuleNotFoundError)
    if short in CLIENTS:
        pytest.importorskip(CLIENTS[short])
    text = inspect.getdoc(getattr(importlib.import_module(module), short)) or ""
    examples = doctest.DocTestParser().get_examples(text.partition("\nExamples:\n")[2])
    assert examples
    names: dict[str, Any] = {"__name__": "example"}
    exec(BEGINNING, names)
    given = set(names)
    try:
        for example in examples:
            printed = output(example.source, names, loop)
            is_same = doctest.OutputChecker().check_output(
                example.want, printed, doctest.NORMALIZE_WHITESPACE
            )
            assert is_same, f"{example.source}shows\n{example.want}and prints\n{printed}"
    finally:
        for made in [names[name] for name in set(names) - given]:
            if hasattr(made, "close") and not isinstance(made, type):
                closing = made.close()
                if inspect.isawaitable(closing):
                    loop.run_until_complete(closing)


def output(source: str, names: dict[str, Any], loop: asyncio.AbstractEventLoop) -> str:
    """Run a statement as the interactive prompt does, and return its output."""
    code = compile(source, "<example>", "single", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        waiting = types.FunctionType(code, names)()
        if inspect.iscoroutine(waiting):
            loop.run_until_complete(waiting)
    return printed.getvalue()
