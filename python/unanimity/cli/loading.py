"""Imports the service that a command line names."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.util import find_spec
from inspect import signature
from pathlib import Path
from typing import Any

from .._runtime.blocking import async_of
from .._service import CoordinationService
from .output import UsageError

__all__ = ["load_service", "split_name"]


def split_name(name: str) -> tuple[str, str]:
    """Split MODULE:NAME."""
    module, _, attribute = name.partition(":")
    if not module or not attribute:
        raise UsageError(
            f"SERVICE must have the form MODULE:NAME, such as shop.main:service, got {name!r}"
        )
    return module, attribute


def load_service(name: str) -> Any:
    """Import a service, or import and call a function that returns one. It may be blocking."""
    module, attribute = split_name(name)
    sys.path.insert(0, str(Path.cwd()))
    if os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django"):
        import_module("django").setup()
    found: Any = import_module(module)
    for part in attribute.split("."):
        if not hasattr(found, part):
            raise UsageError(
                f"{module} has no attribute {attribute!r}; specify a service or a function that "
                "returns one"
            )
        found = getattr(found, part)
    try:
        if callable(found):
            signature(found).bind()
    except TypeError:
        raise UsageError(
            f"{name} needs arguments; specify a service, or a function that returns one"
        ) from None
    except ValueError:
        # Some built-in callables have no signature.
        pass
    made = found() if callable(found) else found
    if not isinstance(async_of(made), CoordinationService):
        raise UsageError(f"{name} must be a CoordinationService, got {type(made).__name__}")
    return made
