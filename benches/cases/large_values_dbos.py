"""The workflows of `large_workflows` in DBOS, with the server's default compression and with lz4.

Runs in the peers' environment, without the package.
"""

from __future__ import annotations

import importlib
from functools import partial
from typing import Any

from large_workflows import JOBS
from measure import Case, Row, main, run_callers
from payloads import check

# The default size of our journal's pool.
_CONNECTIONS = 3


async def measure(name: str, compression: str, case: Case) -> Row:
    """Each caller calls the workflow, and waits for its result."""
    dbos: Any = importlib.import_module("dbos").DBOS
    job = JOBS[name](dbos.step(), dbos.workflow())
    with importlib.import_module("psycopg").connect(case.databases[0]) as connection:
        database = connection.info.dbname
        connection.execute(
            f"ALTER DATABASE {database} SET default_toast_compression = {compression}"
        )

    async def operation(_: int) -> None:
        check(await job.workflow(job.argument), job.result)

    config = {
        "name": "bench-large",
        "system_database_url": case.databases[0].replace("postgresql://", "postgresql+psycopg://"),
        "sys_db_pool_size": _CONNECTIONS,
        "log_level": "ERROR",
    }
    dbos(config=config)
    dbos.launch()
    row = await run_callers(case, operation)
    dbos.destroy()
    return row


if __name__ == "__main__":
    main(
        {
            f"{peer}, {name}": partial(measure, name, compression)
            for name in JOBS
            for peer, compression in {"DBOS": "pglz", "DBOS with lz4": "lz4"}.items()
        }
    )
