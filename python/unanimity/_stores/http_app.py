"""Serves a store as a web application, to be called by an `HttpStore` in another process.

    app = store_app(SqliteStore("orders.db", name="orders"), token=TOKEN)

This is an ASGI application, so any ASGI server can run it: `uvicorn orders:app`. It can be mounted
in another application under any path. It is not a service, and coordinates nothing. Invariants:
concurrent duplicates of a request reach the store only once; an exception from the store results in
status 500, which means that the outcome is unknown.
"""

from __future__ import annotations

import asyncio
import hmac
import inspect
from collections import OrderedDict
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from .._base.barriers import ENTERED
from .._base.error_groups import members_of
from .._engine import ignored_field
from .._exceptions import ConfigError
from .._runtime import bridge
from . import OperationResult, PrepareResult, is_async, own_method
from .answers import is_failure
from .errors import is_permanent
from .fields import fields_of
from .http_protocol import (
    BODY_BYTES_MAX,
    METHODS,
    answer_body,
    argument_of,
    checked_tokens,
    from_wire,
    key_of,
    to_wire,
)

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_RUNNING_MAX = 1024


def store_app(store: Any, token: str | None = None, *, insecure: bool = False) -> StoreApp:
    """Create an ASGI application that serves a built-in or custom store to `HttpStore` clients.

    Requests must send `token` as their bearer token. To change the token without downtime,
    pass a string of two lines: the new token, and then `previous: OLD_TOKEN`. The
    application then accepts both tokens.

    With `insecure=True` and no token, all requests are accepted, so anyone who can reach the server
    can change the store. Without either argument, this function raises ConfigError.

    Examples:
        >>> from unanimity.http_store import store_app
        >>> app = store_app(MemoryStore("search"), token="a-long-and-random-token")
    """
    if not any(own_method(store, method) for method in METHODS.values()):
        raise ConfigError(
            f"{store!r} implements none of the store methods: {list(METHODS.values())}"
        )
    return StoreApp(store, token, insecure=insecure)


class Refusal(Exception):
    """Rejects a request with an HTTP status before it reaches the store."""

    def __init__(self, status: int, message: str) -> None:
        """Set the status and the message."""
        super().__init__(message)
        self.status = status


class StoreApp:
    """An ASGI application that serves one store to `HttpStore` clients.

    Create it with `store_app`, and run it with an ASGI server such as uvicorn.

    Examples:
        >>> from unanimity.http_store import StoreApp, store_app
        >>> isinstance(store_app(MemoryStore("search"), insecure=True), StoreApp)
        True
    """

    def __init__(self, store: Any, token: str | None, *, insecure: bool = False) -> None:
        """Serve the store."""
        if token is None and insecure is not True:
            raise ConfigError(
                "store_app has no token, so anyone who can reach its server could change the store",
                hint=(
                    "pass token=, and the same token to HttpStore; or insecure=True if everyone on "
                    "the network is trusted"
                ),
                code="config.insecure",
            )
        self.store = store
        self._tokens = checked_tokens(token)
        # The running requests by idempotency key. A duplicate waits for the same response.
        self._running: OrderedDict[str, asyncio.Future[tuple[int, dict[str, Any]]]] = OrderedDict()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        """Handle one ASGI connection."""
        if scope["type"] == "lifespan":
            await self._run_lifespan(receive, send)
        elif scope["type"] == "http":
            status, body = await self._respond(scope, receive)
            text = to_wire(body)
            headers = [
                (b"content-type", b"application/json"),
                (b"content-length", str(len(text)).encode()),
            ]
            await send({"type": "http.response.start", "status": status, "headers": headers})
            await send({"type": "http.response.body", "body": text})
        else:
            raise RuntimeError(f"a store app only supports http connections, got {scope['type']}")

    async def _run_lifespan(self, receive: Receive, send: Send) -> None:
        while True:
            message = await receive()
            if message["type"] == "lifespan.startup":
                await send({"type": "lifespan.startup.complete"})
            elif message["type"] == "lifespan.shutdown":
                close = own_method(self.store, "close")
                if close is not None:
                    await _call_method(close)
                await send({"type": "lifespan.shutdown.complete"})
                return

    async def _respond(self, scope: Message, receive: Receive) -> tuple[int, dict[str, Any]]:
        try:
            self._check_token(scope)
            method = self._method_of(scope)
            body = await _body_of(receive)
        except Refusal as refusal:
            return refusal.status, {"error": str(refusal)}
        if method in ("list", "forget"):
            return await self._call_store(method, body)
        return await self._once(method, body)

    def _check_token(self, scope: Message) -> None:
        if not self._tokens:
            return
        authorization = dict(scope["headers"]).get(b"authorization", b"")
        if not any(
            hmac.compare_digest(authorization, b"Bearer " + token) for token in self._tokens
        ):
            raise Refusal(401, "the token is missing or invalid")

    def _method_of(self, scope: Message) -> str:
        method = str(scope["path"]).rstrip("/").rpartition("/")[2]
        if method not in METHODS:
            raise Refusal(
                404, f"unknown method {method!r}; the valid methods are {', '.join(METHODS)}"
            )
        if scope["method"] != "POST":
            raise Refusal(405, "only POST is allowed")
        return method

    async def _once(self, method: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        """Call the store, or wait for an identical request that is already running."""
        key = key_of(method, body)
        running = self._running.get(key)
        if running is None:
            if len(self._running) >= _RUNNING_MAX:
                return 503, {
                    "error": (f"{_RUNNING_MAX} requests are already in progress; try again later")
                }
            running = asyncio.ensure_future(self._call_store(method, body))
            self._running[key] = running
            running.add_done_callback(lambda _: self._running.pop(key, None))
        # A client disconnect must not cancel the request.
        return await asyncio.shield(running)

    async def _call_store(self, method: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        if method == "compensate" and (step := self._running.get(key_of("execute", body))):
            # The caller has stopped waiting for the step, but its attempt has not ended.
            await asyncio.wait([step])
        function = self._forget if method == "forget" else own_method(self.store, METHODS[method])
        if function is None:
            return 501, {"error": f"the store does not implement {METHODS[method]}()"}
        try:
            arguments = argument_of(method, body)
        except (KeyError, TypeError, ValueError) as error:
            return 400, {"error": f"invalid {method} request: {error!r}"}
        if method in ("execute", "compensate"):
            ENTERED.set((arguments[0], []))
        try:
            if (refusal := self._refusal(method, arguments)) is not None:
                return 200, answer_body(method, refusal)
            answer = answer_body(method, await _call_method(function, *arguments))
            to_wire(answer)
        except Exception as error:
            if not is_permanent(error):
                return 500, {"error": f"{type(error).__name__}: {error}"}
            name, text = str(getattr(self.store, "store_name", "")), str(members_of(error)[0])
            failed = OperationResult(name, "FAILED", None, text, retryable=False)
            if method in ("execute", "compensate"):
                return 200, answer_body(method, failed)
            return 500, {"error": text}
        return 200, answer

    async def _forget(self, ended: list[tuple[str, list[str]]]) -> None:
        """Clear the store as a service does."""
        forget = own_method(self.store, "forget_transactions")
        if forget is not None and is_failure(await _call_method(forget, [it[0] for it in ended])):
            raise RuntimeError("forget_transactions() has returned a failure")
        if (clear := getattr(type(self.store), "_clear_native", None)) is not None:
            await clear(self.store, ended)

    def _refusal(
        self, method: str, arguments: tuple[Any, ...]
    ) -> OperationResult | PrepareResult | None:
        """Reject a field that the store would ignore. The caller does not know its fields."""
        if method not in ("prepare", "execute") or not (fields := fields_of(self.store)).by_type:
            return None
        name, is_step = str(getattr(self.store, "store_name", "")), method == "execute"
        for operation in [arguments[0].operation] if is_step else arguments[0].operations:
            if problem := ignored_field(operation, is_step, {str(operation.get("store")): fields}):
                if is_step:
                    return OperationResult(name, "FAILED", None, problem, retryable=False)
                return PrepareResult(name, "ABORT", problem)
        return None


async def _body_of(receive: Receive) -> dict[str, Any]:
    parts, size = [], 0
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise Refusal(400, "the client disconnected before the request was complete")
        parts.append(message.get("body", b""))
        size += len(parts[-1])
        if size > BODY_BYTES_MAX:
            raise Refusal(413, f"the request body exceeds the limit of {BODY_BYTES_MAX} bytes")
        if not message.get("more_body", False):
            break
    try:
        return from_wire(b"".join(parts))
    except ValueError:
        raise Refusal(400, "the request body must be a JSON object") from None
    except LookupError as error:
        raise Refusal(400, str(error)) from None


async def _call_method(method: Callable[..., Any], *arguments: Any) -> Any:
    """Call a store method the way a service does, running synchronous methods in threads."""
    if not is_async(method):
        return await bridge.in_thread(method, *arguments)
    answer = method(*arguments)
    return await answer if inspect.isawaitable(answer) else answer
