"""A real MinIO server for tests, on one disk. `server_matrix` installs it."""

from __future__ import annotations

import os
import urllib.request

from servers.server_places import free_port
from servers.watched_server import WatchedServer

LOGIN = {"aws_access_key_id": "test", "aws_secret_access_key": "not-a-secret"}


def find_minio() -> str | None:
    """Return the program that the environment names, if any."""
    return os.environ.get("UNANIMITY_TEST_MINIO")


class MinioServer(WatchedServer):
    """One server. Settings are environment variables of MinIO."""

    def __init__(self, **settings: str) -> None:
        """Choose a folder and ports."""
        super().__init__("minio")
        self.settings = settings
        self._console_port = free_port()

    @property
    def url(self) -> str:
        """The endpoint."""
        return f"http://127.0.0.1:{self.port}"

    def _command(self) -> list[str]:
        program = find_minio()
        assert program is not None, "UNANIMITY_TEST_MINIO is not set"
        variables = {
            "HOME": str(self.folder),
            "MINIO_ROOT_USER": LOGIN["aws_access_key_id"],
            "MINIO_ROOT_PASSWORD": LOGIN["aws_secret_access_key"],
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
            "MINIO_CALLHOME_ENABLE": "off",
            "MINIO_CI_CD": "1",
            **self.settings,
        }
        addresses = [f"--address=127.0.0.1:{self.port}"]
        addresses += [f"--console-address=127.0.0.1:{self._console_port}"]
        environment = [f"{name}={value}" for name, value in variables.items()]
        return ["env", *environment, program, "server", *addresses, str(self.folder / "data")]

    def _answers(self) -> bool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"{self.url}/minio/health/cluster", timeout=30):
                return True
        except OSError:
            return False
