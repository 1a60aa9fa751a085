"""Counts the work of a PostgreSQL server, without what timers cause."""

from collections import Counter

import psycopg

from servers.postgres_cluster import PostgresCluster

HEARTBEATS = ("UPDATE bus_sessions", "UPDATE lock_sessions", "INSERT INTO journal_instances")
# The statements that append only to the inbox of a run, or to the tail of a queue.
MESSAGES = ("WITH run_records AS", "SELECT ARRAY(SELECT unanimity_journal_append_to_queue")
WORDS = ("bus_publish", "bus_turn", "UPDATE bus_sessions", "count(pg_notify", *MESSAGES)


def counting_server():
    """A server for one test module, on which neither autovacuum nor another test writes."""
    return PostgresCluster(shared_preload_libraries="pg_stat_statements", autovacuum="off")


def on_server(server):
    """Count the commits without heartbeats, the statements, and those with each of the `WORDS`."""
    with psycopg.connect(server.dsn(), autocommit=True) as admin:
        admin.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        rows = admin.execute("SELECT query, calls FROM pg_stat_statements").fetchall()
        commits = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int"
        counts = Counter(commits=admin.execute(commits).fetchone()[0])
    for query, calls in rows:
        if query.startswith(HEARTBEATS):
            counts["commits"] -= calls
        # The settings for a query on a shared connection are sent together with it.
        is_setting = query.startswith("SELECT set_config")
        if not (is_setting or "pg_stat_statements" in query or "pg_current_snapshot" in query):
            counts.update({"statements": calls, **{it: calls for it in WORDS if it in query}})
    return counts
