"""A real RabbitMQ server for tests.

`watched_server` supervises it. Invariants: its data, log and cookie are all in its own folder; the
server and Erlang's name server listen on loopback only.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import socket
import subprocess
from pathlib import Path

from servers.server_places import free_port
from servers.watched_server import WatchedServer

# Debian's command changes the user first; the script behind it does not.
_PROGRAM = Path(os.environ.get("UNANIMITY_TEST_RABBITMQ", "/usr/lib/rabbitmq/bin/rabbitmq-server"))
# A server of conda-forge has its Erlang next to it.
_PATH = f"{_PROGRAM.parent}{os.pathsep}{os.environ.get('PATH', '')}"


def why_no_rabbitmq() -> str | None:
    """Return the reason why a RabbitMQ bus cannot run here, if any."""
    if importlib.util.find_spec("aiormq") is None:
        return "aiormq is not installed"
    return None if _PROGRAM.exists() else "rabbitmq-server is not installed"


class _NameServer(WatchedServer):
    """epmd, which Erlang would otherwise start automatically and leave running."""

    def __init__(self) -> None:
        super().__init__("epmd")

    def _command(self) -> list[str]:
        program = shutil.which("epmd", path=_PATH)
        assert program is not None, "Erlang is not installed"
        return [program, "-port", str(self.port), "-address", "127.0.0.1"]

    def _answers(self) -> bool:
        try:
            socket.create_connection(("127.0.0.1", self.port), 1).close()
        except OSError:
            return False
        return True


class RabbitMqServer(WatchedServer):
    """One server."""

    start_seconds = 240.0

    def __init__(self) -> None:
        """Choose a folder and ports."""
        super().__init__("rabbitmq")
        self._names = _NameServer()
        self._distribution_port = free_port()

    @property
    def url(self) -> str:
        """The server's URL."""
        return f"amqp://guest:guest@127.0.0.1:{self.port}"

    def start(self) -> None:
        """Start it on the same port and data, and wait until it responds."""
        self._names.start()
        super().start()

    def close(self) -> None:
        """Kill it and remove its folder."""
        super().close()
        self._names.close()

    def _command(self) -> list[str]:
        (self.folder / "rabbitmq.conf").write_text("max_message_size = 1000000\n")
        places = {
            "HOME": self.folder,
            "PATH": _PATH,
            "RABBITMQ_MNESIA_BASE": self.folder / "data",
            "RABBITMQ_LOG_BASE": self.folder / "logs",
            "RABBITMQ_CONFIG_FILE": self.folder / "rabbitmq",
            "RABBITMQ_CONF_ENV_FILE": self.folder / "environment",
            "RABBITMQ_ENABLED_PLUGINS_FILE": self.folder / "plugins",
            "RABBITMQ_NODENAME": "rabbit@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": self.port,
            "RABBITMQ_DIST_PORT": self._distribution_port,
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "ERL_CRASH_DUMP": self.folder / "crash",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": self._names.port,
            # The script then execs the server instead of forking it.
            "RUNNING_UNDER_SYSTEMD": "true",
        }
        return ["env", *(f"{name}={value}" for name, value in places.items()), str(_PROGRAM)]

    def stop_leader(self, queue: str) -> None:
        """Leave a quorum queue without a leader."""
        call = (
            f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{queue}">>)), '
            "ok = ra:stop_server(quorum_queues, amqqueue:get_pid(Q))."
        )
        port = free_port()
        settings = [
            *(f"RABBITMQ_CTL_DIST_PORT_{it}={port}" for it in ("MIN", "MAX")),
            "RABBITMQ_CTL_ERL_ARGS=-kernel inet_dist_use_interface {127,0,0,1}",
        ]
        control = [str(_PROGRAM.with_name("rabbitmqctl")), "eval", call]
        subprocess.run([*self._command()[:-1], *settings, *control], check=True)

    def _answers(self) -> bool:
        """The server responds to a protocol header with a greeting."""
        try:
            with socket.create_connection(("127.0.0.1", self.port), 1) as connection:
                connection.sendall(b"AMQP\0\0\x09\x01")
                return connection.recv(1) == b"\x01"
        except OSError:
            return False
