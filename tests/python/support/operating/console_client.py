"""Requests pages of the console, and parses them."""

from __future__ import annotations

import re
from contextlib import contextmanager
from functools import partial
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import urlencode

from unanimity._operate.console.router import Console
from unanimity._runtime.http_server import Request, Response
from unanimity.cli.journal import open_reader
from unanimity.cli.services import deployment_at
from unanimity.cli.workflows import in_own_service


@contextmanager
def console(journal: Path):
    """Return a function that requests console pages of a journal, like `unanimity console`."""
    with open_reader(str(journal)) as reader:
        deployment = deployment_at(str(journal), reader)
        deployment.open_for_writing = partial(open_reader, str(journal))
        if deployment.journal is not None:
            deployment.in_own_service = partial(in_own_service, str(journal))
        pages = Console(deployment)

        def ask(path: str, form: dict[str, str] | None = None, **query: str) -> Response:
            if form is None:
                return pages(Request("GET", path, urlencode(query)))
            return pages(Request("POST", path, body=urlencode(form).encode()))

        yield ask


class Outline(HTMLParser):
    """A page's elements, its text, and anything that could run code or link elsewhere."""

    def __init__(self, page: Response) -> None:
        super().__init__()
        self.elements: set[str] = set()
        self.text = ""
        self.bad: list[str] = []
        assert isinstance(page.body, str)
        self.feed(page.body)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.add(tag)
        for name, value in attrs:
            leads = name in ("href", "src", "action", "formaction")
            if name.startswith("on") or (
                leads and not re.match("/|#main$|data:image/svg", value or "")
            ):
                self.bad.append(f"{tag} {name}={value}")
        if tag == "script" and dict(attrs) != {"src": "/console.js", "defer": None}:
            self.bad.append(f"script {attrs}")

    def handle_data(self, data: str) -> None:
        self.text += data
