"""Posts alerts to a URL one at a time, from a thread that runs while the queue is not empty.

Invariants: `put` never blocks; each alert is either delivered, or counted as dropped and logged;
redirects are not followed, so a signature or token reaches only the configured URL; a forked child
does not send its parent's alerts.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import random
import threading
import time
import urllib.error
import urllib.request
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from http.client import HTTPException
from typing import TYPE_CHECKING, Any

from .._base.log import logger
from .alerting import ALERT_LOGGER

if TYPE_CHECKING:
    from .._base.secrets import Secrets

_log = logger(ALERT_LOGGER)
_RETRYABLE_STATUSES = frozenset({408, 425, 429})


@dataclass(frozen=True)
class Retries:
    """The retry policy: the number of attempts, and the back-off between them."""

    attempts: int
    base_seconds: float
    max_seconds: float

    def wait(self, tries: int, requested: float | None, jitter: float) -> float:
        """Return the delay after `tries` attempts. `jitter` is between 0 and 1.

        The delay doubles with each attempt, up to the maximum. Jitter reduces it by up to half, so
        that many senders do not retry at the same moment. A delay that the receiver requests is a
        lower bound.
        """
        grown = min(self.max_seconds, self.base_seconds * 2.0 ** min(tries - 1, 60))
        return min(max(grown * (0.5 + jitter / 2), requested or 0.0), self.max_seconds)


@dataclass(frozen=True)
class Receiver:
    """The webhook's URL and credentials."""

    url: str = field(repr=False)
    origin: str
    headers: dict[str, str] = field(repr=False)
    secrets: Secrets | None = field(repr=False)
    timeout_seconds: float

    def post(self, delivery_id: str, body: bytes) -> None:
        """Send one body. Raises _DeliveryFailed if the receiver does not accept it."""
        headers = {
            **self.headers,
            "Content-Type": "application/json",
            "User-Agent": "unanimity",
            "X-Unanimity-Delivery": delivery_id,
        }
        if self.secrets is not None:
            signed = signature(self.secrets.all(), int(time.time()), body)
            headers["X-Unanimity-Signature"] = signed
        request = urllib.request.Request(self.url, body, headers, method="POST")
        try:
            # Since Python 3.12, an opener keeps the CA certificates that it was created with.
            opener = urllib.request.build_opener(_NoRedirects)
            with opener.open(request, timeout=self.timeout_seconds):
                return
        except urllib.error.HTTPError as error:
            with error:
                requested = _seconds(error.headers.get("Retry-After"))
            message = f"the server responded with status {error.code}"
            raise _DeliveryFailed(
                message, error.code >= 500 or error.code in _RETRYABLE_STATUSES, requested
            ) from None
        except (OSError, HTTPException) as error:
            reason = error.reason if isinstance(error, urllib.error.URLError) else error
            raise _DeliveryFailed(f"{type(reason).__name__}: {reason}", True, None) from None


class _DeliveryFailed(Exception):
    def __init__(self, message: str, is_retryable: bool, requested_seconds: float | None) -> None:
        super().__init__(message)
        self.is_retryable = is_retryable
        self.requested_seconds = requested_seconds


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *arguments: Any, **keywords: Any) -> None:
        return None


def signature(secrets: Iterable[bytes], seconds: int, body: bytes) -> str:
    """Sign a body and a timestamp: `t=<Unix time>,v1=<hex HMAC-SHA256 of "<t>.<body>">`.

    There is one `v1` per secret, so the receiver needs to know only one of the secrets.
    """
    signed = b"%d." % seconds + body
    marks = (hmac.new(secret, signed, hashlib.sha256).hexdigest() for secret in secrets)
    return ",".join([f"t={seconds}", *(f"v1={mark}" for mark in marks)])


def _seconds(header: str | None) -> float | None:
    """Parse a Retry-After header. Returns None unless it is a number of seconds."""
    return float(header) if header is not None and header.isascii() and header.isdigit() else None


@dataclass(frozen=True)
class _Body:
    delivery_id: str
    message: str
    """The description to log if the alert is dropped."""
    body: bytes


class Delivery:
    """The alert queue and the thread that drains it."""

    def __init__(self, receiver: Receiver, retries: Retries, queue_max: int) -> None:
        """Start with an empty queue."""
        self._receiver = receiver
        self._retries = retries
        self._queue_max = queue_max
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._waiting: deque[_Body] = deque()
        self._is_running = False
        # The deadline set by `close`, or None while the queue is open.
        self._close_deadline: float | None = None
        self.delivered = 0
        self.dropped = 0

    def put(self, delivery_id: str, message: str, body: Any) -> None:
        """Queue a body, starting the thread if necessary. Drops the body if the queue is full."""
        if self._pid != os.getpid():
            self._reset()
        # Values that are not JSON serializable are sent as strings.
        encoded = json.dumps(body, default=str).encode()
        with self._changed:
            if self._close_deadline is not None:
                return self._drop(message, "the alerting service is closed")
            if len(self._waiting) >= self._queue_max:
                return self._drop(message, f"the queue is full ({self._queue_max} alerts)")
            self._waiting.append(_Body(delivery_id, message, encoded))
            if not self._is_running:
                # Use a daemon thread, so that a hung receiver does not keep the program alive.
                threading.Thread(target=self._run, name="unanimity-alerts", daemon=True).start()
                self._is_running = True

    def close(self, timeout_seconds: float) -> bool:
        """Drain the queue within a timeout, and return whether everything was sent."""
        with self._changed:
            dropped_before = self.dropped
            if self._close_deadline is None:
                self._close_deadline = time.monotonic() + timeout_seconds
            self._changed.notify_all()
            ends_at = self._close_deadline
            self._changed.wait_for(
                lambda: not self._is_running, max(0.0, ends_at - time.monotonic())
            )
            for body in self._waiting:
                self._drop(
                    body.message, "the alerting service was closed before the alert could be sent"
                )
            self._waiting.clear()
            return self.dropped == dropped_before

    def _drop(self, message: str, why: str) -> None:
        self.dropped += 1
        _log.error("%s: alert was not sent to %s: %s", message, self._receiver.origin, why)

    def _run(self) -> None:
        """Send until the queue is empty. A body stays at the head while it is being sent."""
        while True:
            with self._changed:
                if not self._waiting:
                    self._is_running = False
                    self._changed.notify_all()
                    return
                body = self._waiting[0]
            failure = self._deliver(body)
            with self._changed:
                if not self._waiting or self._waiting[0] is not body:
                    # The queue was closed during the send, and this body was already counted as
                    # dropped.
                    continue
                self._waiting.popleft()
                if failure is None:
                    self.delivered += 1
                else:
                    self._drop(body.message, failure)

    def _deliver(self, body: _Body) -> str | None:
        """Send one body, with retries. Returns the error if delivery fails permanently."""
        tries = 0
        while True:
            tries += 1
            # After `close`, make only one more attempt.
            is_last = tries >= self._retries.attempts or self._close_deadline is not None
            try:
                self._receiver.post(body.delivery_id, body.body)
                return None
            except _DeliveryFailed as refused:
                failure = f"{refused} (attempts: {tries})"
                if not refused.is_retryable or is_last:
                    return failure
                wait = self._retries.wait(tries, refused.requested_seconds, random.random())
            except Exception as error:  # A bug must not end the thread silently.
                return f"{type(error).__name__}: {error}"
            _log.info(
                "%s: delivery to %s failed and will be retried: %s",
                body.message,
                self._receiver.origin,
                failure,
            )
            with self._changed:
                self._changed.wait_for(lambda: self._close_deadline is not None, wait)
