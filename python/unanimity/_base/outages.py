"""The table of errors with which Python and client libraries report an unavailable server.

Workflow steps, saga steps, projections and stores all use it. Classes are matched by name, so no
client is imported. Invariant: an outage is also recognized inside an exception group, and as the
cause of another error.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterator, Mapping
from typing import Any

from .._exceptions import UnanimityError
from .error_groups import is_group, members_of

_CAUSES_MAX = 8
# Anthropic reports an overload with 529.
_BUSY_STATUSES = (429, 502, 503, 504, 529)
# AWS reports throttling with HTTP 400.
_AWS_THROTTLING = (
    *("Throttling", "ThrottlingException", "RequestLimitExceeded", "TooManyRequestsException"),
    "ProvisionedThroughputExceededException",
)
_CLOSED = ("service.closed", "events.closed")
_OWN_CODES = ("events.unavailable", "store.unknown", *_CLOSED)
# The host is unreachable, the connection was dropped, or the disk is full.
_ERRNOS = frozenset(
    getattr(errno, name)
    for name in (
        *("EHOSTUNREACH", "ENETUNREACH", "ENETDOWN", "ETIMEDOUT", "ENOSPC", "EDQUOT"),
        *("ECONNREFUSED", "ECONNRESET", "ECONNABORTED"),
    )
)
# The same in Windows: a full disk, an exceeded quota, and the errors of its network stack.
_WINDOWS_ERRORS = frozenset((39, 112, 121, 1231, 1232, 1295, 10050, 10051, 10060, 10065))
_SQLSTATE_CLASSES = ("08", "53", "57P")
_SQLITE_FULL = 13
# Too many connections, a shutdown, a killed session, a failed connect, and a lost connection.
_MYSQL_ERRORS = (1040, 1053, 1927, 2002, 2003, 2005, 2006, 2013, 2055)
_MYSQL_DRIVERS = frozenset(("MySQLdb", "asyncmy", "mysql", "pymysql"))
# In any package: a timeout while connecting, or a host that cannot be resolved.
_FAILED_CONNECTS = frozenset(
    ("ConnectTimeout", "ConnectTimeoutError", "ConnectionTimeoutError", "gaierror")
)
# In any package: the request was never sent.
_NOT_SENT = _FAILED_CONNECTS | {
    *("ConnectError", "ConnectionRefusedError", "ClientConnectorError", "NewConnectionError"),
    *("EndpointConnectionError", "NoServersError", "PoolTimeout"),
}
_NOT_SENT_PHRASES = ("Connect call failed", "Connection refused", "Can't connect to")
# These packages report a failed connect with a general class.
_FAILED_CONNECT_PHRASES = {
    "psycopg": ("connection timeout expired", "connection to server on socket"),
    "redis": ("connecting to",),
}
# In any package: an open connection has failed, so no failed connect explains this error.
_FAILED_READS = frozenset(
    {
        *("BrokenPipeError", "ConnectionResetError", "ReadError", "ReadTimeout"),
        *("ReadTimeoutError", "RemoteProtocolError", "ServerDisconnectedError"),
    }
)
# In any package: the request was sent, and the response is missing.
_LOST_RESPONSES = (
    *("ClientConnectionError", "ClientPayloadError", "ConnectionError", "IncompleteReadError"),
    *("SMTPServerDisconnected", "TransactionInDoubt"),
)
# A server error can follow the effect. With 503 and 529, the server has declined the request.
_UNCERTAIN_STATUSES = frozenset(range(500, 600)) - {503, 529}
_FORKS = {"httpx2": "httpx", "httpcore": "httpx", "httpcore2": "httpx"}
# By package and class: the connection could not be opened, or was dropped. A class that has other
# meanings too, such as a malformed response, counts only if its message has one of the phrases.
_CONNECTION_ERRORS: dict[tuple[str, str], tuple[str, ...]] = {
    ("aiohttp", "ClientPayloadError"): ("payload is not completed",),
    ("aiohttp", "ServerDisconnectedError"): (),
    ("anthropic", "APIStatusError"): ("overloaded_error",),
    ("botocore", "ConnectionClosedError"): (),
    ("botocore", "EndpointConnectionError"): (),
    ("botocore", "IncompleteReadError"): (),
    # asyncio has tried every address of a host, such as both of localhost.
    ("builtins", "OSError"): ("Connect call failed",),
    ("grpc", "RpcError"): ("StatusCode.UNAVAILABLE",),
    ("http", "IncompleteRead"): (),
    ("httpx", "ConnectError"): (),
    ("httpx", "ReadError"): (),
    ("httpx", "RemoteProtocolError"): ("disconnected", "peer closed", "ConnectionTerminated"),
    ("httpx", "WriteError"): (),
    ("nats", "NoServersError"): (),
    ("qdrant_client", "ResourceExhaustedResponse"): (),
    ("redis", "BusyLoadingError"): (),
    ("redis", "ConnectionError"): (
        *("closed by server", "connecting to", "while reading", "writing"),
        "max number of clients",
    ),
    ("redis", "TimeoutError"): ("Timeout connecting",),
    ("ssl", "SSLEOFError"): (),
    ("urllib3", "NewConnectionError"): (),
    ("urllib3", "ProtocolError"): ("ended prematurely",),
    ("urllib3", "ResponseError"): tuple(f"too many {status} " for status in _BUSY_STATUSES),
}
# These packages wrap an error without `raise ... from`.
_WRAPPING = frozenset(
    ("boto3", "botocore", "httpx", "qdrant_client", "redis", "requests", "s3transfer", "urllib3")
)
# In any package: no response arrived. This need not be an outage; the server may only be slow.
_NO_RESPONSE = frozenset(
    {
        *("TransportError", "TimeoutException", "TimeoutError", "SSLError"),
        *("ConnectionError", "ConnectTimeoutError", "ConnectionTimeoutError", "gaierror"),
        *("HTTPClientError", "MaxRetryError", "NewConnectionError", "ProtocolError"),
        *("ClientConnectionError", "OperationalError", "ServiceUnavailable"),
    }
)


def is_outage(error: BaseException) -> bool:
    """Whether a server was unreachable or overloaded, or has dropped the connection.

    One such member makes a group an outage, because the other members may result from it.
    """
    return _is_outage(error, _CAUSES_MAX)


def is_timeout(error: BaseException) -> bool:
    """Whether a call has exceeded its time."""
    return any(name == "TimeoutError" for _, name in _classes(error))


def is_closed(error: BaseException) -> bool:
    """Whether a closed service or bus has rejected a call, as happens during a shutdown."""
    return any(isinstance(it, UnanimityError) and it.code in _CLOSED for it in members_of(error))


def is_unanswered(error: BaseException) -> bool:
    """Whether the class of this very error says that no response arrived, for any reason."""
    return any(name in _NO_RESPONSE for _, name in _classes(error))


def may_have_succeeded(error: BaseException) -> bool:
    """Whether a request may have been executed, although it has failed.

    This list is frozen. A step declares further errors with `in_doubt=`.
    """
    return _may_have_succeeded(error, 2 * _CAUSES_MAX)


def _may_have_succeeded(error: BaseException, links_max: int) -> bool:
    """Judge each request separately, because one that was not sent says nothing of the others."""
    request: list[BaseException] = []
    for link in _chain(error, links_max):
        if request and not _is_same_request(request[-1], link):
            break
        request.append(link)
    if any(name in _FAILED_READS for link in request for _, name in _classes(link)):
        return True
    if any(map(_is_response_lost, request)) and not any(map(_was_not_sent, request)):
        return True
    others = [it for link in request if is_group(link) for it in members_of(link)]
    others += [link.__context__ for link in request if link.__context__ is not None]
    # Raising an error again replaces its context, but requests and urllib also keep it here.
    others += [it for link in request for it in link.args if isinstance(it, BaseException)]
    return any(
        _may_have_succeeded(other, links_max - len(request))
        for other in others
        if all(other is not link for link in request)
    )


def _is_same_request(error: BaseException, wrapped: BaseException) -> bool:
    """Whether an error replaces another, as opposed to coming from a fallback in its handler."""
    raised, caught = error.__traceback__, wrapped.__traceback__
    if wrapped is error.__cause__ or raised is None or caught is None:
        return True
    while raised.tb_next is not None:
        raised = raised.tb_next
    return raised.tb_frame is caught.tb_frame


def _is_response_lost(error: BaseException) -> bool:
    names = [name for _, name in _classes(error)]
    if any("Timeout" in it or it in _LOST_RESPONSES for it in names):
        return True
    return _is_dropped(error) or _is_lost_session(error) or _status(error) in _UNCERTAIN_STATUSES


def _was_not_sent(error: BaseException) -> bool:
    classes = _classes(error)
    if any(name in _NOT_SENT for _, name in classes) or ("sqlalchemy", "TimeoutError") in classes:
        return True
    own = [it for package, _ in classes for it in _FAILED_CONNECT_PHRASES.get(package, ())]
    return any(phrase in _text(error) for phrase in (*_NOT_SENT_PHRASES, *own))


def _is_outage(error: BaseException, links_max: int) -> bool:
    chain = list(_chain(error, links_max))
    is_untrusted = any(("ssl", "SSLCertVerificationError") in _classes(link) for link in chain)
    for depth, link in enumerate(chain, 1):
        if is_group(link):
            if any(_is_outage(it, links_max - depth) for it in members_of(link)):
                return True
        elif _is_unavailable(link) or (not is_untrusted and _is_dropped(link)):
            return True
    return False


def _chain(error: BaseException, links_max: int) -> Iterator[BaseException]:
    """Yield an error and the errors that it wraps."""
    for _ in range(links_max):
        yield error
        # Any error raised in an `except` block has a context. Follow it only if the error stands
        # in for it.
        stands_in = (
            isinstance(error, OSError)
            or (error.__suppress_context__ and not is_group(error))
            or any(it in _WRAPPING or name == "OperationalError" for it, name in _classes(error))
        )
        wrapped = error.__cause__
        if wrapped is None and stands_in:
            # urllib3 also passes an error to another one that it never raises.
            given = (it for it in error.args if isinstance(it, BaseException))
            wrapped = error.__context__ or next(given, None)
        if wrapped is None:
            return
        error = wrapped


def _classes(error: BaseException) -> list[tuple[str, str]]:
    """Return the top-level package and the name of an error's class and of its bases."""
    found = [(str(it.__module__).partition(".")[0], it.__name__) for it in type(error).__mro__]
    return [(_FORKS.get(package, package), name) for package, name in found]


def _attribute(owner: object, name: str, default: Any = None) -> Any:
    """Like `getattr`, but a property may fail, as `request` and `response` do if they are unset."""
    try:
        return getattr(owner, name, default)
    except Exception:
        return default


def _is_unavailable(error: BaseException) -> bool:
    if isinstance(error, UnanimityError) and _attribute(error, "code") in _OWN_CODES:
        return True
    if isinstance(error, OSError) and _is_system_outage(error):
        return True
    if any(name in _FAILED_CONNECTS for _, name in _classes(error)) or _is_read_only(error):
        return True
    return _is_busy(error) or _is_lost_session(error) or _is_interpreter_shutdown(error)


def _is_read_only(error: BaseException) -> bool:
    """Whether a database accepts no writes, as during a failover."""
    classes = _classes(error)
    if any(package in _MYSQL_DRIVERS for package, _ in classes):
        # MySQL also uses 1290 for its other options, such as --secure-file-priv.
        return error.args[:1] in ((1290,), (1836,)) and "read-only" in _text(error)
    code = _attribute(error, "sqlstate", _attribute(error, "pgcode"))
    return (isinstance(code, str) and code == "25006") or ("redis", "ReadOnlyError") in classes


def _is_system_outage(error: OSError) -> bool:
    numbers = ((error.errno, _ERRNOS), (_attribute(error, "winerror"), _WINDOWS_ERRORS))
    is_known = any(isinstance(number, int) and number in known for number, known in numbers)
    return is_known or isinstance(error, ConnectionError)


def _is_dropped(error: BaseException) -> bool:
    for kind in _classes(error):
        phrases = _CONNECTION_ERRORS.get(kind)
        if phrases is not None and (not phrases or any(it in _text(error) for it in phrases)):
            return True
    return False


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return ""


def _is_busy(error: BaseException) -> bool:
    code = _aws_section(error, "Error").get("Code")
    return _status(error) in _BUSY_STATUSES or code in _AWS_THROTTLING


def _aws_section(error: BaseException, name: str) -> Mapping[str, Any]:
    response = _attribute(error, "response")
    is_aws = isinstance(response, Mapping) and ("botocore", "ClientError") in _classes(error)
    return (response.get(name) or {}) if is_aws else {}


def _status(error: BaseException) -> int | None:
    # httpx and requests put the status on the response, and other clients on the error.
    statuses = (
        _aws_section(error, "ResponseMetadata").get("HTTPStatusCode"),
        _attribute(_attribute(error, "response"), "status_code"),
        *(_attribute(error, name) for name in ("status_code", "status", "code")),
    )
    return next((it for it in statuses if isinstance(it, int)), None)


def _is_lost_session(error: BaseException) -> bool:
    """Whether a database driver could not connect, has lost its session, or has a full disk."""
    classes = _classes(error)
    if any(package in _MYSQL_DRIVERS for package, _ in classes):
        number = error.args[0] if error.args else None
        return isinstance(number, int) and number in _MYSQL_ERRORS
    code = _attribute(error, "sqlstate", _attribute(error, "pgcode", ""))
    if code is None:
        # A PostgreSQL server adds a code to each of its errors.
        return any(name == "OperationalError" for _, name in classes)
    is_lost = isinstance(code, str) and code.startswith(_SQLSTATE_CLASSES)
    return is_lost or _attribute(error, "sqlite_errorcode") == _SQLITE_FULL


def _is_interpreter_shutdown(error: BaseException) -> bool:
    """Whether Python would not start a thread because it is exiting. The next process can."""
    is_refusal = type(error) is RuntimeError and _text(error).endswith(" shutdown")
    return is_refusal and bool(getattr(threading, "_SHUTTING_DOWN", False))
