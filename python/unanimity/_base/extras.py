"""Imports the optional dependencies that the package's extras install.

Invariant: a missing dependency is reported on first use rather than at import time, and the error
includes the command that installs it.
"""

from __future__ import annotations

import importlib
from typing import Any

__all__ = ["needed"]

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
