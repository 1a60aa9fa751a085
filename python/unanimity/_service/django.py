"""Lets the blocking service use Django connections. Imported only when it receives one.

`unanimity.contrib.django` builds on this module.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from types import TracebackType
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode, urlsplit
from urllib.request import url2pathname

from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction

from .._base.log import logger
from .._exceptions import InvalidUse
from .._runtime.django_connections import is_in_tests
from . import blocking

# Options that Django passes to the driver, but that are not PostgreSQL connection parameters.
_DRIVER_OPTIONS = ("client_encoding", "prepare_threshold")
# Parameters of a SQLite URI that change how the file is accessed.
_ACCESS_PARAMETERS = ("immutable", "mode", "nolock", "vfs")

_LOG = logger("unanimity")


def database_store(
    using: str = "default", **options: Any
) -> blocking.PostgresStore | blocking.SqliteStore | blocking.MySqlStore:
    """Create a store for one of the databases in Django's `DATABASES`, for use with `atomic`.

    `using` is the alias of the database.

    `options` are passed to `PostgresStore`, `SqliteStore` or `MySqlStore`. `atomic` does not
    support MySQL, so write to a `MySqlStore` with `tx.on(store).execute(...)` instead. During
    tests, the store uses the test database.

    Examples:
        >>> from unanimity.contrib.django import database_store
        >>> from unanimity.sync import CoordinationService, FileStore
        >>> def make_service():                    # named by the UNANIMITY_SERVICE setting
        ...     return CoordinationService({"rows": database_store(), "files": FileStore("files")})
    """
    connection: Any = connections[using]
    if connection.vendor == "mysql":
        return blocking.MySqlStore(
            _mysql_address(using, connection.settings_dict), using, **options
        )
    options = {"name": using, "last_resource": "auto", **options}
    if connection.vendor == "postgresql":
        parameters = connection.get_connection_params()
        # Django sets this role on each new connection.
        if role := connection.settings_dict.get("OPTIONS", {}).get("assume_role"):
            parameters = _with_setting(parameters, "role", str(role))
        return blocking.PostgresStore(_address(_with_time_zone(connection, parameters)), **options)
    if connection.vendor != "sqlite":
        raise ImproperlyConfigured(
            f"the database '{using}' has the unsupported vendor {connection.vendor}; stores are "
            "available for PostgreSQL, SQLite, MySQL and MariaDB"
        )
    path = _sqlite_path(using, os.fspath(connection.settings_dict["NAME"]))
    if connection.is_in_memory_db() or path == ":memory:":
        raise ImproperlyConfigured(
            f"the database '{using}' is in memory, so a store cannot connect to it; use a file (in "
            f'tests, set DATABASES["{using}"]["TEST"] = {{"NAME": "test.sqlite3"}}), or use a '
            "service without this store in a TestCase"
        )
    # Django enforces foreign keys on each of its connections.
    options.setdefault("foreign_keys", True)
    return blocking.SqliteStore(path, **options)


def _sqlite_path(using: str, name: str) -> str:
    """Return the path of a SQLite database, whose name Django allows to be a URI."""
    if not name.startswith("file:"):
        return name
    uri = urlsplit(name)
    for key, value in parse_qsl(uri.query):
        if key in _ACCESS_PARAMETERS and value not in ("rw", "rwc", "memory", "0"):
            raise ImproperlyConfigured(
                f"the database '{using}' has {key}={value} in its NAME, which a store does not "
                "support; remove the parameter"
            )
    return url2pathname(uri.path)


def _mysql_address(using: str, settings: dict[str, Any]) -> str:
    """Convert Django's database settings to the address of a `MySqlStore`."""
    host, given = settings["HOST"] or "localhost", settings.get("OPTIONS", {})
    if host.startswith("/") or {"read_default_file", "unix_socket"}.intersection(given):
        raise ImproperlyConfigured(
            f"the database '{using}' is configured with a socket or an option file; create a "
            "MySqlStore with the server's host and port instead"
        )
    login = quote(settings["USER"], safe="")
    if settings["PASSWORD"]:
        login += ":" + quote(settings["PASSWORD"], safe="")
    mode = given.get("ssl_mode", "").replace("_", "-")
    tls = {"ssl-mode": mode, "ssl-ca": given.get("ssl", {}).get("ca")}
    query = urlencode({name: value for name, value in tls.items() if value})
    server = f"{host}:{settings['PORT'] or 3306}/{quote(str(settings['NAME']), safe='')}"
    return f"mysql://{login}@{server}" + (f"?{query}" if query else "")


def _with_time_zone(connection: Any, parameters: dict[str, Any]) -> dict[str, Any]:
    """Add the time zone, which Django sets on each new connection, or log a warning."""
    zone = connection.timezone_name
    if not zone:
        return parameters
    changed = _with_setting(parameters, "TimeZone", zone)
    # The options in a service file would be overridden.
    has_service = "service" in parameters or "PGSERVICE" in os.environ
    if ("options" in parameters or not has_service) and _accepts_options(connection, changed):
        return changed
    _LOG.warning(
        "cannot set the time zone of the store for the database '%s', because it uses a service "
        "file or a pooler that rejects options; make sure that the server's default is %s, for "
        "example with ALTER ROLE ... SET timezone",
        connection.alias,
        zone,
    )
    return parameters


def _accepts_options(connection: Any, parameters: dict[str, Any]) -> bool:
    """Whether the server accepts the `options` parameter. PgBouncer before 1.20 does not."""
    try:
        connection.Database.connect(**{"connect_timeout": 5, **parameters}).close()
    except connection.Database.OperationalError as error:
        # The store reports any other failure when it connects.
        return "options" not in str(error)
    return True


def _with_setting(parameters: dict[str, Any], name: str, value: str) -> dict[str, Any]:
    """Add a server setting to the connection's `options`."""
    escaped = value.replace("\\", "\\\\").replace(" ", "\\ ")
    options = parameters.get("options", os.environ.get("PGOPTIONS", ""))
    return {**parameters, "options": f"{options} -c {name}={escaped}".strip()}


def _address(parameters: dict[str, Any]) -> str:
    """Convert connection parameters to a PostgreSQL key=value connection string."""
    given = {
        name: str(value).replace("\\", "\\\\").replace("'", "\\'")
        for name, value in parameters.items()
        if isinstance(value, (str, int, os.PathLike)) and name not in _DRIVER_OPTIONS
    }
    return " ".join(f"{name}='{value}'" for name, value in given.items())


# The databases in which the outbox table has been created.
_with_outbox: set[str] = set()


def make_outbox(alias: str) -> None:
    """Create the outbox table in a test database."""
    connection = connections[alias]
    name = str(connection.settings_dict["NAME"])
    is_in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
    if connection.vendor == "oracle" or is_in_memory or name in _with_outbox:
        return
    stores = {"rows": database_store(alias, serves_outbox=True)}
    with blocking.CoordinationService(stores, journal="memory:"):
        _with_outbox.add(name)


def driver_connection(connection: Any) -> Any:
    """Return the driver connection behind a Django connection or alias, for the outbox."""
    if isinstance(connection, str):
        connection = connections[connection]
    if is_in_tests():
        make_outbox(connection.alias)
    connection.ensure_connection()
    return connection.connection


class _RolledBack(Exception):
    """Aborts a transaction that Django has marked for rollback."""


class DjangoBlock:
    """The Django atomic block around a transaction. Opened by `sync.Transaction.enlist`."""

    def __init__(self, tx: blocking.Transaction, connection: Any, store: str | None) -> None:
        """Enter the block, and enlist the underlying driver connection."""
        alias = connection if isinstance(connection, str) else connection.alias
        self._tx = tx
        self._connection: Any = transaction.get_connection(alias)
        self._is_test = _check_outermost(self._connection)
        self._block = transaction.atomic(using=alias, durable=True)
        self._block.__enter__()
        if self._is_test:
            return
        try:
            # Django's transaction is still empty. `enlist` begins a new one, with SQLite's write
            # lock.
            self._connection.connection.rollback()
            tx.enlist(self._connection.connection, store)
        except BaseException:
            self._block.__exit__(*sys.exc_info())
            raise

    def leave(
        self,
        leave_transaction: Callable[..., None],
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Finish the transaction, then exit the block, which runs the `on_commit` callbacks."""
        try:
            if kind is None and self._connection.needs_rollback:
                leave_transaction(_RolledBack, _RolledBack(), None)
            else:
                leave_transaction(kind, error, trace)
                if kind is None and not self._is_committed():
                    # The id was a repeat and nothing was written, so the callbacks must not run.
                    self._connection.needs_rollback = True
        except BaseException:
            self._block.__exit__(*sys.exc_info())
            raise
        self._block.__exit__(kind, error, trace)

    def _is_committed(self) -> bool:
        return self._is_test or bool(self._tx._async._enlisted.commit_requested)


def _check_outermost(connection: Any) -> bool:
    """Raise if a Django atomic block is open. Returns True if the block belongs to a TestCase."""
    if connection.in_atomic_block:
        if connection.atomic_blocks and connection.atomic_blocks[-1]._from_testcase:
            return True
        raise InvalidUse(
            f"a Django atomic() block is already open on the database '{connection.alias}', and "
            "rolling it back could not undo the other stores; make the unanimity transaction the "
            "outermost block. With ATOMIC_REQUESTS, decorate the view with "
            "@transaction.non_atomic_requests"
        )
    if not connection.get_autocommit():
        raise InvalidUse(
            f"autocommit is off for the database '{connection.alias}', so Django does not manage "
            "its transactions; leave AUTOCOMMIT on, and call set_autocommit(True) first"
        )
    return False
