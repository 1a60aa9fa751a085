"""The options and labels of a run: their validation, and their form in the run's request."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

from ..._base.arguments import checked_text
from ..._engine import KEYS_PREFIX
from ..._exceptions import ConfigError, InvalidRequest, InvalidUse, UnanimityError
from .queues import Queue, check_queue_use, digest_of_key, micros_of

_YEAR_MAX = 9998
_PRIORITY_MAX = 2**31 - 1


@dataclass(frozen=True)
class RunOptions:
    """What a workflow's decorator and its `options()` say about its runs."""

    queue: Queue | None = None
    key: str | None = None
    debounce_seconds: float | timedelta | None = None
    debounce_max_seconds: float | timedelta | None = None
    replaces: bool = False
    priority: int = 0
    start_at: datetime | None = None
    held: tuple[list[str], ...] = ()
    """The queue and key of each slot that an ancestor holds."""
    is_remote: bool = False
    """Whether the first process with the workflow's definition must complete the options."""
    timeout_seconds: float | timedelta | None = None
    joins: bool = False
    is_timeout_chosen: bool = False
    """Whether the timeout is from `options()`, so that the worker's definition keeps it."""

    def check(self, name: str, parameters: frozenset[str]) -> None:
        """Validate the arguments of the decorator."""
        check_queue_use(name, parameters, self.queue, self.key)
        for option, value in {"replace": self.replaces, "join": self.joins}.items():
            if type(value) is not bool:
                raise ConfigError(f"{option} of {name}() must be True or False, got {value!r}")
        if self.joins and (self.replaces or self.debounce_seconds is not None):
            raise ConfigError(
                f"join of {name}() cannot be combined with debounce_seconds or replace, because a "
                "new run cannot both join an earlier run and supersede it; remove one of them"
            )
        self._succession(name)
        self.timeout(name)
        if self.key is None and self.queue is not None and self.queue.max_per_key is not None:
            raise ConfigError(
                f"the queue '{self.queue.name}' has max_per_key, so {name}() needs a key; name one "
                "of its parameters with key=..."
            )

    def timeout(self, name: str, error: type[UnanimityError] = ConfigError) -> int | None:
        """Validate the timeout, and return it in microseconds."""
        if self.timeout_seconds is None:
            return None
        micros = micros_of(self.timeout_seconds, f"timeout_seconds of {name}()", error)
        if self.debounce_seconds and micros <= micros_of(self.debounce_seconds, "debounce_seconds"):
            raise error(
                f"timeout_seconds of {name}() includes its debounce_seconds, so it must be "
                f"greater, got {self.timeout_seconds!r} and {self.debounce_seconds!r}"
            )
        return micros

    def _succession(self, name: str) -> dict[str, Any] | None:
        delay, longest = (
            None if (it := getattr(self, field)) is None else micros_of(it, f"{field} of {name}()")
            for field in ("debounce_seconds", "debounce_max_seconds")
        )
        if longest is not None and (delay is None or delay > longest):
            raise ConfigError(
                f"debounce_max_seconds of {name}() needs a debounce_seconds that is not greater, "
                f"got {self.debounce_max_seconds!r} and {self.debounce_seconds!r}"
            )
        if delay is None and not self.replaces:
            return {"joins": True} if self.joins else None
        return {"debounce": delay, "debounce_max": longest, "replaces": self.replaces}

    def without_succession(self) -> RunOptions:
        """Return the options of a run that ignores the other runs of its key."""
        return replace(
            self, debounce_seconds=None, debounce_max_seconds=None, replaces=False, joins=False
        )

    @property
    def sharing(self) -> str | None:
        """Why another run may do the work of a start, as a phrase; None if that cannot happen."""
        if self.joins:
            return "has join=True"
        return None if self.debounce_seconds is None else "is debounced"

    def keyed_queue(self, name: str) -> str | None:
        """Return the queue in which a run must keep its place among those of its key."""
        if self.joins:
            return KEYS_PREFIX + name
        return self.queue.name if self.queue and self.key and not self._succession(name) else None

    def with_start(self, priority: int | None, start_at: datetime | None) -> RunOptions:
        """Add the arguments of `options()`."""
        if priority is not None and (type(priority) is not int or abs(priority) > _PRIORITY_MAX):
            raise InvalidRequest(f"priority must be a 32-bit integer, got {priority!r}")
        is_aware = isinstance(start_at, datetime) and start_at.utcoffset() is not None
        if start_at is not None and not is_aware:
            raise InvalidRequest(
                "start_at must be a datetime with a time zone, such as datetime.now(timezone.utc), "
                f"got {start_at!r}"
            )
        if start_at is not None and (start_at.year > _YEAR_MAX or self.sharing):
            raise InvalidRequest(
                f"start_at must be in the year {_YEAR_MAX} or earlier, and cannot be combined with "
                f"debounce_seconds or join, got {start_at!r}"
            )
        priority = self.priority if priority is None else priority
        return replace(self, priority=priority, start_at=start_at or self.start_at)

    def _digest(self, name: str, arguments: dict[str, Any]) -> str:
        if self.key is not None:
            return digest_of_key(name, self.key, arguments)
        # Without a key, all runs of a debounced workflow compete with each other.
        return "" if self._succession(name) is None else "all"

    def _limits_per_key(self, name: str) -> dict[str, int]:
        limits = {} if self._succession(name) is None else {KEYS_PREFIX + name: 1}
        if self.queue is not None and self.queue.max_per_key is not None:
            limits[self.queue.name] = self.queue.max_per_key
        return limits

    def for_child(self, name: str, arguments: dict[str, Any], parent: str | None) -> RunOptions:
        """Add the slots from the parent's recorded options. Rejects a child that cannot begin."""
        if self.sharing:
            raise InvalidUse(
                f"{name}() {self.sharing}, so it cannot be a child workflow; start it with "
                "tx.start_workflow(...) in a durable.transaction()"
            )
        held = [] if parent is None else json.loads(parent).get("held", [])
        for queue, limit in self._limits_per_key(name).items():
            if held.count([queue, self._digest(name, arguments)]) >= limit:
                where = "" if queue.startswith(KEYS_PREFIX) else f" in the queue '{queue}'"
                raise InvalidUse(
                    f"the child {name}() could never begin, because its ancestors hold every slot "
                    f"of its key{where}; give it another key or queue"
                )
        return replace(self, held=tuple(held))

    def recorded(self, name: str, arguments: dict[str, Any]) -> str | None:
        """Return the options of a run with these arguments as JSON, or None if it has none."""
        if self is NO_OPTIONS:
            return None
        key = self._digest(name, arguments)
        options = {
            "queue": self.queue and self.queue._for_engine(),
            "succession": self._succession(name),
            "key": key,
            "key_parameter": self.key,
            "priority": self.priority,
            "start_at": self.start_at and round(self.start_at.timestamp() * 1e6),
            "timeout": self.timeout(name),
            "is_default_timeout": self.timeout_seconds is not None and not self.is_timeout_chosen,
            "held": [*self.held, *([queue, key] for queue in self._limits_per_key(name))],
            "is_remote": self.is_remote,
        }
        given = {field: value for field, value in options.items() if value}
        return json.dumps(given) if given else None


NO_OPTIONS = RunOptions()


def check_step_queue(name: str, queue: Queue, key: str | None, of_run: str | None) -> None:
    """Reject a step that its queue could never admit. `of_run` has the run's recorded options."""
    run = {} if of_run is None else json.loads(of_run)
    is_own = run.get("queue", {}).get("name") == queue.name
    key = key or run.get("key")
    if (is_own and queue._most_here is not None) or [queue.name, key] in run.get("held", []):
        raise InvalidUse(
            f"{name}() would wait for a slot in the queue '{queue.name}' while its run or an "
            "ancestor holds one; use separate queues for workflows and their steps"
        )
    if key is None and queue.max_per_key is not None:
        raise InvalidUse(
            f"the queue '{queue.name}' has max_per_key, so {name}() needs a key; name a parameter "
            "of the step or of its workflow with key=..."
        )


# ---- labels --------------------------------------------------------------------------------------

_LABELS_MAX = 16
_LABEL_NAME_MAX = 64
_LABEL_VALUE_MAX = 400


def checked_labels(labels: object) -> dict[str, str]:
    """Return a copy of valid labels, or raise `InvalidRequest`."""
    if not isinstance(labels, Mapping):
        raise InvalidRequest(f"labels must be a dict of strings, got {labels!r}")
    if len(labels) > _LABELS_MAX:
        raise InvalidRequest(f"a run can have at most {_LABELS_MAX} labels, got {len(labels)}")
    for name, value in labels.items():
        _check_label(
            checked_text(name, "the name of a label", None), "the name of a label", _LABEL_NAME_MAX
        )
        if not isinstance(value, str):
            raise InvalidRequest(
                f"the label '{name}' must be a string, got {value!r}; convert it with str()"
            )
        _check_label(value, f"the label '{name}'", _LABEL_VALUE_MAX)
    return dict(labels)


def _check_label(text: str, what: str, length_max: int) -> None:
    if len(text) > length_max:
        raise InvalidRequest(f"{what} must have at most {length_max} characters, got {len(text)}")
    if "\0" in text or text != text.encode(errors="replace").decode():
        raise InvalidRequest(f"{what} must not contain NUL or a lone surrogate, got {text!r}")
