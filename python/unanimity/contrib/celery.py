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
from uuid import NAMESPACE_URL, uuid4, uuid5

from celery import signals
from kombu import serialization
from kombu.entity import Exchange, Queue
from kombu.exceptions import EncodeError

from .. import sync
from .._coordination.internals import TransactionInternals
from .._coordination.transactions.block import Transaction
from .._engine import values_from_json, values_to_json
from .._exceptions import ConfigError, InvalidUse, Permanent
from .._runtime.blocking import Blocking
from .._runtime.loop_thread import is_loop_running_here
from .._service.blocking import connection_for_outbox
from .._service.running import start_patiently
from .._stores import OperationRequest
from .._stores.participant import Participant
from .._stores.sql.outbox import write_intent
from .._types import CoordinationRequest, CoordinationType
from .._values.capture import snapshot
from ._celery_messages import Overlay, name_of, publish, render

__all__ = ["TaskStore", "attempt_id", "send_after_commit", "serve_in_workers", "task_request"]

_TIMEOUT_SECONDS = 300
# The engine ignores this field when it compares a repeated request. Earlier releases ignore it too,
# and send the task from the other fields.
_RENDERED = "unanimity.rendered"
_serialize: Any = serialization.dumps
_deserialize: Any = serialization.loads
# The broker may be unavailable for days.
_RETRIES = 2_000_000_000
# These options are objects of the caller's process, or else the engine replaces them.
_LOCAL_OPTIONS = ("producer", "result_cls", "retry", "retry_policy", "task_type")


class TaskStore(Participant):
    """A store with one operation, "send", which sends a task to a Celery application's broker.

    Add this store to your service, and send tasks with `send_after_commit`. You need not call the
    methods that the store inherits from `Participant`. A sent task cannot be rolled back, so the
    store does not implement the methods of two-phase commit, such as `prepare_transaction`.

    Examples:
        >>> from celery import Celery
        >>> from unanimity.contrib.celery import TaskStore
        >>> rows = PostgresStore("postgresql://app@localhost/shop", serves_outbox=True)
        >>> stores = {"rows": rows, "tasks": TaskStore(Celery(broker="redis://localhost"))}
        >>> service = CoordinationService(stores, journal="memory:")
    """

    _starts_without_stores = False

    def __init__(self, app: Any, name: str = "tasks") -> None:
        """Use the Celery application `app`. The broker is not contacted until the first task."""
        super().__init__(name)
        self._app = app
        self.operation("send")(self._send)

    def _send(self, request: OperationRequest) -> None:
        task = request.operation
        try:
            if _RENDERED in task:
                return publish(self._app, task[_RENDERED])
            # An earlier release has written it. The engine retries with back-off, not Celery.
            options = {**task["options"], "retry": False}
            self._app.send_task(task["task"], task["args"], task["kwargs"], **options)
        except (EncodeError, TypeError) as error:
            raise Permanent(f"task {task['task']} cannot be sent: {error}") from error


def task_request(signature: Any, store: str = "tasks") -> CoordinationRequest:
    """Create a `CoordinationRequest` that sends a Celery task.

    In async code, use this instead of `send_after_commit`.

    Pass the request to the `outbox` method of your database's store, as in
    `await rows.outbox(connection, request)`. The task is then sent if the connection's open
    transaction commits.

    `signature` is a single task with its arguments and options, such as `send_receipt.s(7)` or
    `send_receipt.s(7).set(queue="mails")`. `store` is the name of the `TaskStore` in the service.

    Examples:
        >>> from celery import Celery
        >>> from unanimity.contrib.celery import task_request
        >>> app = Celery(broker="redis://localhost")
        >>> task_request(app.signature("shop.send_receipt", (7,))).participating_stores
        ['tasks']
    """
    operation = _operation(signature, store, str(uuid4()))
    options = operation["options"]
    if isinstance(seconds := options.get("expires"), (int, float)):
        # Count from now, rather than from when the broker receives the task.
        options["expires"] = datetime.now(timezone.utc) + timedelta(seconds=seconds)
    if options.get("expires") and (seconds := options.pop("countdown", None)):
        # Otherwise a late send could make the task expire before it is due.
        options["eta"] = datetime.now(timezone.utc) + timedelta(seconds=seconds)
    id, kind = f"send-{options['task_id']}", CoordinationType.EVENTUAL_CONSISTENCY
    return CoordinationRequest(id, kind, [store], [operation], _TIMEOUT_SECONDS, "eventual")


def _operation(signature: Any, store: str, default_id: str) -> dict[str, Any]:
    """Return the operation that sends a task. The same call returns an equal operation."""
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
    # The caller may send this signature again.
    signature = signature.clone()
    task_id = signature.options["task_id"] = signature.options.get("task_id") or default_id
    name, args, kwargs, options, message = _message_of(signature)
    options["task_id"] = task_id
    serializer = options.get("serializer") or signature.app.conf.task_serializer
    args, kwargs = _as_received(name, [list(args or ()), dict(kwargs or {})], serializer)
    operation = {
        "store": store,
        "type": "send",
        # Each task has a separate key, so that tasks do not wait for each other.
        "key": task_id,
        "max_retries": _RETRIES,
        "task": name,
        "args": args,
        "kwargs": kwargs,
        "options": options,
        _RENDERED: message,
    }
    return snapshot(operation)


def _message_of(signature: Any) -> tuple[str, Any, Any, dict[str, Any], Any]:
    """Return what `apply_async` passes to `send_task`, and the message that this builds."""
    app = signature.app
    sent: list[tuple[str, Any, Any, dict[str, Any], Any]] = []

    def note(name: str, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        given = {
            key: name_of(app, it) if isinstance(it, (Queue, Exchange)) else it
            for key, it in options.items()
            # An explicit None overrides the task's default.
            if key not in _LOCAL_OPTIONS and (it is not None or key in signature.options)
        }
        if (parent := app.current_worker_task) is not None:
            given.setdefault("parent_id", parent.request.id)
            given.setdefault("root_id", parent.request.root_id or parent.request.id)
        messages = render(app, name, args, kwargs, options)
        sent.extend((name, args, kwargs, given, it) for it in messages)
        return app.AsyncResult(options["task_id"])

    if (task := app.tasks.get(signature.task)) is None:
        note(signature.task, signature.args, signature.kwargs, **signature.options)
    elif not hasattr(task, "_get_app"):
        raise ConfigError("this version of Celery is not supported; install Celery 5")
    else:
        # `copy` would return the registered task itself.
        stand_in = object.__new__(type(task))
        overlay = Overlay(app, send_task=note, conf=Overlay(app.conf, task_always_eager=False))
        vars(stand_in).update(vars(task), _get_app=lambda: overlay)
        stand_in.apply_async(signature.args, signature.kwargs, **signature.options)
    if len(sent) != 1:
        raise InvalidUse(
            f"apply_async() of the task {signature.task} has sent {len(sent)} messages instead of "
            "one; pass a plain task that calls it"
        )
    return sent[0]


def _as_received(name: str, arguments: list[Any], serializer: str) -> list[Any]:
    """Return the arguments as a worker would receive them. Raises if they cannot be stored so."""
    content_type, encoding, body = _serialize(arguments, serializer=serializer)
    received = _deserialize(body, content_type, encoding, accept=[content_type])
    stored = values_from_json(values_to_json(received, f"the arguments of {name}"))
    if not _has_same_classes(received, stored):
        raise InvalidUse(
            f"the arguments of the task {name} would lose their classes in the outbox; pass ids "
            "or plain data instead of objects"
        )
    return list(received)


def _has_same_classes(one: Any, other: Any) -> bool:
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return all(map(_has_same_classes, one.values(), map(other.get, one)))
    return not isinstance(one, (list, tuple)) or all(map(_has_same_classes, one, other))


def send_after_commit(connection: Any, signature: Any, store: str = "tasks") -> Any:
    """Send a Celery task once your database transaction commits, and never if it rolls back.

    `connection` is your own synchronous connection to a SQLite, PostgreSQL or MySQL database, such
    as a SQLAlchemy session, a driver's connection or the alias of a Django database. The call
    writes the task to that database's outbox, a table of requests that start once your transaction
    has committed. To deliver the task, a service needs a `TaskStore`, and a store for that database
    with `serves_outbox=True`. `signature` is the task with its arguments, such as
    `send_receipt.s(7)`, and `store` is the name of the `TaskStore` in the service. Returns Celery's
    AsyncResult.

    In a `service.transaction` block whose `coordination_type` is `SAGA_ORCHESTRATION`, you can pass
    the block's `tx` as `connection`. Sending the task then becomes a step of that saga, and needs
    no outbox. It runs after the operations that you have already added to `tx`.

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
    position = f"unanimity:{request.coordination_id}:{len(request.operations)}"
    operation = _operation(signature, store, str(uuid5(NAMESPACE_URL, position)))
    tx.add(**operation)
    return signature.app.AsyncResult(operation["options"]["task_id"])


class _Outbox:
    async def write(self, connection: Any, request: CoordinationRequest) -> None:
        await write_intent(connection, request)


_OUTBOX = Blocking.wrap(_Outbox())


def attempt_id(task: Any) -> str:
    """Return an id for the current attempt of a Celery task, to use as a `coordination_id`.

    Declare the task with `bind=True`, and pass its `self` as `task`.

    If a task is redelivered because its worker died before acknowledging it, the id is the same, so
    its changes are not applied twice. Each retry of the task gets a new id.

    Examples:
        >>> from unanimity.contrib.celery import attempt_id
        >>> def send_receipt(self, service, number):       # a task
        ...     with service.transaction(coordination_id=attempt_id(self)) as tx:
        ...         tx.on("receipts").put(f"{number}.txt", "Thank you")
    """
    request = task.request
    # A replacement inherits the id of its task, and a direct call has none.
    nesting = getattr(request, "replaced_task_nesting", 0)
    replacement = f"-replacement-{nesting}" if nesting else ""
    return f"{request.id or uuid4()}{replacement}-attempt-{request.retries}"


def serve_in_workers(service: sync.CoordinationService) -> None:
    """Start `service` in every process in which a Celery worker runs tasks.

    This works with all of Celery's pools. Call this function in the module that defines the Celery
    application. If a database is unavailable when a worker starts, the service keeps trying in the
    background.

    Examples:
        >>> from unanimity import sync
        >>> from unanimity.contrib.celery import serve_in_workers
        >>> serve_in_workers(sync.CoordinationService({}, journal="memory:"))
    """
    if not isinstance(service, sync.CoordinationService):
        raise TypeError("service must be a unanimity.sync.CoordinationService")
    starting = []

    def start(**_: Any) -> None:
        starting.append(service._wait_for("start", lambda: start_patiently(service._async)))

    def start_unless_forking(sender: Any, **_: Any) -> None:
        from celery.concurrency.prefork import TaskPool

        if not isinstance(sender.pool, TaskPool):
            start()

    signals.worker_process_init.connect(start, weak=False)
    signals.worker_ready.connect(start_unless_forking, weak=False)


def _allow_late_stores(**_: Any) -> None:
    """Celery only logs the error of a `start()` in this signal, and nothing would repeat it."""
    TaskStore._starts_without_stores = True


signals.worker_process_init.connect(_allow_late_stores)
