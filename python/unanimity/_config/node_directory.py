"""The default data directory of a node.

Invariant: the directory's name depends on the cluster's name, the node's id and the initial
members, so a node finds its own log after a restart and never opens another cluster's log.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable
from pathlib import Path

from .._base.log import logger
from .._engine import make_private_folder
from .._exceptions import ConfigError
from .._runtime.system import sync_folder

MEMORY = "memory:"
_ROOT = "unanimity-raft"
# This marker stays with the data if the directory is moved, or is later set as `data_dir`.
_MARKER = "created-by-default"
_LOG = logger("unanimity.consensus")


def is_memory(data_dir: object) -> bool:
    """Whether `data_dir` requests an in-memory log."""
    return data_dir in (MEMORY, ":memory:")


def default_directory(cluster: str, node_id: str, cluster_nodes: Iterable[str]) -> Path:
    """Return the absolute path of the default directory, without creating it."""
    identity = json.dumps([cluster, node_id, sorted(cluster_nodes)])
    digest = hashlib.sha256(identity.encode()).hexdigest()[:12]
    names = (re.sub(r"[^A-Za-z0-9_-]", "_", name)[:40] for name in (cluster, node_id))
    return Path.cwd() / _ROOT / ".".join((*names, digest))


def was_default(data_dir: str) -> bool:
    """Whether a node created this directory as its default."""
    try:
        return Path(data_dir, _MARKER).is_file()
    except (OSError, ValueError):
        return False


def create_default(directory: Path, node_id: str) -> None:
    """Create the directory if necessary, and log its location."""
    if not was_default(str(directory)):
        others = sorted(directory.parent.glob(f"{directory.stem}.*"))
        others = [other for other in others if other != directory]
        try:
            make_private_folder(directory)
            (directory / _MARKER).touch(mode=0o600)
            for folder in (directory, directory.parent, directory.parent.parent):
                sync_folder(folder)
        except OSError as error:
            raise ConfigError(
                f"node {node_id} cannot create its default directory {directory}: {error}",
                hint="specify a writable directory, such as `data_dir: /var/lib/unanimity`",
            ) from error
        if others:
            _LOG.warning(
                "node %s is starting with an empty log in %s, but %s contains the log of a node "
                "with the same id and different cluster_nodes; if both belong to the same "
                "cluster, stop the node and set data_dir to the old directory",
                node_id,
                directory,
                max(others, key=lambda other: other.stat().st_mtime),
            )
    _LOG.info("node %s stores its log in %s; set data_dir to change this", node_id, directory)
