"""Lets Celery build a task's message without a broker, and publishes that message later."""

from __future__ import annotations

from contextlib import nullcontext
from functools import cache
from types import SimpleNamespace
from typing import Any

from kombu import entity, serialization
from kombu.entity import Exchange

from .._exceptions import InvalidUse

_serialize: Any = serialization.dumps


class Overlay:
    """An object with some of its attributes replaced."""

    def __init__(self, original: Any, **replaced: Any) -> None:
        vars(self).update(replaced, _original=original)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)


class _Recorder:
    """Takes the place of kombu's producer."""

    connection = SimpleNamespace(_reraise_as_library_errors=nullcontext)

    def __init__(self) -> None:
        self.messages: list[dict[str, Any]] = []

    def publish(self, body: Any, *, serializer: str, declare: Any, **options: Any) -> None:
        content_type, encoding, content = _serialize(body, serializer=serializer)
        # The engine retries with back-off.
        options |= {"retry": False, "retry_policy": None}
        options |= {"content_type": content_type, "content_encoding": encoding}
        options["exchange"] = getattr(options["exchange"], "name", options["exchange"])
        queues = [it.as_dict(recurse=True) for it in declare or ()]
        self.messages.append({"format": 1, "body": content, "queues": queues, "options": options})

    def publish_event(self, type: str, fields: dict[str, Any], *_: Any, **__: Any) -> None:
        self.messages[-1]["event"] = [type, fields]


@cache
def _without_properties(kind: type) -> type:
    return type(kind.__name__, (kind,), {"backend": None, "conf": None})


def render(app: Any, name: str, args: Any, kwargs: Any, options: dict[str, Any]) -> list[Any]:
    """Call the application's `send_task`, and return the messages that it would have published."""
    recorder = _Recorder()
    kind: type = type(app)
    stand_in: Any = object.__new__(_without_properties(kind))
    replaced = {
        # A result backend would connect to its server, which may be down.
        "backend": Overlay(app.backend, on_task_call=lambda *_: None),
        "conf": Overlay(app.conf, task_always_eager=False),
        "producer_or_acquire": lambda *_: nullcontext(recorder),
        "amqp": app.amqp,
        "AsyncResult": app.AsyncResult,
    }
    vars(stand_in).update(vars(app), **replaced)
    events = SimpleNamespace(publish=recorder.publish_event)
    options = {**options, "producer": recorder, "event_dispatcher": events}
    stand_in.send_task(name, args, kwargs, **options)
    return recorder.messages


def _queue(fields: dict[str, Any]) -> Any:
    untyped: Any = entity

    def with_exchange(of: dict[str, Any]) -> dict[str, Any]:
        return {**of, "exchange": of["exchange"] and untyped.Exchange(**of["exchange"])}

    bindings = [untyped.binding(**with_exchange(it)) for it in fields["bindings"]]
    return untyped.Queue(**{**with_exchange(fields), "bindings": bindings})


def publish(app: Any, message: dict[str, Any]) -> None:
    """Send a result of `render` to the application's broker."""
    queues = [_queue(it) for it in message["queues"]]
    with app.producer_or_acquire() as producer, producer.connection._reraise_as_library_errors():
        producer.publish(message["body"], declare=queues, **message["options"])
        if "event" in message:
            app.events.Dispatcher(enabled=False).publish(*message["event"], producer)


def name_of(app: Any, target: Any) -> str:
    """Return the name by which an earlier release finds a queue or an exchange."""
    name = str(getattr(target, "alias", None) or target.name)
    # Routing adds other queues to `app.amqp.queues`, which the sending process does not have.
    configured = app.amqp.Queues(app.conf.task_queues).values()
    if (
        isinstance(target, Exchange)
        or any(it.name == name for it in configured)
        or name in app.amqp.queues.aliases
    ):
        return name
    routes = {getattr(target.exchange, "name", ""), target.routing_key}
    if target.alias or target.queue_arguments or not routes <= {"", name}:
        raise InvalidUse(
            f"the queue '{name}' has its own exchange or arguments, which the outbox cannot store; "
            "add it to the application's task_queues"
        )
    return name
