"""A WSGI application for gunicorn, which moves money between two databases.

`GET /ID/ACCOUNT/AMOUNT` responds with the worker's process id once the transfer has committed. The
new balance is computed in Python, so a lock that fails to exclude another worker loses money.
"""

from __future__ import annotations

import os

from unanimity.stores import PostgresStore
from unanimity.sync import CoordinationService

# With --preload, the master creates this object, and each worker starts its own copy.
service = CoordinationService.from_config(
    "config.yaml",
    {
        name: PostgresStore(os.environ[name.upper()], name=name, max_connections=3)
        for name in ("east", "west")
    },
)


def transfer(id: str, account: str, amount: int) -> None:
    with service.transaction(coordination_id=id) as tx:
        for name in ("east", "west"):
            tx.lock(name, account)
        for name, change in (("east", -amount), ("west", amount)):
            read = "SELECT balance FROM accounts WHERE id = $1"
            (row,) = service.stores[name].fetch(read, [account])
            write = "UPDATE accounts SET balance = $2 WHERE id = $1"
            tx.on(name).execute(write, [account, row["balance"] + change], key=account)
            note = "INSERT INTO transfers VALUES ($1, $2)"
            tx.on(name).execute(note, [id, amount], key=account)


def application(environ, start_response):
    id, account, amount = environ["PATH_INFO"].strip("/").split("/")
    transfer(id, account, int(amount))
    body = str(os.getpid()).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
