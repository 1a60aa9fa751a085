"""A real NATS server with JetStream for tests.

`watched_server` supervises it. Invariant: all its data is in its own folder.
"""

from __future__ import annotations

import shutil
import socket

from servers.watched_server import WatchedServer


def find_nats() -> str | None:
    """Locate the server's program, which Debian installs outside most users' PATH."""
    return shutil.which("nats-server") or shutil.which("nats-server", path="/usr/sbin:/sbin")


class NatsServer(WatchedServer):
    """One server."""

    def __init__(self) -> None:
        """Choose a folder and a port."""
        super().__init__("nats")

    @property
    def url(self) -> str:
        """The server's URL."""
        return f"nats://127.0.0.1:{self.port}"

    def _command(self) -> list[str]:
        program = find_nats()
        assert program is not None, "nats-server is not installed"
        data = str(self.folder / "data")
        return [program, "-js", "-sd", data, "-a", "127.0.0.1", "-p", str(self.port)]

    def _answers(self) -> bool:
        """The server sends a greeting first, and responds to a ping once it is ready."""
        try:
            with socket.create_connection(("127.0.0.1", self.port), 1) as connection:
                connection.sendall(b"CONNECT {}\r\nPING\r\n")
                heard = b""
                while b"PONG" not in heard:
                    more = connection.recv(4096)
                    if not more:
                        return False
                    heard += more
                return True
        except OSError:
            return False
