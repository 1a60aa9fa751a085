"""Temporary PostgreSQL and ZooKeeper servers on loopback, for original_interface.py."""

from __future__ import annotations

import os
import pwd
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

POSTGRES_VERSIONS = Path("/usr/lib/postgresql")
ZOOKEEPER_JAR = Path(os.environ.get("ZOOKEEPER_JAR", "/usr/share/java/zookeeper.jar"))


def postgres_programs() -> Path | None:
    """Find the folder of the server's programs, which Debian does not put on the PATH."""
    found = shutil.which("initdb") or max(POSTGRES_VERSIONS.glob("*/bin/initdb"), default=None)
    return None if found is None else Path(found).resolve().parent


def require_servers() -> None:
    """Exit with the command that installs the missing servers, if there are any."""
    installed = {
        "postgresql": postgres_programs() is not None,
        "zookeeper": ZOOKEEPER_JAR.exists(),
        "default-jre-headless": shutil.which("java") is not None,
    }
    if missing := " ".join(name for name, is_there in installed.items() if not is_there):
        sys.exit(f"A server is missing. On Debian or Ubuntu:\n    sudo apt-get install {missing}")


def free_ports(count: int) -> list[int]:
    """Find unused ports on this machine."""
    with ExitStack() as stack:
        servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
        return [stack.enter_context(server).getsockname()[1] for server in servers]


@contextmanager
def postgres() -> Iterator[str]:
    """Run a server with default settings, and yield its URL."""
    programs = postgres_programs()
    password = secrets.token_hex(16)
    with tempfile.TemporaryDirectory(prefix="postgres-") as folder:
        options: dict[str, Any] = {"cwd": folder}
        Path(folder, "password").write_text(password)
        if os.geteuid() == 0:
            # PostgreSQL does not run as root.
            user = pwd.getpwnam("nobody")
            options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
            for path in (folder, f"{folder}/password"):
                os.chown(path, user.pw_uid, user.pw_gid)
        create = [f"{programs}/initdb", "-Ddata", "-Umemory_os", "-EUTF8", "--locale=C"]
        create += ["--auth=scram-sha-256", "--pwfile=password", "--no-sync"]
        subprocess.run(create, check=True, stdout=subprocess.DEVNULL, **options)
        (port,) = free_ports(1)
        address = ["-h127.0.0.1", f"-p{port}"]
        command = [f"{programs}/postgres", "-Ddata", f"-k{folder}", *address]
        probe = [f"{programs}/pg_isready", "--quiet", *address]
        with running(command, lambda: subprocess.call(probe) == 0, signal.SIGINT, **options):
            yield f"postgresql://memory_os:{password}@127.0.0.1:{port}/postgres"


@contextmanager
def zookeeper() -> Iterator[str]:
    """Run a single server, and yield its address."""
    (port,) = free_ports(1)

    def is_ready() -> bool:
        try:
            with socket.create_connection(("127.0.0.1", port), 1) as connection:
                connection.sendall(b"srvr")
                return connection.recv(64).startswith(b"Zookeeper version")
        except OSError:
            return False

    with tempfile.TemporaryDirectory(prefix="zookeeper-") as folder:
        Path(folder, "zoo.cfg").write_text(
            f"dataDir={folder}\nclientPortAddress=127.0.0.1\nclientPort={port}\n"
            "tickTime=1000\nadmin.enableServer=false\n"
        )
        command = ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp", str(ZOOKEEPER_JAR)]
        command += ["org.apache.zookeeper.server.ZooKeeperServerMain", f"{folder}/zoo.cfg"]
        with running(command, is_ready, signal.SIGKILL, cwd=folder):
            yield f"127.0.0.1:{port}"


@contextmanager
def running(
    command: list[str], is_ready: Callable[[], bool], stop: signal.Signals, **options: Any
) -> Iterator[None]:
    """Start a server, wait until it is ready, and stop it at the end of the block."""
    log = Path(options["cwd"], "log")
    with log.open("w") as file:
        server = subprocess.Popen(command, stdout=file, stderr=file, **options)
    try:
        deadline = time.monotonic() + 120
        while not is_ready():
            if server.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{command[0]} did not start:\n{log.read_text()}")
            time.sleep(0.1)
        yield
    finally:
        server.send_signal(stop)
        server.wait()
