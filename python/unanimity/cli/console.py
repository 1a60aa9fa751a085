"""`unanimity console`: serve the web console for a journal and its services, on localhost only.

It reads the journal as the other commands do, and queries running services for their in-memory
state. Invariants: every page requires the printed token; the console stops when the command exits.
"""

from __future__ import annotations

import secrets
import signal
import sys
import threading
from argparse import Namespace
from contextlib import ExitStack
from functools import partial

from .._base.secrets import Secrets
from .._observe.metrics_server import address_of, listen
from .._operate.console.access import Access
from .._operate.console.router import Console
from .._operate.control.handler import respond_in_thread
from .._runtime.http_server import HttpServer
from .._runtime.system import wait_interruptibly
from .._runtime.threads import Threads
from .journal import open_deployment, open_reader
from .output import report
from .workflows import in_own_service

_HOST = "127.0.0.1"
_THREADS = 4


def console_verb(arguments: Namespace) -> int:
    """Serve the console until Ctrl-C or SIGTERM."""
    journal = arguments.journal
    with open_deployment(arguments) as deployment:
        deployment.open_for_writing = partial(open_reader, journal)
        if deployment.journal is not None:
            own = partial(in_own_service, journal, settings=arguments.settings)
            deployment.in_own_service = own
        console = Console(deployment)
        token, threads = secrets.token_urlsafe(24), Threads(_THREADS, "unanimity-console")
        secret = Secrets(token.encode())
        is_reading = arguments.read_only
        access = Access(None if is_reading else secret, (), secret if is_reading else None)
        listener = listen(_HOST, arguments.port, "the console")
        address = address_of(_HOST, listener.getsockname()[1])
        server = HttpServer(
            listener,
            lambda request: access.answer(
                request, lambda accepted: respond_in_thread(threads, lambda: console(accepted))
            ),
            name="unanimity-console-http",
        )
        try:
            url = f"{address}/enter?token={token}"
            text = f"the console is running at\n\n    {url}\n\npress Ctrl-C to stop it"
            report(arguments, {"url": url}, text)
            sys.stdout.flush()
            _wait_for_end()
        finally:
            server.close()
            threads.shutdown(cancel_futures=True)
    return 0


def _wait_for_end() -> None:
    stopped = threading.Event()
    with ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGTERM):
            stack.callback(signal.signal, number, signal.signal(number, lambda *_: stopped.set()))
        wait_interruptibly(stopped)
