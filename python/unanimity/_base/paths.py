"""Interprets and tests paths without guessing.

The tests raise if a path cannot be inspected. Since Python 3.14, the methods of `Path` return False
for any error, so a file in an inaccessible folder appears to be missing.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from pathlib import Path

from .._exceptions import ConfigError

PLACEHOLDER = re.compile(r"\$[A-Za-z_]\w*|\$\([^()]+\)|\{\{.+?\}\}|%[A-Za-z_][\w()]*%", re.ASCII)
"""A reference to a variable, in the syntax of a shell, Kubernetes, a template or Windows."""
_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: str | Path) -> bool:
    """Whether the path exists."""
    return _mode(path) is not None


def is_file(path: str | Path) -> bool:
    """Whether the path is a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: str | Path) -> bool:
    """Whether the path is a folder."""
    return stat.S_ISDIR(_mode(path) or 0)


def _mode(path: str | Path) -> int | None:
    try:
        return Path(path).stat().st_mode
    except OSError as error:
        if error.errno not in _MISSING:
            raise
    except ValueError:
        # No file can have this name.
        pass
    return None


def absolute_path(path: str, what: str) -> str:
    """Return the path with `~` expanded, independent of later changes of the working directory."""
    if _begins_with_placeholder(path):
        raise ConfigError(
            f"{what} begins with a placeholder that nothing has replaced",
            hint="pass the variable's value; if the path really begins like that, put ./ before it",
        )
    try:
        return os.path.abspath(with_home(path))  # noqa: PTH100
    except ValueError as error:
        raise ConfigError(f"{what} {error.args[0]}", hint=error.args[1]) from None


def with_home(path: str) -> str:
    """Expand a leading `~`. Raises ValueError with a problem and a hint if that is ambiguous."""
    expanded = os.path.expanduser(path)  # noqa: PTH111
    if expanded != path and _has_data(path):
        raise ValueError(
            f"means {expanded}, but {os.path.abspath(path)} has data",  # noqa: PTH100
            "move that data to the home folder, or put ./ before the path to keep using it",
        )
    return expanded


def literal_path(path: str) -> str:
    """Return a spelling of the path that `absolute_path` does not take for a placeholder."""
    return f".{os.sep}{path}" if _begins_with_placeholder(path) else path


def _begins_with_placeholder(path: str) -> bool:
    return path.startswith("${") or PLACEHOLDER.match(path) is not None


def _has_data(path: str) -> bool:
    try:
        return bool(os.listdir(path))  # noqa: PTH208
    except OSError:
        return os.path.lexists(path)
