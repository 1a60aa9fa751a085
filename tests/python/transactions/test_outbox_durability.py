"""A request in PostgreSQL's outbox is on disk before it can run. `test_power_cuts` has SQLite."""

import psycopg

from unanimity import CoordinationService, MemoryStore, PostgresStore
from waiting import until


async def test_a_request_makes_only_its_own_commit_synchronous(postgres):
    dsn, cache = postgres.dsn(postgres.create_database()), MemoryStore()
    rows = PostgresStore(dsn, serves_outbox=True)
    async with CoordinationService({"rows": rows, "cache": cache}, journal="memory:"):
        await until(lambda: rows.fetch("SELECT 1 FROM pg_class WHERE relname = 'unanimity_outbox'"))
        with psycopg.connect(dsn, options="-c synchronous_commit=off") as own:
            # The application needs no privilege but INSERT.
            role = f"writer_{own.info.backend_pid}"
            own.execute(f"CREATE ROLE {role}; GRANT INSERT ON unanimity_outbox TO {role}")
            own.execute(f"SET ROLE {role}")
            own.commit()
            with own.transaction():
                async with rows.after_commit(own, "order") as later:
                    later.on(cache).put("key", 1)
                assert own.execute("SHOW synchronous_commit").fetchone() == ("on",)
            assert own.execute("SHOW synchronous_commit").fetchone() == ("off",)
        await until(lambda: cache.get("key"))
