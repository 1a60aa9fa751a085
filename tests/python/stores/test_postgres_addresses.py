"""PostgreSQL with TLS, and behind a pooler.

Stores, staging areas, journals, locks, event buses and the command line take the same address.
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

from faulty.postgres_proxy import PostgresProxy
from ledger import Ledger, request
from servers.pgbouncer_server import PgBouncer, find_pgbouncer
from servers.postgres_cluster import PostgresCluster
from unanimity import (
    ConfigError,
    CoordinationService,
    LockType,
    PostgresEventBus,
    PostgresLockManager,
    UnanimityError,
)
from unanimity.cli import main
from unanimity.staged import StagedStore
from unanimity.stores import MemoryStore, PostgresStore
from waiting import until

# Require TLS and a password.
_RULES = """
hostnossl all app all reject
hostssl all app all scram-sha-256
"""
# Much faster to generate than an RSA key.
_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
_POOLED = pytest.mark.skipif(find_pgbouncer() is None, reason="pgbouncer is not installed")


@pytest.fixture(scope="module")
def secured() -> Iterator[PostgresCluster]:
    """A server that accepts the user `app` only over TLS. Its CA certificate is `ca.crt`."""
    cluster = PostgresCluster(ssl="on", ssl_cert_file="tls.crt", ssl_key_file="tls.key")
    data = cluster.folder / "data"
    sign = "x509 -req -in tls.csr -days 30 -CA ca.crt -CAkey ca.key -CAcreateserial -out tls.crt"
    for command in (
        f"req -new {_KEY} -x509 -days 30 -nodes -out ca.crt -keyout ca.key -subj /CN=authority",
        f"req -new {_KEY} -nodes -out tls.csr -keyout tls.key -subj /CN=localhost",
        sign,
    ):
        subprocess.run(["openssl", *command.split()], cwd=data, check=True, capture_output=True)
    owner = data.stat()
    for name in ("tls.crt", "tls.key"):
        subprocess.run(["chown", f"{owner.st_uid}:{owner.st_gid}", data / name], check=True)
        (data / name).chmod(0o600)
    rules = data / "pg_hba.conf"
    rules.write_text(_RULES + rules.read_text())
    with cluster:
        make = "CREATE ROLE app SUPERUSER LOGIN PASSWORD 's3cret/1'"
        cluster.query("postgres", f"SET password_encryption = 'scram-sha-256'; {make}")
        yield cluster


def address(cluster: PostgresCluster, database: str, authority: Path) -> str:
    place = f"localhost:{cluster.port}/{database}"
    return f"postgresql+asyncpg://app:s3cret/1@{place}?sslmode=verify-full&sslrootcert={authority}"


@pytest.mark.long
def test_everything_speaks_tls(
    secured: PostgresCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    database = secured.create_database()
    secured.query(database, "CREATE TABLE orders (number int)")
    dsn = address(secured, database, secured.folder / "data/ca.crt")
    asked = "SELECT count(*) > 3, bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid)"

    async def scenario() -> None:
        stores = {"rows": PostgresStore(dsn), "cache": MemoryStore("cache")}
        locks, bus = PostgresLockManager(dsn), PostgresEventBus(dsn)
        async with CoordinationService(
            stores, lock_manager=locks, event_bus=bus, journal=dsn
        ) as service:
            async with service.transaction() as tx:
                tx.add("rows", "execute", statement="INSERT INTO orders VALUES (1)")
                tx.add("cache", "put", key="order", value=1)
            # Some connections are opened in the background.
            ours = f"{asked} WHERE usename = 'app'"
            await until(lambda: secured.query("postgres", ours)[0][0] == "t")
            assert secured.query("postgres", ours)[0][1] == "t"
        await bus.close()
        await locks.close()

    asyncio.run(scenario())
    assert secured.query(database, "SELECT number FROM orders") == [["1"]]
    assert main(["doctor", "--journal", dsn]) == 0
    assert main(["status", "--journal", dsn]) == 0
    out, err = capsys.readouterr()
    assert "s3cret" not in out + err


def test_a_server_of_another_authority_is_refused_and_no_password_shown(
    secured: PostgresCluster, tmp_path: Path
) -> None:
    make = f"req {_KEY} -x509 -days 30 -nodes -out other.crt -keyout other.key -subj /CN=other"
    subprocess.run(["openssl", *make.split()], cwd=tmp_path, check=True, capture_output=True)
    dsn = address(secured, "postgres", tmp_path / "other.crt")
    with pytest.raises(UnanimityError, match="sslrootcert") as refused:
        asyncio.run(PostgresStore(dsn).fetch("SELECT 1"))
    assert "s3cret" not in str(refused.value) + repr(PostgresStore(dsn))


def rows(dsn: str) -> Any:
    async def use() -> None:
        async with CoordinationService({"rows": PostgresStore(dsn)}, journal="memory:"):
            pass

    return use()


def journal(dsn: str) -> Any:
    async def use() -> None:
        stores = {"left": Ledger("left"), "right": Ledger("right")}
        async with CoordinationService(stores, journal=dsn) as service:
            assert (await service.coordinate_transaction(request("a"))).success

    return use()


def locks(dsn: str) -> Any:
    async def use() -> None:
        async with PostgresLockManager(dsn) as manager:
            lock = await manager.acquire_lock("a", LockType.EXCLUSIVE, "me")
            assert lock.acquired

    return use()


def events(dsn: str) -> Any:
    async def use() -> None:
        async with PostgresEventBus(dsn) as bus:
            await bus.publish_event({"type": "ORDER_PAID"})

    return use()


def staging(dsn: str) -> Any:
    async def use() -> None:
        store = Values(dsn)
        service = CoordinationService({"values": store}, journal="memory:")
        async with service, service.transaction() as tx:
            tx.add("values", "put", key="a", value=1)
        assert Values.values == {"a": 1}

    return use()


class Values(StagedStore):
    """A store backed by a dict."""

    values: ClassVar[dict[str, Any]] = {}

    def read(self, key: str) -> Any:
        return self.values.get(key)

    def write(self, key: str, value: Any) -> None:
        self.values[key] = value

    def delete(self, key: str) -> None:
        self.values.pop(key, None)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("use", [rows, journal, locks, events, staging])
@pytest.mark.parametrize(
    "form",
    [
        "postgresql+psycopg://postgres:s3cret@127.0.0.1:{}/{}?pool_size=3",
        "password=s3cret port={} dbname={} user=postgres host=127.0.0.1",
    ],
)
def test_an_address_means_the_same_wherever_it_is_taken(
    form: str,
    use: Callable[[str], Any],
    postgres: PostgresCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    asyncio.run(use(form.format(postgres.port, postgres.create_database())))
    # An address mistaken for a path would have created a file with the password in its name.
    assert [path.name for path in tmp_path.iterdir() if "s3cret" in path.name] == []


@pytest.mark.parametrize("wrong", ["password=my s3cret host=db", "mysql://app:s3cret@db/shop"])
def test_an_invalid_staging_address_creates_no_file(
    wrong: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError) as refused:
        Values(wrong)
    assert "s3cret" not in str(refused.value) and list(tmp_path.iterdir()) == []


class OlderServer(PostgresProxy):
    """A proxy that reports the server's version as PostgreSQL 12."""

    def __init__(self, cluster: PostgresCluster) -> None:
        super().__init__(cluster.port)
        version = cluster.query("postgres", "SHOW server_version")[0][0].encode()
        self._versions = version, b"12" + version[2:]

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65_536):
            writer.write(data.replace(*self._versions))
        writer.close()


def test_an_older_server_is_refused_by_its_version(
    postgres: PostgresCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    with OlderServer(postgres) as server:
        dsn = f"postgresql://postgres@127.0.0.1:{server.port}/{postgres.create_database()}"
        for use in (rows, journal, locks, events):
            with pytest.raises(
                UnanimityError, match=r"PostgreSQL 12.* the oldest supported version is 13"
            ):
                asyncio.run(use(dsn))
        assert main(["doctor", "--journal", dsn]) == 1
    assert "the oldest supported version is 13" in capsys.readouterr().out


def outbox(dsn: str) -> Any:
    async def use() -> None:
        async with CoordinationService({"rows": PostgresStore(dsn, serves_outbox=True)}):
            pass

    return use()


@pytest.mark.integration
@_POOLED
@pytest.mark.parametrize(("use", "setting"), [(events, "event_bus.url"), (outbox, "serves_outbox")])
def test_components_that_need_a_session_detect_the_pool_mode(
    postgres: PostgresCluster, use: Callable[[str], Any], setting: str, tmp_path: Path, monkeypatch
) -> None:
    # The service of the outbox has the default journal.
    monkeypatch.chdir(tmp_path)
    database = postgres.create_database()
    with PgBouncer(postgres.port, connections=20) as pooler:
        with pytest.raises(UnanimityError, match=f"{setting}.*pool_mode = session"):
            asyncio.run(use(pooler.dsn(database)))
        assert pooler.query(database, "SHOW enable_seqscan").strip() == "on"
    assert postgres.query(
        database, r"SELECT count(*) FROM pg_tables WHERE schemaname = 'public'"
    ) == [["0"]]
    with PgBouncer(postgres.port, connections=20, mode="session") as pooler:
        asyncio.run(use(pooler.dsn(database)))
