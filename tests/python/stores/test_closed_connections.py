"""Reads succeed after the server has closed a store's idle connections, as at a restart."""

from contextlib import suppress

import pytest

from unanimity import MySqlStore, StoreError
from waiting import until

NOT_RETRIED = pytest.mark.xfail(
    strict=True,
    raises=pytest.RaisesExc(StoreError, match="cannot list the prepared transactions"),
    reason="a connection that was used in the last second is not checked, and a list has no retry",
)


@pytest.mark.parametrize(
    "read",
    [
        pytest.param(lambda store: store.fetch("SELECT 1 FROM DUAL WHERE FALSE"), id="fetch"),
        pytest.param(MySqlStore.list_prepared_transactions, id="list", marks=NOT_RETRIED),
    ],
)
async def test_a_mysql_store_replaces_closed_connections(mariadb, make_service, read):
    database = mariadb.create_database()
    store = MySqlStore(mariadb.url(database))

    def sessions():
        query = f"SELECT id FROM information_schema.processlist WHERE db = '{database}'"
        return {id for (id,) in mariadb.query("", query)}

    async with make_service({"rows": store}):
        # In a single round, a pause of this process could hide the fault.
        for _ in range(5):
            assert await read(store) == []
            killed = sessions()
            assert killed
            for id in killed:
                # The store may have closed the connection first.
                with suppress(RuntimeError):
                    mariadb.query("", f"KILL {id}")
            await until(lambda killed=killed: killed.isdisjoint(sessions()))
