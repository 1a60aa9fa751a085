"""The constructors of the local, PostgreSQL and ZooKeeper lock managers.

Their methods are in `native`, and are implemented by the engine. Invariants: an invalid argument
raises a ConfigError that names it; passwords never appear in messages.
"""

from __future__ import annotations

import os
from typing import Any

from ..._base.arguments import checked_count
from ..._base.module_names import keep_module_name
from ..._exceptions import ConfigError
from ..._runtime.overrides import check_unused
from . import ActiveLock
from .native import NativeLockManager, positive

__all__ = ["LocalLockManager", "PostgresLockManager", "ZooKeeperLockManager"]


class LocalLockManager(NativeLockManager):
    """A lock manager whose locks exclude only the tasks of one process from each other.

    This is the fastest lock manager. Its locks are released when the process exits. If a request
    would cause a deadlock, the manager detects that as soon as the request arrives.

    Examples:
        >>> async with LocalLockManager() as locks:
        ...     async with locks.lock("invoices/7", LockType.EXCLUSIVE, "worker-1"):
        ...         result = await locks.acquire_lock("invoices/7", LockType.SHARED, "worker-2", 0)
        >>> result.acquired
        False
    """

    _kind = "local"

    def _settings(self) -> dict[str, Any]:
        return {"detects": self.detects_deadlocks}


class PostgresLockManager(NativeLockManager):
    """A lock manager that keeps its locks in PostgreSQL, so that several processes can share them.

    The locks apply to all processes that use the same database.

    `dsn` is a URL or a string of key=value pairs. If a process does not reach the database for
    `session_timeout_ms`, it loses its locks. Deadlock detection runs when a request starts waiting,
    and then every `detection_interval_seconds`. The manager creates the tables that store the locks
    if they do not exist.

    Examples:
        >>> locks = PostgresLockManager("postgresql://app@localhost/shop")
        >>> service = CoordinationService({"stock": MemoryStore("stock")}, lock_manager=locks,
        ...                               journal="memory:")
    """

    _kind = "postgres"

    def __init__(
        self,
        dsn: str,
        *,
        session_timeout_ms: float = 10_000,
        detection_interval_seconds: float = 1.0,
        max_wait_time_seconds: float | None = None,
        lease_seconds: float | None = None,
        connections: int = 2,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        super().__init__(max_wait_time_seconds=max_wait_time_seconds, lease_seconds=lease_seconds)
        self._dsn = _text(dsn, "dsn")
        self._times = _times(session_timeout_ms, detection_interval_seconds)
        self._connections = checked_count(connections, "connections")

    def _settings(self) -> dict[str, Any]:
        return {"dsn": self._dsn, "connections": self._connections, **self._timing()}


class ZooKeeperLockManager(NativeLockManager):
    """A lock manager that keeps its locks in ZooKeeper, so that several processes can share them.

    The locks apply to all processes that use the same servers and the same `lock_root_path`.

    A process's locks are released when its ZooKeeper session ends.

    Args:
        zk_connection_string: The servers, as "host:port,host:port/chroot". The chroot is optional.
            Connections use TLS if the string starts with "tls://", or if you pass `tls_ca`,
            `tls_cert` or `tls_key`.
        lock_root_path: The ZooKeeper node under which the locks are stored.
        session_timeout_ms: How long the servers keep the locks of a process that no longer
            responds.
        credentials: A (user, password) pair for ZooKeeper's "digest" authentication. Only that user
            can then access the ZooKeeper nodes that store the locks.
        tls_ca: A PEM file with the CAs that sign the servers' certificates.
        tls_cert: A PEM file with the client's certificate.
        tls_key: A PEM file with the client's private key.
        detection_interval_seconds: How often to look for deadlocks. Detection also runs when a
            request starts waiting.
        max_wait_time_seconds: The longest time that any request waits for a lock, even if its own
            `timeout_seconds` is longer. None sets no limit.
        lease_seconds: The time after which a lock expires unless you renew it. With None, locks do
            not expire.

    Examples:
        >>> locks = ZooKeeperLockManager("localhost:2181", "/shop/locks")
        >>> service = CoordinationService({"stock": MemoryStore("stock")}, lock_manager=locks,
        ...                               journal="memory:")
    """

    _kind = "zookeeper"

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        unused = ("_check_lock_compatibility", "_are_locks_compatible", "_wait_for_lock")
        hooks = dict.fromkeys(unused, "override acquire_lock() instead")
        check_unused(cls, ZooKeeperLockManager, hooks)

    def __init__(
        self,
        zk_connection_string: str,
        lock_root_path: str = "/memory_os/locks",
        session_timeout_ms: float = 30_000,
        *,
        credentials: tuple[str, str] | None = None,
        tls_ca: str | os.PathLike[str] | None = None,
        tls_cert: str | os.PathLike[str] | None = None,
        tls_key: str | os.PathLike[str] | None = None,
        detection_interval_seconds: float = 1.0,
        max_wait_time_seconds: float | None = None,
        lease_seconds: float | None = None,
    ) -> None:
        """Validate the arguments. Nothing is opened until first use."""
        super().__init__(max_wait_time_seconds=max_wait_time_seconds, lease_seconds=lease_seconds)
        self.zk_connection_string = _text(zk_connection_string, "zk_connection_string")
        self.lock_root_path = _text(lock_root_path, "lock_root_path")
        self._times = _times(session_timeout_ms, detection_interval_seconds)
        if credentials is not None:
            user, password = credentials
            credentials = (_text(user, "the user name in credentials"), password)
        self._credentials = credentials
        files = {"tls_ca": tls_ca, "tls_cert": tls_cert, "tls_key": tls_key}
        self._tls_files = {name: _file(file, name) for name, file in files.items()}

    @property
    def session_timeout_ms(self) -> int:
        """The session timeout that the manager requests from ZooKeeper, in milliseconds."""
        return round(self._times[0] * 1000)

    @property
    def active_locks(self) -> dict[str, ActiveLock]:
        """A snapshot of the locks that this manager holds, by lock id."""
        if self._opened is None or self._closed:
            return {}
        return {held.lock_id: held for held in self._opened.held_here()}

    def _settings(self) -> dict[str, Any]:
        return {
            "connection": self.zk_connection_string,
            "lock_root_path": self.lock_root_path,
            "credentials": self._credentials,
            **self._tls_files,
            **self._timing(),
        }


def _text(value: object, name: str) -> str:
    if not isinstance(value, str) or not value:
        # Do not show the value, which may contain a password.
        raise ConfigError(f"{name} must be a non-empty str")
    return value


def _file(value: object, name: str) -> str | None:
    if value is None:
        return None
    path = os.fspath(value) if isinstance(value, os.PathLike) else value
    if not isinstance(path, str) or not path:
        raise ConfigError(f"{name} must be the path of a PEM file, got {value!r}")
    return path


def _times(session_timeout_ms: object, detection_interval_seconds: object) -> tuple[float, float]:
    """Return the session timeout and the detection interval, in seconds."""
    session = positive(session_timeout_ms, "session_timeout_ms")
    detection = positive(detection_interval_seconds, "detection_interval_seconds")
    if session is None or detection is None:
        raise ConfigError(
            "session_timeout_ms and detection_interval_seconds must be numbers greater than 0"
        )
    return session / 1000, detection


keep_module_name(__name__)
