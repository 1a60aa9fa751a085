"""Path tests that raise if a path cannot be inspected.

Since Python 3.14, the methods of `Path` return False for any error, so a file in an inaccessible
folder appears to be missing.
"""

from __future__ import annotations

import errno
import stat
from pathlib import Path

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
