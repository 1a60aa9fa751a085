"""Checks what must hold between settings. Each rule is a function over all of them.

Invariant: no rule reports a setting that is invalid, or misses it, because it was reported already.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator
from typing import Any

from .. import _engine

# The key, the problem, and how to fix it.
Broken = Iterator[tuple[str, str, str]]

_SECRET_BYTES_MIN = 16
_NODES = "consensus.cluster_nodes"
_DATABASE = "database.connection_string"


class Settings:
    """The valid settings, and the keys that a source has set."""

    def __init__(self, values: dict[str, Any], given: Container[str]) -> None:
        self._values = values
        self._given = given

    def __getitem__(self, path: str) -> Any:
        """Return a value; None if there is none, or it is invalid."""
        return self._values.get(path)

    def are_valid(self, *paths: str) -> bool:
        """Whether no problem was reported for these keys."""
        return all(path in self._values for path in paths)

    def lacks(self, *paths: str) -> bool:
        """Whether none of these keys has a value, not even an invalid one."""
        return self.are_valid(*paths) and all(self[path] is None for path in paths)

    def contrast(self, first: str, second: str) -> tuple[str, str]:
        """Return the one of two keys that is not a default, and a message with both values."""
        path, other = (first, second) if first in self._given else (second, first)
        return path, f"is {self[path]}, and {other.rpartition('.')[2]} is {self[other]}"


def broken_rules(settings: Settings) -> Broken:
    """Apply all rules."""
    for rule in _RULES:
        yield from rule(settings)


def _pool(settings: Settings) -> Broken:
    least = "database.connection_pool.min_connections"
    greatest = "database.connection_pool.max_connections"
    if settings.are_valid(least, greatest) and settings[least] > settings[greatest]:
        path, message = settings.contrast(least, greatest)
        yield path, message, "give a least number that is not above the greatest"


def _heartbeat(settings: Settings) -> Broken:
    heartbeat, election = "consensus.heartbeat_interval_ms", "consensus.election_timeout_ms"
    if settings.are_valid(heartbeat, election) and 2 * settings[heartbeat] > settings[election]:
        path, message = settings.contrast(heartbeat, election)
        hint = "give an election timeout of at least two heartbeats, better five"
        yield path, f"{message}: a lost heartbeat would lead to an election", hint


def _algorithm(settings: Settings) -> Broken:
    if settings["consensus.algorithm"] == "raft" and settings[_NODES] == []:
        hint = "name the nodes of the cluster, or use local"
        yield "consensus.algorithm", "is raft, and cluster_nodes names no node", hint


def _this_node(settings: Settings) -> Broken:
    this, ids = settings["node_id"], [node.partition("=")[0] for node in settings[_NODES] or ()]
    if this is not None and ids and this not in ids:
        hint = f"give one of {', '.join(ids)}, or add it to the list of every node"
        yield "node_id", f"is {_engine.quoted(this)}, which is none of {_NODES}", hint


def _nodes(settings: Settings) -> Broken:
    ids, addresses = set(), set()
    for node in settings[_NODES] or ():
        name, address = node.split("=", 1) if "=" in node else (node, node)
        port = re.fullmatch(r"(?s).+:\+?0*([0-9]{1,5})", address)
        if not (name and port and 0 < int(port[1]) < 65_536):
            message = f"has {_engine.quoted(node)}, which is no address of a node"
            yield _NODES, message, "write host:port or id=host:port"
        if name in ids or address in addresses:
            message = f"has {_engine.quoted(node)}, whose id or address another one has"
            yield _NODES, message, "give each node its own"
        ids.add(name)
        addresses.add(address)


def _lock_manager(settings: Settings) -> Broken:
    backend, detects = "lock_manager.backend", "lock_manager.deadlock_detection.enabled"
    servers = "lock_manager.zookeeper.connection_string"
    database = "lock_manager.postgres.connection_string"
    if settings[backend] == "zookeeper" and settings.lacks(servers):
        hint = f"give {servers}, such as zk1:2181,zk2:2181"
        yield backend, "is zookeeper, and no server is named", hint
    elif settings[backend] == "postgres" and settings.lacks(database, _DATABASE):
        yield backend, "is postgres, and no database is named", f"give {_DATABASE}, or {database}"
    elif settings[backend] == "raft" and settings.are_valid(_NODES):
        if not settings[_NODES] or settings["consensus.algorithm"] == "local":
            hint = f"give {_NODES}, with consensus.algorithm raft"
            yield backend, "is raft, and there is no cluster", hint
        elif settings[detects] is False:
            # All nodes share one lock table, so a single node cannot turn the detection off.
            hint = "leave it out, or use another backend"
            yield detects, "is false, and locks in the cluster always find deadlocks", hint


def _database(settings: Settings) -> Broken:
    scheme, has_scheme, _ = (settings[_DATABASE] or "").partition("://")
    # SQLAlchemy adds the name of a driver: `postgresql+asyncpg`.
    if has_scheme and scheme.partition("+")[0] not in ("postgresql", "postgres"):
        hint = "give postgresql://user:password@host:5432/database"
        yield _DATABASE, f"is a {scheme}:// address, which cannot be used", hint


def _event_bus(settings: Settings) -> Broken:
    backend, url, journal = "event_bus.backend", "event_bus.url", settings["journal"] or ""
    if settings[backend] == "nats" and settings.lacks(url):
        yield backend, "is nats, and no server is named", f"give {url}"
    elif settings[backend] == "postgres" and settings.lacks(url, _DATABASE):
        yield backend, "is postgres, and no database is named", f"give {_DATABASE}, or {url}"
    elif settings[backend] == "journal" and (
        journal.startswith("postgres") or journal == "memory:"
    ):
        hint = "give a path for journal, or use in_process or postgres"
        yield backend, "is journal, and the journal is no file", hint


def _tls(settings: Settings) -> Broken:
    paths = ("tls.certificate", "tls.key", "tls.authority")
    given = [path for path in paths if settings[path] is not None]
    missing = [path for path in paths if path not in given]
    if given and missing and settings.are_valid(*paths):
        yield given[0], f"is given, and {missing[0]} is not", "give all three, or none"
    elif given and settings["secret"] is not None:
        yield given[0], "is given, and secret too", "give one of them; tls says more"


def _secret(settings: Settings) -> Broken:
    if settings["secret"] is None:
        return
    count = min(map(len, _engine.secrets_in(settings["secret"].encode())))
    if count < _SECRET_BYTES_MIN:
        command = "python -c 'import secrets; print(secrets.token_urlsafe(32))'"
        hint = f"give at least {_SECRET_BYTES_MIN}, such as those of `{command}`"
        yield "secret", f"has {count} bytes", hint


def _zookeeper_login(settings: Settings) -> Broken:
    user, password = "lock_manager.zookeeper.user", "lock_manager.zookeeper.password"
    for given, missing in ((user, password), (password, user)):
        if settings[given] is not None and settings.lacks(missing):
            yield given, f"is given, and {missing} is not", "give both, or neither"


_RULES = (
    _pool,
    _heartbeat,
    _algorithm,
    _this_node,
    _lock_manager,
    _database,
    _event_bus,
    _tls,
    _secret,
    _zookeeper_login,
    _nodes,
)
