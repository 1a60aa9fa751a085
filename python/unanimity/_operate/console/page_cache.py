"""Shares a rendered page among the browsers that are refreshing it.

Every open page refreshes every few seconds, and many people may be viewing the same one.
Invariants: a page that a user opens, or that a button leads to, is always rendered fresh; an
automatic refresh may be a few seconds stale, and a slow page is rendered less often; an expired
page, which may show erased data, is dropped at the next request.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from ..._runtime.http_server import Request, Response

_FRESH_SECONDS = 3.0
# The maximum share of time to spend rendering a slow page.
_SHARE_MAX = 0.2
_STALE_SECONDS_MAX = 30.0
_PAGES_MAX = 64


@dataclass
class _Entry:
    lock: threading.Lock = field(default_factory=threading.Lock)
    response: Response | None = None
    until: float = 0.0

    @property
    def is_fresh(self) -> bool:
        return time.monotonic() < self.until


class PageCache:
    """The latest response for each page."""

    def __init__(self) -> None:
        """Create an empty cache."""
        self._entries: dict[object, _Entry] = {}
        self._lock = threading.Lock()

    def answer(self, request: Request, make: Callable[[], Response]) -> Response:
        """Render a page. An automatic refresh may get the cached response instead."""
        key = request.base, request.can_change, request.path, request.query
        with self._lock:
            for other in self._entries.values():
                other.response = other.response if other.is_fresh else None
            entry = self._entries.pop(key, None) or _Entry()
            # Reinsert the key, so that the least recently used pages come first.
            self._entries[key] = entry
            if len(self._entries) > _PAGES_MAX:
                del self._entries[next(iter(self._entries))]
        if "x-renew" not in request.headers:
            return self._render(entry, make)
        with entry.lock:
            response = entry.response if entry.is_fresh else None
            response = response or self._render(entry, make)
        body = response.body
        digest = hashlib.sha256(body.encode("utf-8", "replace") if isinstance(body, str) else body)
        tag = f'"{digest.hexdigest()[:16]}"'
        if request.headers.get("if-none-match") == tag:
            return Response(304, "", headers=(("ETag", tag),))
        return replace(response, headers=(*response.headers, ("ETag", tag)))

    def forget(self) -> None:
        """Invalidate all pages after a change."""
        with self._lock:
            self._entries.clear()

    @staticmethod
    def _render(entry: _Entry, make: Callable[[], Response]) -> Response:
        begin = time.monotonic()
        response = make()
        end = time.monotonic()
        entry.response = response
        entry.until = end + min(max(_FRESH_SECONDS, (end - begin) / _SHARE_MAX), _STALE_SECONDS_MAX)
        return response
