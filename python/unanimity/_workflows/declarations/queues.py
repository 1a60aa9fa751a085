"""`Queue`: the declaration of a queue, and the keys that divide it."""

from __future__ import annotations

import json
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from hashlib import sha256
from typing import Any

from ..._base.arguments import brief
from ..._base.module_names import keep_module_name
from ..._exceptions import ConfigError, InvalidRequest, UnanimityError
from ..._values.tags import untagged

_NAME_MAX = 64
_COUNT_MAX = 10**9
_SECONDS_MAX = 100 * 365 * 86_400


@dataclass(frozen=True)
class Queue:
    """Limits how many runs or steps work at a time, across all processes that share the journal.

    Pass the queue as `queue=` to `workflow` or `step`. Its limits are:

    - `max_running`: how many runs or steps may work at a time.
    - `max_per_key`: how many with the same key, such as a tenant, may have begun and not finished.
    - `max_per_process`: how many may work in one process. The rest go to other processes.
    - `max_starts`: how many may start in any period of `per_seconds`.

    If runs or steps with different keys are waiting, the queue starts one for each key in turn. A
    tenant with many waiting runs therefore does not hold up the other tenants.

    Examples:
        >>> from unanimity import durable
        >>> imports = durable.Queue("imports", max_running=50, max_per_key=2)
        >>> @durable.workflow(queue=imports, key="tenant")
        ... async def ingest(tenant: str, file: str) -> str:
        ...     return f"{tenant}/{file}"
        >>> service = memory_service(workflows=[ingest])
        >>> run = await service.start_workflow(ingest, "acme", "a.pdf")
        >>> await run.result()
        'acme/a.pdf'
    """

    name: str
    _: KW_ONLY
    max_running: int | None = None
    max_per_key: int | None = None
    max_starts: int | None = None
    per_seconds: float | timedelta | None = None
    max_per_process: int | None = None

    def __post_init__(self) -> None:
        name = self.name
        is_valid = isinstance(name, str) and 1 <= len(name) <= _NAME_MAX and name.isprintable()
        if not is_valid or name.startswith("unanimity."):
            raise ConfigError(
                f"the name of a queue must be a string of 1 to {_NAME_MAX} printable characters "
                f"that does not start with 'unanimity.', got {brief(name)}"
            )
        for limit in ("max_running", "max_per_key", "max_starts", "max_per_process"):
            value = getattr(self, limit)
            if value is not None and (type(value) is not int or not 1 <= value <= _COUNT_MAX):
                raise ConfigError(
                    f"{limit} of the queue '{name}' must be an integer from 1 to {_COUNT_MAX:,}, "
                    f"or None for no limit, got {value!r}"
                )
        if (self.max_starts is None) != (self.per_seconds is None):
            raise ConfigError(
                f"the queue '{name}' needs both max_starts and per_seconds for a rate limit, as in "
                "max_starts=100, per_seconds=60"
            )
        self._for_engine()

    def _for_engine(self) -> dict[str, Any]:
        limits: dict[str, Any] = {"max_running": self.max_running, "max_per_key": self.max_per_key}
        if self.max_per_process is not None:
            limits["max_per_process"] = self.max_per_process
        if self.per_seconds is not None:
            window = micros_of(self.per_seconds, f"per_seconds of the queue '{self.name}'")
            limits["rate"] = {"starts": self.max_starts, "micros": window}
        return {"name": self.name, "limits": limits}

    @property
    def _most_here(self) -> int | None:
        """How many can be working in one process, or None if there is no limit."""
        return min(filter(None, (self.max_running, self.max_per_process)), default=None)

    def _json(self) -> str:
        return json.dumps(self._for_engine())


def micros_of(time: object, what: str, error: type[UnanimityError] = ConfigError) -> int:
    """Convert a positive duration, given in seconds or as a timedelta, to microseconds."""
    seconds = time.total_seconds() if isinstance(time, timedelta) else time
    if (
        not isinstance(seconds, (int, float))
        or isinstance(seconds, bool)
        or not 0.001 <= seconds <= _SECONDS_MAX
    ):
        raise error(
            f"{what} must be a number of seconds or a timedelta, from a millisecond to 100 years, "
            f"got {time!r}"
        )
    return round(seconds * 1e6)


def check_queue_use(name: str, parameters: frozenset[str], queue: object, key: object) -> None:
    """Validate the `queue` and the `key` in the decorator of the function `name`."""
    if queue is not None and not isinstance(queue, Queue):
        raise ConfigError(f"the queue of {name}() must be a durable.Queue, got {queue!r}")
    if key is not None and not (isinstance(key, str) and key in parameters):
        raise ConfigError(
            f"the key of {name}() must be the name of one of its parameters "
            f"({', '.join(sorted(parameters)) or 'it has none'}), got {key!r}"
        )


def _normalized(key: Any) -> Any:
    """Give equal numbers the same form."""
    if isinstance(key, (list, tuple)):
        return [_normalized(part) for part in key]
    return int(key) if isinstance(key, float) and key.is_integer() else key


def is_plain_key(record: Any) -> bool:
    """Whether a key has no fields, which the class in a worker could complete or change."""
    key = untagged(record)
    if isinstance(key, (list, tuple)):
        return all(map(is_plain_key, key))
    return not isinstance(key, dict)


def digest_of_key(name: str, key: str, arguments: dict[str, Any]) -> str:
    """Return the key of a call. Queues store only this digest, because a key may name a person."""
    if key not in arguments:
        raise InvalidRequest(f"the argument {key} of {name}() is its key; pass it in the call")
    try:
        text = json.dumps(_normalized(untagged(arguments[key])), sort_keys=True, default=str)
    except (TypeError, ValueError) as problem:
        raise InvalidRequest(
            f"the argument {key} of {name}() cannot be a key ({problem}); use a string or a number"
        ) from None
    return sha256(text.encode()).hexdigest()[:24]


keep_module_name(__name__)
