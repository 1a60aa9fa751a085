"""Records the requests and responses that errors of HTTP clients refer to.

It covers httpx, requests, aiohttp and urllib, and clients built on them, such as openai. The errors
of botocore have plain attributes. A request keeps its method, URL and headers; a response keeps its
status, headers and the start of its body. Invariant: no client is imported here.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any

from ..masking.credentials import MASK, is_sensitive, may_be_sensitive, secrets_in
from ..masking.frame_secrets import variables_of_package
from ..names import is_instance

BODY_MAX = 64 << 10
# urllib raises before it has read the body.
_READ_SECONDS = 1.0
_HTTPX = ("httpx", "httpx2")
_CLIENTS = frozenset((*_HTTPX, "aiohttp", "botocore", "openai", "requests", "urllib", "urllib3"))


def is_http_error(error: BaseException) -> bool:
    """Whether the error comes from an HTTP client, so that its strings may contain credentials."""
    return any(_package(kind) in _CLIENTS for kind in type(error).__mro__)


def _package(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def take_parts(
    error: BaseException, attributes: dict[str, Any], secrets: set[tuple[str, bool]]
) -> dict[str, Any]:
    """Remove the HTTP objects from an error's attributes, and return them as plain values.

    The credentials that they contain are added to `secrets`.
    """
    taker, parts = _PartExtractor(secrets), {}
    taker.sent_by_openai(error)
    if is_instance(error, "urllib.error", "HTTPError"):
        parts[""] = taker.urllib_response(error)
        for name in ("fp", "file", "hdrs", "name", "delete", "_closer"):
            attributes.pop(name, None)
    for name, value in list(attributes.items()):
        found = taker.take(value)
        if found is not None:
            parts[name] = found
            del attributes[name]
    if "request_info" in parts:
        # The responses of aiohttp's redirects need a session.
        attributes["history"] = ()
    response = parts.get("response")
    if response and "body" in attributes and len(response.get("body", "")) == BODY_MAX:
        # openai keeps the parsed body as well.
        attributes["body"] = response["body"].decode(errors="replace")
    return parts


def secrets_of(error: BaseException) -> set[tuple[str, bool]]:
    """Return the credentials of an error's request, without reading its response."""
    secrets: set[tuple[str, bool]] = set()
    taker = _PartExtractor(secrets)
    taker.sent_by_openai(error)
    if is_instance(error, "urllib.error", "HTTPError"):
        taker.headers(vars(error).get("hdrs"), str(vars(error).get("url") or ""))
    for value in vars(error).values():
        taker.take(value)
    return secrets


class _PartExtractor:
    def __init__(self, secrets: set[tuple[str, bool]]) -> None:
        self._secrets = secrets

    def take(self, value: Any) -> dict[str, Any] | None:
        for kind in type(value).__mro__:
            package = _package(kind)
            form = f"{'httpx' if package in _HTTPX else package}.{kind.__name__}"
            if form in _EXTRACTORS:
                return {"form": form, "package": package, **_EXTRACTORS[form](self, value)}
        return None

    def sent_by_openai(self, error: BaseException) -> None:
        """Collect the credentials of the requests that are still in this client's frames.

        It removes them from the request of its error, but a response may repeat them.
        """
        for value in variables_of_package(error, "openai"):
            self.take(value)

    def headers(self, headers: Any, url: str = "") -> list[list[str]]:
        items = (
            headers.multi_items() if hasattr(headers, "multi_items") else (headers or {}).items()
        )
        pairs = [(_text(name), _text(value)) for name, value in items]
        self._secrets |= secrets_in(url, pairs)
        return [[name, MASK if is_sensitive(name) else value] for name, value in pairs]

    def request(self, request: Any) -> dict[str, Any]:
        url = str(request.url or "")
        headers = [
            [name, MASK if may_be_sensitive(name) else value]
            for name, value in self.headers(request.headers, url)
        ]
        return {"method": request.method, "url": url, "headers": headers}

    def response(self, response: Any) -> dict[str, Any]:
        attributes = vars(response)
        # A streamed body that was not read is not available.
        body = attributes.get("_content") or b""
        return {
            "status": response.status_code,
            "reason": _text(attributes.get("reason") or getattr(response, "reason_phrase", "")),
            "headers": self.headers(response.headers),
            "body": body[:BODY_MAX],
            "url": attributes.get("url"),
            "encoding": attributes.get("encoding"),
            "request": self.take(attributes.get("_request") or attributes.get("request")),
        }

    def multidict(self, headers: Any) -> dict[str, Any]:
        return {"headers": self.headers(headers)}

    def connection_key(self, key: Any) -> dict[str, Any]:
        return {"host": key.host, "port": key.port, "is_ssl": key.is_ssl}

    def urllib_response(self, error: Any) -> dict[str, Any]:
        headers = self.headers(error.hdrs, str(vars(error).get("url") or error.filename or ""))
        return {"headers": None if error.hdrs is None else headers, "body": _body_of(error.fp)}


_EXTRACTORS: dict[str, Callable[[_PartExtractor, Any], dict[str, Any]]] = {
    "aiohttp.ConnectionKey": _PartExtractor.connection_key,
    "aiohttp.RequestInfo": _PartExtractor.request,
    "httpx.Request": _PartExtractor.request,
    "httpx.Response": _PartExtractor.response,
    "multidict.CIMultiDict": _PartExtractor.multidict,
    "multidict.CIMultiDictProxy": _PartExtractor.multidict,
    "requests.PreparedRequest": _PartExtractor.request,
    "requests.Response": _PartExtractor.response,
}


def _text(value: Any) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else str.__str__(str(value))


def _body_of(file: Any) -> bytes:
    """Read the rest of a urllib response's body, within a time limit, and close it."""
    if isinstance(file, io.BytesIO):
        return b"" if file.closed else file.getvalue()[:BODY_MAX]
    body, deadline = b"", monotonic() + _READ_SECONDS
    with suppress(Exception), file:
        connection = file.fp.raw._sock
        while len(body) < BODY_MAX and (seconds := deadline - monotonic()) > 0:
            connection.settimeout(seconds)
            chunk = file.read1(BODY_MAX - len(body))
            if not chunk:
                break
            body += chunk
    return body


def restore_parts(error: BaseException, parts: dict[str, Any]) -> None:
    """Set the attributes that `take_parts` removed, if this process has loaded their client."""
    for name, part in parts.items():
        if not name:
            if is_instance(error, "urllib.error", "HTTPError"):
                _restore_urllib(error, part)
        elif part["package"] in sys.modules:
            vars(error)[name] = _built(part)


def _built(part: dict[str, Any] | None) -> Any:
    if part is None:
        return None
    package = part["package"]
    if package not in (*_CLIENTS, "multidict"):
        raise LookupError(
            f"cannot restore the recorded error: {package} is not a supported HTTP client"
        )
    return _BUILD[part["form"]](sys.modules[package], part)


def _pairs(part: dict[str, Any]) -> list[tuple[str, str]]:
    return [(name, value) for name, value in part["headers"]]


def _httpx_headers(httpx: Any, part: dict[str, Any]) -> Any:
    return httpx.Headers([(name.encode(), value.encode()) for name, value in part["headers"]])


def _httpx_request(httpx: Any, part: dict[str, Any]) -> Any:
    request = httpx.Request(part["method"], part["url"])
    request.headers = _httpx_headers(httpx, part)
    return request


def _httpx_response(httpx: Any, part: dict[str, Any]) -> Any:
    response = httpx.Response(
        part["status"],
        content=part["body"],
        request=_built(part["request"]),
        extensions={"reason_phrase": part["reason"].encode()},
    )
    # Set the headers afterwards, because the body is already decompressed.
    response.headers = _httpx_headers(httpx, part)
    return response


def _requests_request(requests: Any, part: dict[str, Any]) -> Any:
    request = requests.PreparedRequest()
    request.method, request.url = part["method"], part["url"]
    request.headers = requests.structures.CaseInsensitiveDict(_pairs(part))
    return request


def _requests_response(requests: Any, part: dict[str, Any]) -> Any:
    response = requests.Response()
    response.status_code, response.reason = part["status"], part["reason"]
    response.url, response.encoding = part["url"], part["encoding"]
    response.headers.update(_pairs(part))
    response._content, response._content_consumed = part["body"], True
    response.request = _built(part["request"])
    return response


def _multidict(multidict: Any, part: dict[str, Any]) -> Any:
    return multidict.CIMultiDictProxy(multidict.CIMultiDict(_pairs(part)))


def _aiohttp_request(aiohttp: Any, part: dict[str, Any]) -> Any:
    url = sys.modules["yarl"].URL(part["url"], encoded=True)
    return aiohttp.RequestInfo(url, part["method"], _multidict(sys.modules["multidict"], part), url)


def _aiohttp_key(aiohttp: Any, part: dict[str, Any]) -> Any:
    # The other fields, which contain the TLS context and proxy credentials, are not recorded.
    kind = aiohttp.client_reqrep.ConnectionKey
    known = {**part, "ssl": True}
    return kind(**{name: known.get(name) for name in kind.__annotations__})


_BUILD: dict[str, Callable[[Any, dict[str, Any]], Any]] = {
    "aiohttp.ConnectionKey": _aiohttp_key,
    "aiohttp.RequestInfo": _aiohttp_request,
    "httpx.Request": _httpx_request,
    "httpx.Response": _httpx_response,
    "multidict.CIMultiDict": _multidict,
    "multidict.CIMultiDictProxy": _multidict,
    "requests.PreparedRequest": _requests_request,
    "requests.Response": _requests_response,
}


def _restore_urllib(error: Any, part: dict[str, Any]) -> None:
    from http.client import HTTPMessage

    headers = None
    if part["headers"] is not None:
        headers = HTTPMessage()
        for name, value in part["headers"]:
            headers[name] = value
    known = vars(error)
    sys.modules["urllib.error"].HTTPError.__init__(
        error, error.filename, known["code"], known["msg"], headers, io.BytesIO(part["body"])
    )
    # There is no connection to close, so suppress Python's warning about an unclosed response.
    error._closer.close_called = True
