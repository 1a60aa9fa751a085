"""Credentials in an address are sent, and the documented permissions are sufficient."""

from __future__ import annotations

import asyncio
import re
import socket
from pathlib import Path

import pytest

from servers.mariadb_server import MariaDbServer, find_mariadb
from servers.nats_server import NatsServer, find_nats
from servers.redis_server import RedisServer, find_redis
from suite import ROOT, SUPPORT
from unanimity import CoordinationService, EventBusError, NatsEventBus, UnanimityError
from unanimity.stores import MemoryStore, MySqlStore, RedisStore

PAGE = ROOT / "docs/operate/connecting.md"
NATS_LOGIN = SUPPORT / "nats_login"
# The user of both logins.
NATS_USER = "UAUBMK3QBXVINAJVOXNTAWKHA6R54OIFNUD2HR4A653AWIGWKJUAP6MK"


class _Guarded(NatsServer):
    """A NATS server that requires authentication."""

    def __init__(self, *login: str) -> None:
        self._login = login
        super().__init__()

    def _command(self) -> list[str]:
        return [*super()._command(), *self._login]

    def _answers(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.port), 1) as connection:
                return connection.recv(4096).startswith(b"INFO")
        except OSError:
            return False


@pytest.mark.skipif(find_nats() is None, reason="nats-server is not installed")
@pytest.mark.parametrize(
    ("login", "sent"),
    [
        (["--auth", "s3cret/1"], "s3cret%2F1"),
        (["--user", "app", "--pass", "s3cret/1"], "app:s3cret%2F1"),
    ],
)
def test_nats_is_sent_the_login_of_the_url(login: list[str], sent: str) -> None:
    async def scenario(url: str) -> None:
        async with NatsEventBus(url) as bus:
            await bus.publish_event({"type": "ORDER_PAID"})

    with _Guarded(*login) as server:
        asyncio.run(scenario(server.url.replace("//", f"//{sent}@")))


@pytest.mark.skipif(find_nats() is None, reason="nats-server is not installed")
def test_nats_accepts_a_credentials_file_or_an_nkey(tmp_path: Path) -> None:
    credentials = NATS_LOGIN / "app.creds"
    seed = re.search(r"^SU\w+$", credentials.read_text(), re.MULTILINE)
    assert seed is not None
    (tmp_path / "seed.nk").write_text(f"{seed[0]}\n")
    (tmp_path / "nkey.conf").write_text(f"authorization: {{users: [{{nkey: {NATS_USER}}}]}}\n")

    async def publish(url: str) -> None:
        async with NatsEventBus(url) as bus:
            await bus.publish_event({"type": "ORDER_PAID"})

    cases = [
        (NATS_LOGIN / "server.conf", f"credentials={credentials}"),
        (tmp_path / "nkey.conf", f"nkey={tmp_path}/seed.nk"),
    ]
    for configuration, setting in cases:
        with _Guarded("-c", str(configuration)) as server:
            asyncio.run(publish(f"{server.url}?{setting}"))
            with pytest.raises(EventBusError, match="authorization violation"):
                asyncio.run(publish(server.url))


@pytest.mark.skipif(find_mariadb() is None, reason="MariaDB is not installed")
def test_a_mariadb_user_logs_in_by_ed25519(mariadb: MariaDbServer) -> None:
    database = mariadb.create_database()
    mariadb.query(
        database,
        "INSTALL SONAME 'auth_ed25519';"
        "CREATE USER modern IDENTIFIED VIA ed25519 USING PASSWORD('pw');"
        f"GRANT ALL ON {database}.* TO modern",
    )
    url = f"mysql://modern:pw@127.0.0.1:{mariadb.port}/{database}"

    async def scenario() -> None:
        store = MySqlStore(url)
        assert [dict(row) for row in await store.fetch("SELECT 1 AS one")] == [{"one": 1}]
        await store.close()

    asyncio.run(scenario())


@pytest.mark.skipif(find_redis() is None, reason="redis-server is not installed")
def test_the_rights_that_the_manual_lists_are_enough_for_redis() -> None:
    listed = re.search(r"^    ACL SETUSER app on >password (.*)$", PAGE.read_text(), re.MULTILINE)
    assert listed is not None
    rights = listed[1].split()

    async def scenario(url: str) -> None:
        sessions = RedisStore(url, "sessions", prefix="app:")
        stores = {"sessions": sessions, "cache": MemoryStore("cache")}
        async with (
            CoordinationService(stores, journal="memory:") as service,
            service.transaction(timeout_seconds=30) as tx,
        ):
            tx.add("sessions", "put", key="a", value="here", ttl_seconds=60)
            tx.add("cache", "put", key="a", value="here")

    with RedisServer() as server:
        server.ask("ACL", "SETUSER", "app", "on", ">pw", *rights)
        asyncio.run(scenario(server.url(3).replace("//", "//app:pw@")))
        # Each permission is required, and the error names the missing one.
        for right in rights:
            if right.startswith("+@") or right == "~app:*":
                continue
            server.ask("ACL", "SETUSER", "app", "reset", "on", ">pw", *rights)
            taken = ["resetkeys", "~app:*"] if right[0] == "~" else [f"-{right[1:]}"]
            server.ask("ACL", "SETUSER", "app", *taken)
            with pytest.raises(UnanimityError, match=re.escape(f"SETUSER app {right}")):
                asyncio.run(scenario(server.url(3).replace("//", "//app:pw@")))


def test_the_manual_lists_the_right_to_wait_for_the_disk_of_redis() -> None:
    listed = re.findall(r"^    ACL SETUSER app (.*)$", PAGE.read_text(), re.MULTILINE)
    assert "+waitaof" in listed[-1].split()

    async def level(url: str) -> str:
        store = RedisStore(url, "sessions", prefix="app:")
        try:
            return (await store.durability()).level
        finally:
            await store.close()

    with RedisServer("--appendfsync", "everysec") as server:
        # Before Redis 7.2, even ACL SETUSER does not know the command.
        can_wait = bool(server.ask("COMMAND", "INFO", "WAITAOF"))
        for rights in listed if can_wait else listed[:-1]:
            server.ask("ACL", "SETUSER", "app", *rights.split())
        found = asyncio.run(level(server.url().replace("//", "//app:password@")))
        assert found == ("waited" if can_wait else "unknown")
