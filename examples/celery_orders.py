"""Orders in PostgreSQL, and a Celery task that is guaranteed to follow each order.

    export DATABASE=postgresql://app@localhost/shop BROKER=redis://localhost:6379/0
    celery --workdir examples --app celery_orders worker
    python examples/celery_orders.py 7 8 9

Orders are accepted even while the broker is down, and their tasks are sent when it is back. The
workers also run the service that sends the tasks, which creates its tables on first start. ORDERS
names the folder (default: ./orders).
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import psycopg
from celery import Celery

from unanimity import TransactionAborted
from unanimity.contrib.celery import TaskStore, attempt_id, send_after_commit, serve_in_workers
from unanimity.sync import CoordinationService, FileStore, PostgresStore

DATABASE = os.environ.get("DATABASE", "postgresql://localhost/postgres")
folder = Path(os.environ.get("ORDERS", "orders")).resolve()
folder.mkdir(parents=True, exist_ok=True)

app = Celery("celery_orders", broker=os.environ.get("BROKER", "redis://localhost:6379/0"))
stores = {
    "rows": PostgresStore(DATABASE, serves_outbox=True),
    "receipts": FileStore(folder / "receipts"),
    "tasks": TaskStore(app),
}
service = CoordinationService(stores, journal=folder / "journal.db")
serve_in_workers(service)


@app.task(
    bind=True,
    acks_late=True,
    reject_on_worker_lost=True,
    autoretry_for=(TransactionAborted,),
    retry_backoff=True,
)
def send_receipt(self: Any, number: int) -> None:
    """Change the row and the receipt once, however often the task is delivered."""
    update = "UPDATE orders SET receipts = receipts + 1 WHERE number = $1"
    with service.transaction(coordination_id=attempt_id(self)) as tx:
        tx.on("rows").execute(update, [number], key=str(number))
        tx.on("receipts").put(f"{number}.txt", "Thank you for your order.\n")


def order(connection: psycopg.Connection[Any], number: int) -> None:
    """Place an order; this needs neither the broker nor the service."""
    with connection.transaction():
        connection.execute("INSERT INTO orders VALUES (%s)", [number])
        send_after_commit(connection, send_receipt.s(number))


if __name__ == "__main__":
    with psycopg.connect(DATABASE, autocommit=True) as connection:
        connection.execute(
            "CREATE TABLE IF NOT EXISTS orders (number INT PRIMARY KEY, receipts INT DEFAULT 0)"
        )
        for number in sys.argv[1:]:
            order(connection, int(number))
            print(f"order {number} is taken", flush=True)
