"""A real ZooKeeper server for tests.

`watched_server` supervises it. Invariant: all its data is in its own folder.
"""

from __future__ import annotations

import shutil
import socket
import struct
from pathlib import Path

from servers.watched_server import WatchedServer

_JAR = Path("/usr/share/java/zookeeper.jar")
# These shorten the start, which takes longer than most tests.
_JAVA_OPTIONS = (
    *("-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData"),
    "-Dzookeeper.jmx.log4j.disable=true",
)
_CONFIG = """\
tickTime=200
initLimit=50
syncLimit=25
minSessionTimeout=400
maxSessionTimeout=60000
maxClientCnxns=0
admin.enableServer=false
preAllocSize=1024
clientPortAddress=127.0.0.1
clientPort={port}
dataDir={folder}/data
"""


def find_zookeeper() -> Path | None:
    """Return the server's jar, which references the others, or None if it or Java is missing."""
    return _JAR if _JAR.exists() and shutil.which("java") else None


class ZooKeeperServer(WatchedServer):
    """One server, without authentication on loopback."""

    def __init__(self) -> None:
        """Choose a folder and a port, and write the server's configuration."""
        if find_zookeeper() is None:
            raise FileNotFoundError("ZooKeeper is not installed; on Debian: zookeeper and a JRE")
        super().__init__("zk")
        (self.folder / "data").mkdir()
        config = _CONFIG.format(port=self.port, folder=self.folder)
        (self.folder / "zoo.cfg").write_text(config)

    @property
    def hosts(self) -> str:
        """The server's connection string."""
        return f"127.0.0.1:{self.port}"

    def _command(self) -> list[str]:
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["java", *_JAVA_OPTIONS, "-cp", str(_JAR), main, str(self.folder / "zoo.cfg")]

    def _answers(self) -> bool:
        # Do not trust its health check: for a moment after passing it, the server loses new
        # connections. An established session proves that it is ready. This session expires
        # automatically.
        version, seen, session_ms, session, password = 0, 0, 400, 0, bytes(16)
        request = (
            struct.pack(">iqiqi", version, seen, session_ms, session, len(password)) + password
        )
        try:
            with socket.create_connection(("127.0.0.1", self.port), 1) as connection:
                connection.sendall(struct.pack(">i", len(request)) + request)
                return len(connection.recv(4)) == 4
        except OSError:
            return False
