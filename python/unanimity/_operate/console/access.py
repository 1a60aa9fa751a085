"""Authenticates HTTP requests to the control endpoint.

Probes and metrics need no token. Everything else does: a program sends it as `Authorization:
Bearer`, and a browser sends it once, in a form or a link. The browser then has a two-part session:
a cookie scoped to the path `/at/<id>`, and a key that the page's script stores and adds to forms.
Cookies ignore ports, so without that path, every other web server on the host would receive the
cookie. The key is known only to pages of this origin. A session is valid only while this process
lists it, so logging out also ends a copy of the cookie.

Invariants: secrets are compared in constant time; the cookie alone cannot change anything; a
cross-site request changes nothing and receives no data, even if that site's host name resolves to
this address (DNS rebinding).
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
import re
import secrets
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from http.cookies import CookieError, SimpleCookie
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, quote, urlsplit

from ..._runtime.http_server import Pending, Request, Response
from ..control.api import is_reading
from .html.frame import HEADERS, HTML, document
from .html.markup import tag

if TYPE_CHECKING:
    from ..._base.secrets import Secrets

# The last two are the stylesheet and the script of the login page.
OPEN_PATHS = ("/live", "/ready", "/metrics", "/console.css", "/console.js")
_LOCAL = ("localhost",)
_SESSION_PREFIX = re.compile(r"(/at/([0-9a-f]{16}))(/.*)?")
_ROUNDS = 100_000
# For each token. A further login ends the oldest session.
_SESSIONS_MAX = 1_000
_READ_ONLY = "this token is read-only\n"


@dataclass(frozen=True)
class _Token:
    """A token, and whether it permits changes."""

    secret: bytes
    can_change: bool

    def form_key(self, session: str) -> str:
        """Derive the key of a session's forms, from which the token cannot be recovered."""
        return hmac.new(self.secret, _digest(session), hashlib.sha256).hexdigest()


def _digest(session: str) -> bytes:
    return hashlib.sha256(session.encode("utf-8", "replace")).digest()


@lru_cache(maxsize=16)
def _console_id(secret: bytes) -> str:
    """Return the console's public id. The hash is slow, to hinder guessing the token from it."""
    return hashlib.pbkdf2_hmac("sha256", secret, b"unanimity console", _ROUNDS, 8).hex()


class Access:
    """The access rules of one HTTP address."""

    def __init__(
        self,
        tokens: Secrets | None,
        names: Collection[str],
        read_tokens: Secrets | None = None,
    ) -> None:
        """Accept these tokens and requests for these host names. `read_tokens` are read-only."""
        self._tokens = tokens
        self._read_tokens = read_tokens
        self._names = {name.lower() for name in (*names, *_LOCAL) if name}
        # The digests of the cookies, oldest first. Unlike a cookie, a digest is safe to look up.
        self._sessions: dict[_Token, list[bytes]] = {}

    def _current_tokens(self) -> list[_Token]:
        """Return the valid tokens. The console's id is derived from the first one."""
        sources = (self._tokens, True), (self._read_tokens, False)
        return [
            _Token(secret, can_change)
            for source, can_change in sources
            if source is not None
            for secret in source.all()
        ]

    def answer(
        self, request: Request, handler: Callable[[Request], Response | Pending]
    ) -> Response | Pending:
        """Pass a request to its handler, or reject it."""
        folder = _SESSION_PREFIX.fullmatch(request.path)
        if folder is not None:
            request = replace(request, path=folder[3] or "/", base=folder[1])
        if request.path in OPEN_PATHS:
            return handler(request)
        tokens = self._current_tokens()
        if not tokens:
            return Response(
                403,
                "only /live, /ready and /metrics are served here; set control.token to "
                "enable the rest\n",
            )
        if not self._is_expected_host(request):
            return Response(421, "this host name is not allowed; add it to control.host_names\n")
        if not self._is_same_site(request):
            return Response(403, "cross-site requests are not allowed\n")
        base = f"/at/{_console_id(tokens[0].secret)}"
        if request.path == "/enter":
            return _log_in(request, tokens, base, self._begin_session)
        if request.path == "/leave" and request.method == "POST":
            self._end_session(_session_of(request, base))
            return _log_out(base)
        if "authorization" in request.headers:
            token = _bearer_token(request, tokens)
        else:
            token = self._token_of_session(request, tokens) if request.base == base else None
        if token is None:
            return _reject(request, base)
        if not (token.can_change or request.method in ("GET", "HEAD") or is_reading(request)):
            return Response(403, _READ_ONLY)
        return handler(replace(request, can_change=token.can_change))

    def _begin_session(self, token: _Token) -> str:
        session = secrets.token_hex(32)
        self._sessions[token] = [*self._sessions.get(token, ()), _digest(session)][-_SESSIONS_MAX:]
        return session

    def _end_session(self, session: str) -> None:
        for sessions in self._sessions.values():
            with suppress(ValueError):
                sessions.remove(_digest(session))

    def _token_of_session(self, request: Request, tokens: Iterable[_Token]) -> _Token | None:
        """Return the token that a browser logged in with."""
        session = _session_of(request, request.base)
        token = next((it for it in tokens if _digest(session) in self._sessions.get(it, ())), None)
        if token is None or request.method in ("GET", "HEAD"):
            return token
        key = form_fields(request.body).get("key", "").encode("utf-8", "replace")
        return _matching(key, {token: token.form_key(session).encode()})

    def _is_expected_host(self, request: Request) -> bool:
        """Whether `Host` is an IP address or one of the configured names."""
        try:
            host = (urlsplit(f"//{request.headers.get('host', '')}").hostname or "").lower()
            if host not in self._names:
                ipaddress.ip_address(host)
        except ValueError:
            return False
        return True

    @staticmethod
    def _is_same_site(request: Request) -> bool:
        """Whether the request comes from a page of this origin, or not from a page at all."""
        site = request.headers.get("sec-fetch-site")
        if request.method in ("GET", "HEAD"):
            # Allow links from other sites, since a GET changes nothing.
            return (
                site in (None, "none", "same-origin")
                or request.headers.get("sec-fetch-mode") == "navigate"
            )
        if site is not None:
            # A page cannot forge this header, and unlike `Host`, a proxy does not rewrite it.
            return site in ("none", "same-origin")
        # Browsers omit `Sec-Fetch-Site` for plain HTTP to other machines.
        origin = request.headers.get("origin")
        return origin is None or urlsplit(origin).netloc == request.headers.get("host")


def _bearer_token(request: Request, tokens: Iterable[_Token]) -> _Token | None:
    scheme, _, given = request.headers["authorization"].partition(" ")
    if scheme.lower() != "bearer":
        return None
    # The server decodes headers as Latin-1.
    return _matching(given.strip().encode("latin-1"), {token: token.secret for token in tokens})


def _session_of(request: Request, base: str) -> str:
    """Return the value of the session's cookie, which is empty if there is none."""
    try:
        cookie = SimpleCookie(request.headers.get("cookie", "")).get(_cookie_name(base))
    except CookieError:
        return ""
    return "" if cookie is None else cookie.value


def _cookie_name(base: str) -> str:
    return f"unanimity_{base.rpartition('/')[2]}"


def _reject(request: Request, base: str) -> Response:
    """Ask for the token, or redirect a browser to the path for which it may have a cookie."""
    is_program = "authorization" in request.headers
    here = _local_path(request.path) + (f"?{request.query}" if request.query else "")
    if request.method in ("GET", "HEAD") and not is_program and request.base != base:
        return Response(303, _TOKEN_REQUIRED, headers=(("Location", f"{base}{here}"),))
    if "text/html" in request.headers.get("accept", "") and not is_program:
        if request.method == "GET":
            return login_page(here)
        return login_page("/", "You are no longer logged in. Nothing was changed.")
    return Response(401, _TOKEN_REQUIRED, headers=(_CHALLENGE,))


def _log_in(
    request: Request, tokens: list[_Token], base: str, begin: Callable[[_Token], str]
) -> Response:
    """Log a browser in: check the token from the form or link, and start the session."""
    fields = form_fields(request.query.encode() if request.method == "GET" else request.body)
    given, to = fields.get("token", "").encode("utf-8", "replace"), fields.get("to", "/")
    path, _, query = to.partition("?")
    to = _local_path(path) + (f"?{quote(query, safe=_QUERY)}" if query else "")
    token = _matching(given, {token: token.secret for token in tokens})
    if token is None:
        return login_page(to, "The token is incorrect." if given else None)
    is_encrypted = "https" in (
        request.headers.get("x-forwarded-proto", "").lower(),
        request.headers.get("origin", "").partition(":")[0],
    )
    session, secure = begin(token), "; Secure" if is_encrypted else ""
    cookie = f"{_cookie_name(base)}={session}; Path={base}; HttpOnly; SameSite=Lax{secure}"
    return logged_in_page(cookie, token.form_key(session), base, to)


def _log_out(base: str) -> Response:
    """Make a browser forget its session."""
    gone = f"{_cookie_name(base)}=; Path={base}; HttpOnly; SameSite=Lax; Max-Age=0"
    page = login_page("/", "You are logged out.")
    return replace(page, headers=(*page.headers, ("Set-Cookie", gone)))


_QUERY = "=&%+-._~"


def _local_path(path: str) -> str:
    """Encode a local path. With two leading slashes, it would point to another server."""
    return quote("/" + path.lstrip("/"))


def form_fields(form: bytes) -> dict[str, str]:
    return {name: given[-1] for name, given in parse_qs(form.decode("latin-1")).items()}


_TOKEN_REQUIRED = "authentication required; send the token as Authorization: Bearer TOKEN\n"
_CHALLENGE = ("WWW-Authenticate", 'Bearer realm="unanimity"')


def _matching(given: bytes, known: dict[_Token, bytes]) -> _Token | None:
    """Find the token that matches `given`, in constant time regardless of its length."""
    digest = hashlib.sha256(given).digest()
    found = None
    for token, secret in known.items():
        if hmac.compare_digest(digest, hashlib.sha256(secret).digest()):
            found = token
    return found


def login_page(to: str, problem: str | None = None) -> Response:
    """Return the login form. After logging in, the browser is redirected to `to`."""
    message = "Enter the console's token to log in." if problem is None else problem
    field = tag(
        "input",
        type="password",
        name="token",
        required=True,
        autofocus=True,
        autocomplete="current-password",
    )
    content = tag(
        "main",
        tag("h1", "unanimity"),
        tag("p", message, role=None if problem is None else "alert"),
        tag(
            "form",
            tag("label", "Token", field, class_="wide"),
            tag("input", type="hidden", name="to", value=to),
            tag("button", "Log in"),
            method="post",
            action="/enter",
        ),
        tag("p", "The token is the value of control.token in the configuration.", class_="note"),
        class_="login",
    )
    return Response(401, document("Log in", content), HTML, HEADERS)


def logged_in_page(cookie: str, key: str, base: str, to: str) -> Response:
    """Start the session: set the cookie, and pass the form key to the page's script.

    The script stores the key where no other origin can read it, then navigates to the console.
    """
    link = tag("a", "Continue to the console", href=f"{base}{to}")
    content = tag("main", tag("p", link), class_="login", data_key=key, data_base=base, data_to=to)
    headers = (*HEADERS, ("Set-Cookie", cookie))
    return Response(200, document("Welcome", content), HTML, headers)
