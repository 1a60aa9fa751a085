"""The alerting service that posts alerts as JSON to a URL. `webhook_delivery` sends them.

Invariants: `send_alert` never waits for the network, so it never blocks the event loop; an alert
that cannot be sent is counted and logged; messages and reprs never contain a secret or the URL's
path.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import socket
import uuid
from collections.abc import Callable, Mapping
from datetime import datetime, timezone
from types import TracebackType
from typing import Any
from urllib.parse import urlsplit

from .._base.arguments import check_synchronous
from .._base.module_names import keep_module_name
from .._base.secrets import Secrets
from .._exceptions import ConfigError
from .._runtime.cleanup import run_to_completion
from .metrics import IAlertingService
from .webhook_delivery import Delivery, Receiver, Retries

_HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+\Z")
_RESERVED_HEADERS = ("content-type", "content-length", "host", "user-agent")


class WebhookAlerting(IAlertingService):
    """An alerting service that posts alerts to a URL as JSON, in order, from a background thread.

    A 2xx response counts as success. If there is no response, or if the status is 5xx, 408, 425 or
    429, the request is retried with exponential back-off. After any other response, the alert is
    dropped and logged. The constructor raises ConfigError if an argument is invalid.

    Args:
        url: The http or https URL to post to.
        secret: If you pass a secret, each request is signed with it, and has the signature in its
            `X-Unanimity-Signature` header. `docs/operate/alerting.md` shows how to verify it.
        secret_file: The path of a file that contains the secret. You can replace the file while
            your program is running.
        token: A bearer token for the `Authorization` header.
        headers: Additional request headers.
        timeout_seconds: The timeout of each attempt.
        attempts: The maximum number of attempts for each alert.
        retry_base_seconds: The first back-off delay, which doubles with each attempt.
        retry_max_seconds: The maximum back-off delay.
        queue_size: The maximum number of queued alerts. Further alerts are dropped.
        payload: A function that converts an alert's dict to a custom body, such as
            `lambda alert: {"text": alert["message"]}` for a chat service. The dict has the keys
            "id", "severity", "title", "message", "details", "sent_at", "host" and "pid".

    Examples:
        >>> alerting = WebhookAlerting("http://localhost:9000/alerts", secret="a long secret")
        >>> service = CoordinationService({"stock": MemoryStore()}, journal="memory:",
        ...                               alerting_service=alerting)
    """

    def __init__(
        self,
        url: str,
        *,
        secret: str | bytes | None = None,
        secret_file: str | os.PathLike[str] | None = None,
        token: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout_seconds: float = 10.0,
        attempts: int = 8,
        retry_base_seconds: float = 0.5,
        retry_max_seconds: float = 60.0,
        queue_size: int = 1_000,
        payload: Callable[[dict[str, Any]], Any] | None = None,
    ) -> None:
        """Validate the arguments. No connection is opened until the first alert."""
        self._origin = _checked_url(url)
        check_synchronous(payload, "payload")
        self._payload = payload
        if payload is not None and not callable(payload):
            raise ConfigError(
                f"payload must be callable, got {type(payload).__name__}",
                hint=("pass a function that takes a dict"),
            )
        waits = Retries(
            attempts=int(_number(attempts, "attempts", 1, 1_000)),
            base_seconds=_number(retry_base_seconds, "retry_base_seconds", 0, 3_600),
            max_seconds=_number(retry_max_seconds, "retry_max_seconds", 0, 86_400),
        )
        receiver = Receiver(
            url=url,
            origin=self._origin,
            headers=_checked_headers(headers, token),
            secrets=_secrets_of(secret, secret_file),
            timeout_seconds=_number(timeout_seconds, "timeout_seconds", 0.001, 3_600),
        )
        queue_max = int(_number(queue_size, "queue_size", 1, 1_000_000))
        self._delivery = Delivery(receiver, waits, queue_max)

    @property
    def delivered(self) -> int:
        """The number of alerts that the receiver has accepted."""
        return self._delivery.delivered

    @property
    def dropped(self) -> int:
        """The number of alerts that could not be delivered or did not fit in the queue."""
        return self._delivery.dropped

    async def send_alert(
        self, severity: str, title: str, message: str, details: dict[str, Any]
    ) -> None:
        """Queue an alert to be posted to the webhook's URL, and return without waiting for that."""
        delivery_id = uuid.uuid4().hex
        alert = {
            "id": delivery_id,
            "severity": severity,
            "title": title,
            "message": message,
            "details": details,
            "sent_at": datetime.now(timezone.utc).isoformat(),
            "host": socket.gethostname(),
            "pid": os.getpid(),
        }
        body = alert if self._payload is None else self._payload(alert)
        self._delivery.put(delivery_id, f"{title}: {message}", body)

    async def close(self, timeout_seconds: float = 5.0) -> bool:
        """Wait up to `timeout_seconds` for queued alerts to be sent, then drop the rest.

        Each queued alert gets one final attempt, without back-off. Returns whether all of them were
        sent. It is safe to call this more than once.
        """
        wait = _number(timeout_seconds, "timeout_seconds", 0, 86_400)
        return await run_to_completion(asyncio.to_thread(self._delivery.close, wait))

    async def __aenter__(self) -> WebhookAlerting:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"WebhookAlerting({self._origin!r})"


def _checked_url(url: object) -> str:
    """Validate a URL, and return the part that is safe to show."""
    hint = "use https://host/path or http://host/path"
    if not isinstance(url, str):
        raise ConfigError(f"the webhook URL must be a str, got {type(url).__name__}", hint=hint)
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ConfigError("the webhook URL cannot be parsed", hint=hint) from None
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ConfigError("the webhook URL is not a valid http or https URL", hint=hint)
    if not url.isascii() or any(character <= " " or character == "\x7f" for character in url):
        raise ConfigError(
            "the webhook URL contains characters that must be escaped",
            hint=("percent-encode them, for example %20 for a space"),
        )
    if parts.username is not None or parts.password is not None:
        raise ConfigError(
            "the webhook URL contains a user name or password",
            hint=("use token= or headers= instead"),
        )
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{parts.scheme}://{host}" + ("" if port is None else f":{port}")


def _checked_headers(headers: object, token: object) -> dict[str, str]:
    given = {} if headers is None else headers
    if not isinstance(given, Mapping):
        raise ConfigError(
            f"headers must be a mapping, got {type(given).__name__}",
            hint=("pass a mapping of str to str"),
        )
    checked: dict[str, str] = {}
    for name, value in given.items():
        if not isinstance(name, str) or not _HEADER_NAME.match(name):
            raise ConfigError(
                "headers contains an invalid header name", hint="use names such as X-Team"
            )
        if name.lower() in _RESERVED_HEADERS:
            raise ConfigError(
                f"headers must not contain {name}",
                hint=("remove this header; it is set automatically"),
            )
        checked[name] = _header_value(value, f"headers[{name!r}]")
    if token is not None:
        if any(name.lower() == "authorization" for name in checked):
            raise ConfigError(
                "token cannot be used together with an Authorization header",
                hint=("pass only one of them"),
            )
        checked["Authorization"] = "Bearer " + _header_value(token, "token")
    return checked


def _header_value(value: object, name: str) -> str:
    """Validate a header value. The value never appears in a message."""
    if not isinstance(value, str) or not value.isascii() or not value.isprintable() or not value:
        raise ConfigError(
            f"{name} cannot be sent in a header",
            hint=("use a non-empty string of printable ASCII characters"),
        )
    return value


def _secrets_of(secret: object, file: str | os.PathLike[str] | None) -> Secrets | None:
    if file is not None:
        if secret is not None:
            raise ConfigError(
                "secret and secret_file are mutually exclusive", hint="pass only one of them"
            )
        return Secrets.of_file(file)
    if secret is None:
        return None
    if not isinstance(secret, (str, bytes)) or not secret:
        raise ConfigError("secret must be a non-empty str or bytes", hint="use a random string")
    return Secrets(secret.encode() if isinstance(secret, str) else secret)


def _number(value: object, name: str, least: float, most: float) -> float:
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not is_number or not math.isfinite(value) or not least <= value <= most:  # type: ignore[operator,arg-type]
        raise ConfigError(
            f"invalid value for {name}: {value!r}", hint=f"use a number from {least:g} to {most:g}"
        )
    return value  # type: ignore[return-value]


keep_module_name(__name__)
