"""Real MongoDB and OpenSearch servers for tests. `server_matrix` installs them."""

from __future__ import annotations

import os
import shutil
import socket
import urllib.request
from pathlib import Path

from servers.server_places import free_port
from servers.watched_server import WatchedServer

MONGOD = os.environ.get("UNANIMITY_TEST_MONGODB")
OPENSEARCH = os.environ.get("UNANIMITY_TEST_OPENSEARCH")
"""The folder into which conda-forge's package was installed."""


class MongoDbServer(WatchedServer):
    """One server without replicas."""

    def __init__(self) -> None:
        """Choose a folder and a port."""
        super().__init__("mongodb")
        self.url = f"mongodb://127.0.0.1:{self.port}"
        (self.folder / "data").mkdir()

    def _command(self) -> list[str]:
        address = ["--bind_ip=127.0.0.1", f"--port={self.port}", "--nounixsocket"]
        return [str(MONGOD), *address, f"--dbpath={self.folder}/data"]

    def _answers(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


class OpenSearchServer(WatchedServer):
    """One node. It writes next to its programs, so it runs from a copy of them."""

    start_seconds = 600.0

    def __init__(self) -> None:
        """Choose a folder and ports."""
        super().__init__("opensearch")
        self.url = f"http://127.0.0.1:{self.port}"
        self._transport_port = free_port()
        shutil.copytree(Path(str(OPENSEARCH), "libexec", "opensearch"), self.folder / "home")
        (self.folder / "home" / "plugins").mkdir(exist_ok=True)
        if os.geteuid() == 0:
            for path in (self.folder, *self.folder.rglob("*")):
                shutil.chown(path, "nobody")

    def _command(self) -> list[str]:
        user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
        variables = [
            f"OPENSEARCH_JAVA_HOME={OPENSEARCH}/lib/jvm",
            f"OPENSEARCH_TMPDIR={self.folder}",
            "OPENSEARCH_JAVA_OPTS=-Xms256m -Xmx256m -XX:TieredStopAtLevel=1",
        ]
        settings = [
            "-Ediscovery.type=single-node",
            "-Enetwork.host=127.0.0.1",
            f"-Ehttp.port={self.port}",
            f"-Etransport.port={self._transport_port}",
            "-Ecluster.routing.allocation.disk.threshold_enabled=false",
        ]
        program = str(self.folder / "home" / "bin" / "opensearch")
        return [*(user if os.geteuid() == 0 else []), "env", *variables, program, *settings]

    def _answers(self) -> bool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"{self.url}/_cluster/health?wait_for_status=yellow", timeout=60):
                return True
        except OSError:
            return False
