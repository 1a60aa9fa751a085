"""A real MariaDB server for tests, with helpers to query it.

`watched_server` supervises it. The server cannot run as root, so root starts it as an unprivileged
user. Invariant: all its data is in its own folder, and every commit is durable unless a test's
settings say otherwise. If `UNANIMITY_TEST_MYSQL` names a `mysqld` program, MySQL is used instead.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

from servers.server_places import make_data
from servers.watched_server import WatchedServer

_DURABLE = ("--innodb-flush-log-at-trx-commit=1", "--sync-binlog=1")
_SMALL = ("--innodb-buffer-pool-size=32M", "--innodb-log-file-size=32M", "--performance-schema=off")
_SMALL_MARIADB = (*_SMALL, "--aria-pagecache-buffer-size=4M", "--key-buffer-size=1M")
_MYSQL = os.environ.get("UNANIMITY_TEST_MYSQL")
_SMALL_MYSQL = (_SMALL[0], "--innodb-redo-log-capacity=16M", _SMALL[2], "--mysqlx=off")


def find_mariadb(program: str = "mariadbd") -> str | None:
    """Locate one of the server's programs; daemons are not on every user's PATH."""
    return shutil.which(program, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/usr/local/sbin")


class MariaDbServer(WatchedServer):
    """One server, on which `root` needs no password."""

    def __init__(self, *settings: str) -> None:
        """Choose a folder and a port, and initialize the data."""
        super().__init__("mariadb")
        self._settings = settings
        self._databases = 0
        self._user = _unprivileged_user()
        if self._user is not None:
            os.chown(self.folder, self._user.pw_uid, self._user.pw_gid)
        if _MYSQL:
            options = ("--no-defaults", "--initialize-insecure", f"--datadir={self._data}")
            command = (*self._as_user(_MYSQL), *options, *_SMALL_MYSQL[:2])
            make_data(_MYSQL, self._data, lambda: self._run(*command))
            return
        install = self._as_user("mariadb-install-db")
        arguments = (
            *("--no-defaults", f"--datadir={self._data}", "--skip-test-db", "--skip-name-resolve"),
            "--auth-root-authentication-method=normal",
            # A server that starts deletes the temporary tables of all others in its tmpdir.
            f"--tmpdir={self.folder}",
            # Otherwise each server copies a larger log, and then replaces it.
            *_SMALL,
        )
        make_data(install[-1], self._data, lambda: self._run(*install, *arguments))

    @property
    def _data(self) -> Path:
        return self.folder / "data"

    def url(self, database: str = "") -> str:
        """Return the URL of a database."""
        return f"mysql://root@127.0.0.1:{self.port}/{database}"

    def create_database(self) -> str:
        """Create a database that no other test uses, and return its name."""
        self._databases += 1
        name = f"test_{self._databases}"
        self.query("", f"CREATE DATABASE {name}")
        return name

    def database_with(self, statement: str) -> str:
        """Create a database, run a statement in it, and return its URL."""
        name = self.create_database()
        self.query(name, statement)
        return self.url(name)

    def query(self, database: str, text: str) -> list[list[str]]:
        """Run statements, and return all rows with their columns as strings."""
        # Tests without a server also run where the driver is not installed.
        import pymysql
        from pymysql.constants.CLIENT import MULTI_STATEMENTS

        try:
            with pymysql.connect(
                host="127.0.0.1",
                port=self.port,
                user="root",
                database=database or "mysql",
                autocommit=None,
                client_flag=MULTI_STATEMENTS,
                conv={},
                use_unicode=False,
                ssl_disabled=True,
            ) as connection:
                cursor = connection.cursor()
                cursor.execute(text)
                rows = list(cursor.fetchall())
                while cursor.nextset():
                    rows += cursor.fetchall()
        except pymysql.Error as error:
            raise RuntimeError(f"the query failed:\n{error}") from None
        return [["NULL" if it is None else it.decode() for it in row] for row in rows]

    def prepared(self) -> list[str]:
        """Return the ids of the prepared transactions in all databases, in SQL syntax."""
        recover = "XA RECOVER CONVERT XID" if _MYSQL else "XA RECOVER FORMAT='SQL'"
        return sorted(row[3] for row in self.query("", recover))

    def _run(self, *command: str) -> str:
        done = subprocess.run(command, capture_output=True, text=True, cwd="/", check=False)
        if done.returncode != 0:
            raise RuntimeError(f"{command[0]} failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def _as_user(self, program: str) -> list[str]:
        path = find_mariadb(program)
        assert path is not None, f"{program} is not installed"
        if self._user is None:
            return [path]
        user = [f"--reuid={self._user.pw_uid}", f"--regid={self._user.pw_gid}", "--clear-groups"]
        return ["setpriv", *user, path]

    def _command(self) -> list[str]:
        place = (
            f"--datadir={self._data}",
            f"--socket={self.folder}/socket",
            f"--tmpdir={self.folder}",
        )
        address = (
            "--bind-address=127.0.0.1",
            f"--port={self.port}",
            # MySQL knows root only as root@localhost.
            *(() if _MYSQL else ("--skip-name-resolve",)),
            "--character-set-server=utf8mb4",
        )
        settings = (
            *place,
            *address,
            *_DURABLE,
            *(_SMALL_MYSQL if _MYSQL else _SMALL_MARIADB),
            *self._settings,
        )
        # Like many servers, use a time zone other than UTC, with daylight saving time.
        zone = ("env", "TZ=CET-1CEST,M3.5.0,M10.5.0/3")
        return [*zone, *self._as_user(_MYSQL or "mariadbd"), "--no-defaults", *settings]

    def _answers(self) -> bool:
        try:
            return self.query("", "SELECT 1") == [["1"]]
        except RuntimeError:
            return False


def _unprivileged_user() -> Any:
    """Return the user that runs the server if we are root, and otherwise None."""
    if os.geteuid() != 0:
        return None
    # Windows, where the tests without a server run too, lacks this module.
    import pwd

    for name in ("mysql", "nobody"):
        try:
            return pwd.getpwnam(name)
        except KeyError:
            continue
    raise RuntimeError("neither a user 'mysql' nor 'nobody' exists to run the server as")
