"""Checks constraints between settings. Each rule is a function of all settings.

Invariant: no rule reports an invalid setting as wrong or missing, because it has already been
reported.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator
from typing import Any

from .. import _engine

# The key, the problem, and how to fix it.
Violations = Iterator[tuple[str, str, str]]

_SECRET_BYTES_MIN = 16
_NODES = "consensus.cluster_nodes"
_DATABASE = "database.connection_string"
_ADDRESS_EXAMPLES = {
    _DATABASE: "postgresql://user:password@host:5432/database",
    "event_bus.url": "nats://host:4222",
    "lock_manager.postgres.connection_string": "postgresql://user:password@host:5432/database",
    "lock_manager.zookeeper.connection_string": "zk1:2181,zk2:2181",
    "lock_manager.zookeeper.lock_root_path": "/memory_os/locks",
}


class Settings:
    """The valid settings, and the keys that were set explicitly."""

    def __init__(self, values: dict[str, Any], given: Container[str]) -> None:
        self._values = values
        self._given = given

    def __getitem__(self, path: str) -> Any:
        """Return a value, or None if it is unset or invalid."""
        return self._values.get(path)

    def are_valid(self, *paths: str) -> bool:
        """Whether no problem was reported for these keys."""
        return all(path in self._values for path in paths)

    def are_unset(self, *paths: str) -> bool:
        """Whether all of these keys are unset. An invalid value counts as set."""
        return self.are_valid(*paths) and all(self[path] is None for path in paths)

    def describe_conflict(self, first: str, second: str) -> tuple[str, str]:
        """Return whichever of two keys was set explicitly, and a message with both values."""
        path, other = (first, second) if first in self._given else (second, first)
        return path, f"is {self[path]}, but {other.rpartition('.')[2]} is {self[other]}"


def rule_violations(settings: Settings) -> Violations:
    """Apply all rules."""
    for rule in _RULES:
        yield from rule(settings)


def _pool(settings: Settings) -> Violations:
    least = "database.connection_pool.min_connections"
    greatest = "database.connection_pool.max_connections"
    if settings.are_valid(least, greatest) and settings[least] > settings[greatest]:
        path, message = settings.describe_conflict(least, greatest)
        yield path, message, "min_connections must not exceed max_connections"


def _heartbeat(settings: Settings) -> Violations:
    heartbeat, election = "consensus.heartbeat_interval_ms", "consensus.election_timeout_ms"
    if settings.are_valid(heartbeat, election) and 2 * settings[heartbeat] > settings[election]:
        path, message = settings.describe_conflict(heartbeat, election)
        hint = "set the election timeout to at least two heartbeat intervals, preferably five"
        yield path, f"{message}: a single lost heartbeat would trigger an election", hint


def _algorithm(settings: Settings) -> Violations:
    if settings["consensus.algorithm"] == "raft" and settings[_NODES] == []:
        hint = "list the nodes of the cluster, or set consensus.algorithm to local"
        yield "consensus.algorithm", "is raft, but cluster_nodes is empty", hint


def _this_node(settings: Settings) -> Violations:
    this, ids = settings["node_id"], [node.partition("=")[0] for node in settings[_NODES] or ()]
    if this is not None and ids and this not in ids:
        hint = f"use one of {', '.join(ids)}, or add it to the list on every node"
        yield "node_id", f"is {_engine.quoted(this)}, which is not in {_NODES}", hint


def _nodes(settings: Settings) -> Violations:
    ids, addresses = set(), set()
    for node in settings[_NODES] or ():
        name, address = node.split("=", 1) if "=" in node else (node, node)
        port = re.fullmatch(r"(?s).+:\+?0*([0-9]{1,5})", address)
        if not (name and port and 0 < int(port[1]) < 65_536):
            message = f"contains {_engine.quoted(node)}, which is not a valid node address"
            yield _NODES, message, "use host:port or id=host:port"
        if name in ids or address in addresses:
            message = (
                f"contains {_engine.quoted(node)}, which has the same id or address as another node"
            )
            yield _NODES, message, "give each node a unique id and address"
        ids.add(name)
        addresses.add(address)


def _lock_manager(settings: Settings) -> Violations:
    backend, detects = "lock_manager.backend", "lock_manager.deadlock_detection.enabled"
    servers = "lock_manager.zookeeper.connection_string"
    database = "lock_manager.postgres.connection_string"
    if settings[backend] == "zookeeper" and settings.are_unset(servers):
        hint = f"set {servers}, for example to zk1:2181,zk2:2181"
        yield backend, "is zookeeper, but no server is configured", hint
    elif settings[backend] == "postgres" and settings.are_unset(database, _DATABASE):
        yield (
            backend,
            "is postgres, but no database is configured",
            f"set {_DATABASE} or {database}",
        )
    elif settings[backend] == "raft" and settings.are_valid(_NODES):
        if not settings[_NODES] or settings["consensus.algorithm"] == "local":
            hint = f"set {_NODES}, and set consensus.algorithm to raft"
            yield backend, "is raft, but no cluster is configured", hint
        elif settings[detects] is False:
            # All nodes share one lock table, so a single node cannot disable detection.
            hint = "remove this setting, or use another backend"
            yield detects, "is false, but the raft backend always detects deadlocks", hint


def _database(settings: Settings) -> Violations:
    scheme, has_scheme, _ = (settings[_DATABASE] or "").partition("://")
    # SQLAlchemy URLs include a driver name: `postgresql+asyncpg`.
    if has_scheme and scheme.partition("+")[0] not in ("postgresql", "postgres"):
        hint = "use postgresql://user:password@host:5432/database"
        # Whatever precedes a scheme may be a password.
        is_scheme = re.fullmatch(r"[\w+]+", scheme)
        kind = f"a {scheme}:// URL, which is not supported" if is_scheme else "not a PostgreSQL URL"
        yield _DATABASE, f"is {kind}", hint


def _bare_numbers(settings: Settings) -> Violations:
    # A file's numbers are converted to text, so a port without its host would pass.
    for path, example in _ADDRESS_EXAMPLES.items():
        if (settings[path] or "").isdecimal():
            yield path, "is only a number", f"use a value such as {example}"


def _event_bus(settings: Settings) -> Violations:
    backend, url, journal = "event_bus.backend", "event_bus.url", settings["journal"] or ""
    if settings[backend] == "nats" and settings.are_unset(url):
        yield backend, "is nats, but no server is configured", f"set {url}"
    elif settings[backend] == "postgres" and settings.are_unset(url, _DATABASE):
        yield backend, "is postgres, but no database is configured", f"set {_DATABASE} or {url}"
    elif settings[backend] == "journal" and (
        journal.startswith("postgres") or journal == "memory:"
    ):
        hint = "set journal to a path, or use the in_process or postgres event bus"
        yield backend, "is journal, but the journal is not a file", hint


def _tls(settings: Settings) -> Violations:
    paths = ("tls.certificate", "tls.key", "tls.authority")
    given = [path for path in paths if settings[path] is not None]
    missing = [path for path in paths if path not in given]
    if given and missing and settings.are_valid(*paths):
        yield given[0], f"is set, but {missing[0]} is not", "set all three, or none of them"
    elif given and settings["secret"] is not None:
        yield (
            given[0],
            "cannot be used together with secret",
            "set only one of them",
        )


def _secret(settings: Settings) -> Violations:
    if settings["secret"] is None:
        return
    count = min(map(len, _engine.secrets_in(settings["secret"].encode())))
    if count < _SECRET_BYTES_MIN:
        command = "python -c 'import secrets; print(secrets.token_urlsafe(32))'"
        hint = f"use at least {_SECRET_BYTES_MIN} bytes, such as the output of `{command}`"
        yield "secret", f"is only {count} bytes long", hint


def _zookeeper_login(settings: Settings) -> Violations:
    user, password = "lock_manager.zookeeper.user", "lock_manager.zookeeper.password"
    for given, missing in ((user, password), (password, user)):
        if settings[given] is not None and settings.are_unset(missing):
            yield given, f"is set, but {missing} is not", "set both, or neither"


_RULES = (
    _pool,
    _heartbeat,
    _algorithm,
    _this_node,
    _lock_manager,
    _database,
    _bare_numbers,
    _event_bus,
    _tls,
    _secret,
    _zookeeper_login,
    _nodes,
)
