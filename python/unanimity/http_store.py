"""A client for a store in another process, and the web application that serves such a store.

    stores = {"orders": HttpStore("http://127.0.0.1:8000/orders", name="orders", token=TOKEN)}

    app = store_app(SqliteStore("orders.db"), token=TOKEN)      # remote: uvicorn orders:app

The decision is made in this process. The other process only hosts the store. Invariants: if there
is no response, the outcome is unknown and the method raises; a retried request has the same
idempotency key.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import http.client
import os
import ssl
import time
from typing import Any, TypeVar
from urllib.parse import SplitResult, unquote, urlsplit

from ._base.timeouts import delays
from ._engine import without_secrets
from ._exceptions import ConfigError, StoreError
from ._runtime.threads import Threads
from ._stores import (
    AbortResult,
    CommitResult,
    IStorageStore,
    OperationRequest,
    OperationResult,
    PrepareRequest,
    PrepareResult,
)
from ._stores.answers import with_failure
from ._stores.http_app import StoreApp, store_app
from ._stores.http_connections import Connections
from ._stores.http_protocol import (
    KEY_HEADER,
    checked_tokens,
    from_wire,
    key_of,
    prepare_body,
    read_answer,
    step_body,
    to_wire,
)

__all__ = ["HttpStore", "StoreApp", "store_app"]

_Answer = TypeVar("_Answer")
_BACKOFF_SECONDS = 0.05
_BACKOFF_SECONDS_MAX = 1.0
# Statuses from proxies and other intermediaries. 500 is not retried: it means that the store
# raised.
_RETRIED = (429, 502, 503, 504)

_REJECTED = ("rejected", None, None, None, None)


class HttpStore(IStorageStore):
    """A client for a store that another process serves with `store_app`.

    `url` is the address of that application. `token` is sent as a bearer token. Alternatively, put
    a user name and password in the URL to use HTTP Basic authentication, for example with a proxy.
    You cannot combine such a URL with `token`. For an https URL, `context` customizes TLS.

    A request that gets no response is retried with exponential back-off, for up to
    `timeout_seconds`. If the request belongs to a transaction or a saga step that times out sooner,
    the retries stop at that time. At most `max_connections` requests run concurrently, and the
    others wait in FIFO order.

    Examples:
        >>> from unanimity.http_store import HttpStore
        >>> service = CoordinationService({"search": HttpStore("http://localhost:8000/store")},
        ...                               journal="memory:")
    """

    _numbers_operations = True

    def __init__(
        self,
        url: str,
        name: str = "http",
        *,
        token: str | None = None,
        timeout_seconds: float = 30.0,
        max_connections: int = 8,
        context: ssl.SSLContext | None = None,
    ) -> None:
        """Create the store. It connects on first use. `context` customizes TLS for https."""
        parts = _address(url)
        host = f"[{parts.hostname}]" if ":" in str(parts.hostname) else str(parts.hostname)
        authority = host if parts.port is None else f"{host}:{parts.port}"
        if max_connections < 1 or timeout_seconds <= 0:
            raise ConfigError("max_connections and timeout_seconds must be positive")
        self.store_name = name
        self._path = parts.path.rstrip("/")
        # The query string may contain a proxy's API key, so it is sent but never displayed.
        self._query = f"?{parts.query}" if parts.query else ""
        self._url = without_secrets(f"{parts.scheme}://{authority}{self._path}")
        self._host, self._port = str(parts.hostname), parts.port
        self._context = context
        if parts.scheme == "https" and context is None:
            self._context = ssl.create_default_context()
        self._timeout = timeout_seconds
        self._headers: dict[str, str | bytes] = {"content-type": "application/json"}
        authorization = _authorization(parts, next(iter(checked_tokens(token)), None))
        if authorization is not None:
            self._headers["authorization"] = authorization
        self._max_connections = max_connections
        self._threads: Threads | None = None
        self._connections = Connections(self._host, self._port, self._context)
        self._process = os.getpid()

    async def prepare_transaction(self, request: PrepareRequest) -> PrepareResult:
        """Send a transaction's operations to the remote store to prepare, and return its vote.

        The vote says whether the store can commit the operations. Raises `StoreError` if the remote
        store does not respond.
        """
        return await self._call("prepare", prepare_body(request), request.timeout_seconds)

    async def commit_transaction(self, transaction_id: str) -> CommitResult:
        """Ask the remote store to commit the changes that it has prepared for this transaction id.

        Raises `StoreError` if the remote store does not respond.
        """
        return await self._call("commit", {"transaction_id": transaction_id})

    async def abort_transaction(self, transaction_id: str) -> AbortResult:
        """Ask the remote store to discard the changes that it has prepared for this transaction.

        Raises `StoreError` if the remote store does not respond.
        """
        return await self._call("abort", {"transaction_id": transaction_id})

    async def list_prepared_transactions(self) -> list[str]:
        """List the ids of the transactions that the remote store has prepared but not finished.

        Returns an empty list if the remote store does not implement this method.
        """
        return await self._call("list", {})

    async def execute_operation(self, request: OperationRequest) -> OperationResult:
        """Ask the remote store to execute one operation, such as a saga step, immediately.

        Raises `StoreError` if the remote store does not respond.
        """
        return await self._call("execute", step_body(request, undo=False), request.timeout_seconds)

    async def compensate_operation(self, request: OperationRequest) -> OperationResult:
        """Ask the remote store to undo a saga step, because the saga is being rolled back.

        Raises `StoreError` if the remote store does not respond.
        """
        body = step_body(request, undo=True)
        return await self._call("compensate", body, request.timeout_seconds)

    async def _clear_native(self, transactions: list[tuple[str, list[str]]]) -> None:
        """Like `forget_transactions`, with the operation ids that a built-in store needs."""
        ended = [{"transaction_id": id, "operation_ids": steps} for id, steps in transactions]
        await self._call("forget", {"transactions": ended})

    async def close(self) -> None:
        """Close this client's connections, without aborting any prepared transactions."""
        threads, self._threads = self._threads, None
        if threads is not None and self._process == os.getpid():
            threads.shutdown(wait=False, cancel_futures=True)
            self._connections.close()

    def _executor(self) -> Threads:
        """Return the thread pool. A forked process creates its own, with new connections."""
        if self._threads is None or self._process != os.getpid():
            self._threads = Threads(self._max_connections, "unanimity-http")
            self._connections = Connections(self._host, self._port, self._context)
            self._process = os.getpid()
        return self._threads

    async def _call(
        self, method: str, body: dict[str, Any], seconds: float | None = None
    ) -> _Answer:
        limit = self._timeout if seconds is None else min(seconds, self._timeout)
        call = functools.partial(self._call_until, method, body, time.monotonic() + limit)
        answer: _Answer = await asyncio.get_running_loop().run_in_executor(self._executor(), call)
        return answer

    def _call_until(self, method: str, body: dict[str, Any], deadline: float) -> Any:
        """Send a request, retrying until there is a response or the deadline has passed."""
        try:
            encoded = to_wire(body)
        except ValueError as error:
            return self._rejection(method, f"the operations cannot be sent as JSON: {error}")
        key, pauses, error_text = (
            key_of(method, body),
            delays(_BACKOFF_SECONDS, _BACKOFF_SECONDS_MAX),
            ("timed out before the request was sent"),
        )
        while (remaining := deadline - time.monotonic()) > 0:
            try:
                status, text = self._send(method, encoded, key, remaining)
            except (OSError, http.client.HTTPException) as error:
                error_text = f"{type(error).__name__}: {error}"
            else:
                if status == 200:
                    return self._read(method, text)
                error_text = f"HTTP {status}: {text[:200].decode(errors='replace')}"
                if method == "forget" and status in (400, 404, 405, 501):
                    # The method is optional, and a server in another language may lack its path.
                    return None
                if status == 501:
                    # The remote store does not implement the method.
                    return [] if method == "list" else self._rejection(method, error_text)
                if status not in _RETRIED:
                    break
            remaining = deadline - time.monotonic()
            if remaining <= (pause := next(pauses)):
                break
            time.sleep(pause)
        raise StoreError(
            f"the outcome of {method} in the store '{self.store_name}' at {self._url} is not "
            f"known: {error_text}",
            store=self.store_name,
            code="store.unknown",
            retryable=True,
            hint=(
                "check that the store's process is running, and that both sides use the same token"
            ),
        )

    def _send(self, method: str, body: bytes, key: str, seconds: float) -> tuple[int, bytes]:
        headers = {**self._headers, KEY_HEADER: key}
        target = f"{self._path}/{method}{self._query}"
        response = self._connections.post(target, body, headers, seconds)
        return response.status, response.body

    def _read(self, method: str, text: bytes) -> Any:
        try:
            return read_answer(method, self.store_name, from_wire(text))
        except (LookupError, TypeError, ValueError) as error:
            raise StoreError(
                f"{self._url}/{method} returned an invalid response: {text[:200]!r}",
                store=self.store_name,
                code="store.unknown",
                hint="check that a `store_app` is running at this address",
            ) from error

    def _rejection(self, method: str, reason: str) -> Any:
        """Return a rejection, for a request that definitely had no effect."""
        if method == "prepare":
            return with_failure(PrepareResult(self.store_name, "ABORT", reason), _REJECTED)
        if method in ("execute", "compensate"):
            failed = OperationResult(self.store_name, "FAILED", None, reason, retryable=False)
            return with_failure(failed, _REJECTED)
        raise StoreError(reason, store=self.store_name, code="store.unknown")

    def __repr__(self) -> str:
        return f"HttpStore({self._url!r}, name={self.store_name!r})"


def _address(url: object) -> SplitResult:
    """Parse the URL. Errors never include it, because it may contain a password."""
    expected = "expected http://host:port/path or https://..."
    if not isinstance(url, str):
        raise ConfigError(f"url must be a str, got {type(url).__name__}; {expected}")
    try:
        parts = urlsplit(url.strip())
        host, _ = parts.hostname, parts.port
    except ValueError:
        raise ConfigError(f"url has an invalid host or port; {expected}") from None
    if parts.scheme not in ("http", "https"):
        raise ConfigError(f"url must start with http:// or https://; {expected}")
    if not host:
        raise ConfigError(f"url has no host; {expected}")
    return parts


def _authorization(parts: SplitResult, token: bytes | None) -> bytes | None:
    """Return the Authorization header, from the token or from the credentials in the URL."""
    if parts.username is None and parts.password is None:
        return None if token is None else b"Bearer " + token
    if token is not None:
        raise ConfigError(
            "token and credentials in the url are mutually exclusive; use only one of them"
        )
    pair = f"{unquote(parts.username or '')}:{unquote(parts.password or '')}"
    return b"Basic " + base64.b64encode(pair.encode())
