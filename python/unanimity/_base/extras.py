"""Imports the optional dependencies that the package's extras install.

Invariant: a missing dependency is reported on first use rather than at import time, and the error
includes the command that installs it.
"""

from __future__ import annotations

import importlib
from typing import Any

from .._exceptions import ConfigError

SUPPORTED = {
    "chroma": "chromadb>=1.0,<2",
    "langgraph": "langgraph>=1.3.5,<2",
    "pydantic-ai": "pydantic-ai-slim>=2.82,<3",
    "staging": "psycopg[binary]>=3.1.8,<4",
}
"""The libraries whose private names the package uses, by the extra that declares their versions."""

_EXTRAS = {
    "pandas": "notebook",
    "pyarrow": "arrow",
    "aiormq": "rabbitmq",
    "boto3": "s3",
    "chromadb": "chroma",
    "falkordb": "falkordb",
    "ladybug": "ladybug",
    "lancedb": "lancedb",
    "psycopg": "staging",
    "qdrant_client": "qdrant",
    "redis": "falkordb",
}


def needed(name: str, caller: str) -> Any:
    """Import a module that `caller`, such as "to_pandas()", requires."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ImportError(
            f"{caller} requires {name}, which is not installed; run pip install "
            f"'unanimity[{_EXTRAS[name]}]'"
        ) from error


def unsupported(extra: str, change: str) -> ConfigError:
    """Return the error for a library that differs from the supported versions in this way."""
    from importlib.metadata import PackageNotFoundError, version

    requirement = SUPPORTED[extra]
    name = requirement.partition(">")[0].partition("[")[0]
    try:
        installed = f"{name} {version(name)}"
    except PackageNotFoundError:
        installed = f"the installed {name}"
    return ConfigError(
        f"unanimity cannot work safely with {installed}: {change}. It supports {requirement}",
        hint=f"run pip install 'unanimity[{extra}]', or upgrade unanimity if that changes nothing",
    )
