"""Celery: send a task if and only if a transaction commits, even if the broker is down.

    order.save()
    send_after_commit(session, send_receipt.s(order.id))        # in the order's own transaction

The transaction also writes a request to its database's outbox. A service that serves the outbox and
has a `TaskStore` then sends the task to the broker, retrying until the broker accepts it. A task
can also be a step in one of the service's sagas. Invariant: if the transaction commits, the task is
sent at least once, always with the same id; if it rolls back, the task is never sent.
"""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from typing import Any

from kombu import serialization
from kombu.exceptions import EncodeError

from .. import sync
from .._coordination.internals import TransactionInternals
from .._coordination.transaction import Transaction
from .._exceptions import InvalidUse, Permanent
from .._runtime.blocking import Blocking
from .._runtime.loop_thread import is_loop_running_here
from .._service.blocking import connection_for_outbox
from .._stores import OperationRequest
from .._stores.outbox import write_intent
from .._stores.participant import Participant
from .._types import CoordinationRequest, CoordinationType
from .._values.capture import snapshot

__all__ = ["TaskStore", "attempt_id", "send_after_commit", "task_request"]

_TIMEOUT_SECONDS = 300
_serialize: Any = serialization.dumps
# The broker may be unavailable for days.
_RETRIES = 2_000_000_000
# The options that `@app.task` can set. `apply_async` adds them to each call, but `send_task`, which
# knows only the task's name, does not.
_TASK_OPTIONS = (
    "queue",
    "routing_key",
    "exchange",
    "priority",
    "expires",
    "serializer",
    "delivery_mode",
    "compression",
    "time_limit",
    "soft_time_limit",
    "ignore_result",
)


class TaskStore(Participant):
    """A store with one operation, "send", which sends a task to a Celery application's broker.

    Examples:
        >>> from celery import Celery
        >>> from unanimity.contrib.celery import TaskStore
        >>> rows = PostgresStore("postgresql://app@localhost/shop", serves_outbox=True)
        >>> stores = {"rows": rows, "tasks": TaskStore(Celery(broker="redis://localhost"))}
        >>> service = CoordinationService(stores, journal="memory:")
    """

    def __init__(self, app: Any, name: str = "tasks") -> None:
        """Use the Celery application `app`. The broker is not contacted until the first task."""
        super().__init__(name)
        self._app = app
        self.operation("send")(self._send)

    def _send(self, request: OperationRequest) -> None:
        task = request.operation
        try:
            # Disable Celery's retries, because the engine retries with back-off.
            self._app.send_task(
                task["task"], task["args"], task["kwargs"], **task["options"], retry=False
            )
        except (EncodeError, TypeError) as error:
            raise Permanent(f"task {task['task']} cannot be sent: {error}") from error


def task_request(signature: Any, store: str = "tasks") -> CoordinationRequest:
    """Create the request that sends a task, for use with `await store.outbox(connection, request)`.

    `signature` is a single task with its arguments and options, such as `send_receipt.s(7)` or
    `send_receipt.s(7).set(queue="mails")`. `store` is the name of the `TaskStore` in the service.

    Examples:
        >>> from celery import Celery
        >>> from unanimity.contrib.celery import task_request
        >>> app = Celery(broker="redis://localhost")
        >>> task_request(app.signature("shop.send_receipt", (7,))).participating_stores
        ['tasks']
    """
    if not hasattr(signature, "apply_async") or not hasattr(signature, "subtask_type"):
        raise TypeError(
            "signature must be a task signature, such as send_receipt.s(7), got "
            f"{type(signature).__name__}"
        )
    if signature.subtask_type is not None:
        raise InvalidUse(
            f"a {signature.subtask_type} consists of several tasks, which cannot be sent "
            "atomically; pass a single task that starts the others"
        )
    task_id = signature.freeze().id
    options = {**_options_of_task(signature), **signature.options, "task_id": task_id}
    if isinstance(seconds := options.get("expires"), (int, float)):
        # Count from now, rather than from when the broker receives the task.
        options["expires"] = datetime.now(timezone.utc) + timedelta(seconds=seconds)
    # Serialize the arguments now, so that the caller gets the error if they are invalid.
    serializer = options.get("serializer") or signature.app.conf.task_serializer
    _serialize((signature.args, signature.kwargs), serializer=serializer)
    operation = {
        "store": store,
        "type": "send",
        # Each task has a separate key, so that tasks do not wait for each other.
        "key": task_id,
        "max_retries": _RETRIES,
        "task": signature.task,
        "args": list(signature.args),
        "kwargs": dict(signature.kwargs),
        "options": options,
    }
    kind = CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(
        f"send-{task_id}", kind, [store], [snapshot(operation)], _TIMEOUT_SECONDS, "eventual"
    )


def _options_of_task(signature: Any) -> dict[str, Any]:
    """Return the options that a task was declared with, if it is registered in this program."""
    task = signature.app.tasks.get(signature.task)
    found = {name: getattr(task, name, None) for name in _TASK_OPTIONS}
    # A queue or an exchange can be a kombu object.
    return {name: getattr(one, "name", one) for name, one in found.items() if one is not None}


def send_after_commit(connection: Any, signature: Any, store: str = "tasks") -> Any:
    """Send a task as soon as the connection's open transaction commits, and only if it does.

    `connection` is anything that `SqliteStore.outbox`, `PostgresStore.outbox` or
    `MySqlStore.outbox` in `unanimity.sync` accepts. It can also be a saga, which needs no outbox:
    in a `service.transaction(coordination_type=CoordinationType.SAGA_ORCHESTRATION)` block, the
    task is sent after the operations that were added before it. For the other arguments, see
    `task_request`. Returns Celery's AsyncResult.

    Examples:
        >>> from unanimity.contrib.celery import send_after_commit
        >>> def create(session, order, send_receipt):      # a SQLAlchemy session and a task
        ...     session.add(order)
        ...     session.flush()
        ...     send_after_commit(session, send_receipt.s(order.id))
        ...     session.commit()
    """
    if isinstance(connection, (sync.Transaction, Transaction)):
        return _send_in_saga(connection, signature, store)
    if is_loop_running_here():
        raise InvalidUse(
            "send_after_commit() would block this thread's event loop; in async code, use "
            "`await store.outbox(connection, task_request(signature))` on your database's store"
        )
    request = task_request(signature, store)
    known = connection_for_outbox(connection, "send_after_commit")
    _OUTBOX._wait("write", (known, request))
    return signature.app.AsyncResult(request.operations[0]["options"]["task_id"])


def _send_in_saga(tx: sync.Transaction | Transaction, signature: Any, store: str) -> Any:
    request = TransactionInternals(tx._async if isinstance(tx, sync.Transaction) else tx).request
    if request.coordination_type is not CoordinationType.SAGA_ORCHESTRATION:
        raise InvalidUse(
            "a Celery task cannot be rolled back, so it cannot be part of a two-phase commit; "
            "pass an enlisted connection instead of the transaction, or create the transaction "
            "with coordination_type=CoordinationType.SAGA_ORCHESTRATION"
        )
    (operation,) = task_request(signature, store).operations
    tx.add(**operation)
    return signature.app.AsyncResult(operation["options"]["task_id"])


class _Outbox:
    async def write(self, connection: Any, request: CoordinationRequest) -> None:
        await write_intent(connection, request)


_OUTBOX = Blocking.wrap(_Outbox())


def attempt_id(task: Any) -> str:
    """Return an id for the current attempt of a `bind=True` task, to use as a `coordination_id`.

    If a task is redelivered because its worker died before acknowledging it, the id is the same, so
    its changes are not applied twice. Each retry of the task gets a new id.

    Examples:
        >>> from unanimity.contrib.celery import attempt_id
        >>> def send_receipt(self, service, number):       # a task
        ...     with service.transaction(coordination_id=attempt_id(self)) as tx:
        ...         tx.on("receipts").put(f"{number}.txt", "Thank you")
    """
    return f"{task.request.id}-attempt-{task.request.retries}"
