"""PostgreSQL databases for journals, in tests whose subject is not the creation of the tables."""

from __future__ import annotations

import contextlib
import io
from functools import cache

from servers.postgres_cluster import PostgresCluster
from suite import LONG
from unanimity import cli


def journal_database(server: PostgresCluster) -> str:
    """Create a database for a new journal, and return its name.

    In the gate it already has the tables, because creating them costs more than most tests. In the
    long suite it is empty.
    """
    return server.create_database() if LONG else server.create_database(template=_template(server))


def journal_dsn(server: PostgresCluster) -> str:
    """Like `journal_database`, but return the DSN."""
    return server.dsn(journal_database(server))


@cache
def _template(server: PostgresCluster) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert cli.main(["migrate", "--print-sql", "--tables", "journal"]) == 0
    name = server.create_database()
    server.query(name, output.getvalue())
    return name
