"""Imitates a rented database: an ordinary role with few connections, and a pooler's other users."""

from __future__ import annotations

from contextlib import ExitStack

import psycopg

from servers.postgres_cluster import PostgresCluster

# Everything that a client can leave in a session. The pooler and BEGIN set the excluded names.
LEFT_IN_SESSION = """
    SELECT name || ' = ' || setting FROM pg_settings WHERE setting <> reset_val
        AND source = 'session' AND name NOT IN (
            'application_name', 'client_encoding', 'transaction_isolation', 'transaction_read_only')
    UNION ALL SELECT statement FROM pg_prepared_statements
    UNION ALL SELECT pg_listening_channels()
    UNION ALL SELECT 'an advisory lock' FROM pg_locks
        WHERE locktype = 'advisory' AND pid = pg_backend_pid()
"""


class RentedDatabase:
    """A new database, and a role of the same name that owns it."""

    def __init__(self, server: PostgresCluster, connections: int = -1) -> None:
        self.server = server
        self.name = server.create_database()
        server.query(self.name, f"CREATE ROLE {self.name} LOGIN CONNECTION LIMIT {connections}")
        server.query(self.name, f"ALTER DATABASE {self.name} OWNER TO {self.name}")
        self.dsn = f"postgresql://{self.name}@127.0.0.1:{server.port}/{self.name}"

    def query(self, text: str) -> list[list[str]]:
        """Run statements as the role, without using one of its connections."""
        return self.server.query(self.name, f"SET ROLE {self.name}; {text}")

    def limit(self, connections: int) -> None:
        """Change the limit, which affects only new connections."""
        self.server.query(self.name, f"ALTER ROLE {self.name} CONNECTION LIMIT {connections}")

    def backends(self, condition: str = "true") -> set[str]:
        """Return the process ids of the role's connections."""
        text = f"SELECT pid FROM pg_stat_activity WHERE usename = '{self.name}' AND {condition}"
        return {pid for (pid,) in self.server.query(self.name, text)}


def left_in_pool(dsn: str, size: int) -> list[str]:
    """Return the state that clients have left in any session of a pooler in transaction mode."""
    with ExitStack() as stack:
        # Each open transaction occupies another session.
        clients = [stack.enter_context(psycopg.connect(dsn)) for _ in range(size)]
        return [row[0] for client in clients for row in client.execute(LEFT_IN_SESSION)]
