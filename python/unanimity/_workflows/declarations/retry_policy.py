"""`Backoff` and `RetryAfter`, with which a step declares its retry delays."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from math import isfinite

from ..._base.error_groups import members_of
from ..._base.module_names import keep_module_name
from ..._exceptions import ConfigError


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and isfinite(value)


@dataclass(frozen=True)
class Backoff:
    """The delays between the attempts of a step: exponential back-off with jitter.

    The first delay is at most `first_seconds`. That bound is multiplied by `factor` after each
    failure, up to `max_seconds`. Each actual delay is chosen at random, between 50% and 100% of the
    bound. With the defaults, the first three delays are 0.5 to 1, 1 to 2, and 2 to 4 seconds.

    Examples:
        >>> from unanimity import durable
        >>> @durable.step(max_retries=8, backoff=durable.Backoff(first_seconds=2, max_seconds=300))
        ... async def embed(text: str) -> list[float]: ...
    """

    first_seconds: float = 1.0
    factor: float = 2.0
    max_seconds: float = 60.0

    def __post_init__(self) -> None:
        for name, least in (("first_seconds", 0), ("factor", 1), ("max_seconds", 0)):
            value = getattr(self, name)
            if not _is_number(value) or value < least:
                raise ConfigError(f"{name} must be a number of at least {least}, got {value!r}")
        if self.max_seconds < self.first_seconds:
            raise ConfigError(
                f"max_seconds must be at least first_seconds ({self.first_seconds!r}), "
                f"got {self.max_seconds!r}"
            )


DEFAULT_BACKOFF = Backoff()


class RetryAfter(Exception):
    """Raise this in a step to have it called again after a delay, without using up a retry.

    Examples:
        >>> from unanimity import durable
        >>> responses = [429, 200]
        >>> @durable.step(max_retries=0)
        ... async def fetch() -> int:
        ...     status = responses.pop(0)
        ...     if status == 429:
        ...         raise durable.RetryAfter(0.1)
        ...     return status
        >>> @durable.workflow
        ... async def report() -> int:
        ...     return await fetch()
        >>> service = memory_service(workflows=[report])
        >>> run = await service.start_workflow(report)
        >>> await run.result()
        200
    """

    def __init__(self, seconds: float | timedelta) -> None:
        """Set the minimum delay. A negative one, from a time that has passed, counts as zero."""
        if isinstance(seconds, timedelta):
            seconds = seconds.total_seconds()
        if not _is_number(seconds):
            raise TypeError(f"seconds must be a finite number or a timedelta, got {seconds!r}")
        super().__init__(seconds)
        self.seconds = max(0.0, seconds)

    def __str__(self) -> str:
        return f"retry after {self.seconds:g} s"


def requested_delay(error: BaseException) -> float | None:
    """Return the delay of a `RetryAfter`, or the longest one in a group. None if there is none."""
    return max((it.seconds for it in members_of(error) if isinstance(it, RetryAfter)), default=None)


keep_module_name(__name__)
