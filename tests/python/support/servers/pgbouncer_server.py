"""PgBouncer in front of a PostgreSQL server for tests, in transaction mode by default.

Its server connections are shared: after each transaction, another client may get the connection.
Invariant: `close()` leaves no process or folder behind.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType

import pytest

from servers.postgres_cluster import find_postgres
from servers.server_places import free_port, server_folder

_CURRENT = Path(__file__).parents[4] / "target" / "pgbouncer" / "run"
_SETTINGS = """[databases]
* = host=127.0.0.1 port={server} user={user}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = {mode}
default_pool_size = {connections}
"""


def find_pgbouncer() -> str | None:
    """Return the path of the program, or None if it is not installed."""
    return shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")


class PgBouncer:
    """A pooler with a given number of connections to each database of the server on that port."""

    def __init__(
        self,
        server_port: int,
        connections: int,
        mode: str = "transaction",
        *,
        current: bool = False,
        settings: Sequence[str] = (),
        user: str = "postgres",
    ) -> None:
        """Start the system's version, or with `current`, 1.24 or later.

        `settings` are further lines of its configuration.
        """
        if current and not _CURRENT.exists():
            pytest.skip("platform: .ci/pgbouncer has not installed PgBouncer 1.24")
        program = str(_CURRENT) if current else find_pgbouncer()
        assert program is not None, "it is not installed"
        self._folder = server_folder("pgbouncer")
        self.port = free_port()
        places = {"server": server_port, "port": self.port}
        text = _SETTINGS.format(**places, connections=connections, mode=mode, user=user)
        file = self._folder / "pgbouncer.ini"
        file.write_text(text + "".join(f"{line}\n" for line in settings))
        self._command = [program, str(file)]
        if os.geteuid() == 0:  # PgBouncer refuses to run as root, and only root can switch users.
            shutil.chown(self._folder, "nobody")
            self._command = [program, "-u", "nobody", str(file)]
        self.start()

    def start(self) -> None:
        """Start it again after `kill`, on the same port."""
        with (self._folder / "log").open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log)
        self._wait_until_it_listens()

    def kill(self) -> None:
        """Kill it, which closes the connections of its clients and to the server."""
        self.process.kill()
        self.process.wait()

    def _wait_until_it_listens(self) -> None:
        until = time.monotonic() + 30
        while time.monotonic() < until:
            try:
                socket.create_connection(("127.0.0.1", self.port)).close()
            except ConnectionRefusedError:
                time.sleep(0.02)
            else:
                return
        raise RuntimeError((self._folder / "log").read_text())

    def dsn(self, database: str) -> str:
        """Return the DSN of a database through the pooler."""
        return f"postgresql://postgres@127.0.0.1:{self.port}/{database}"

    def logins(self) -> int:
        """Count the connections that clients have opened."""
        return (self._folder / "log").read_text().count("login attempt")

    def query(self, database: str, text: str) -> str:
        """Run statements on one of its connections, and return the rows as psql prints them."""
        psql = [str(find_postgres("psql")), "-XqAt", "-v", "ON_ERROR_STOP=1"]
        command = [*psql, "-d", self.dsn(database), "-c", text]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def close(self) -> None:
        """Stop it. If it has already exited, show its log."""
        if self.process.poll() is not None:
            log = (self._folder / "log").read_text(errors="replace")
            print(f"pgbouncer ended with code {self.process.returncode}:", log[-3000:])
        self.kill()
        shutil.rmtree(self._folder)

    def __enter__(self) -> PgBouncer:
        """Return self."""
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Stops it."""
        self.close()
