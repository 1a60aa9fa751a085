"""`manage.py unanimity COMMAND`: the unanimity CLI, for the project's service.

Most commands only read the service's journal. `recover` and `serve` also need its stores, so they
use the service itself.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from threading import Event
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from unanimity._runtime.system import wait_interruptibly
from unanimity.cli import main
from unanimity.contrib.django import close_service, get_service

from ....._coordination.internals import Internals


class Command(BaseCommand):  # type: ignore[misc]
    """Handles `recover` and `serve`, and forwards all other commands to the CLI."""

    help = (
        "Runs a command of unanimity, such as `stuck`, `doctor` or `show ID`, for this project. "
        "`recover` finishes what processes that died have left; `serve` does so all the time, and "
        "sends what is in the outbox, until it is stopped."
    )
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        """Accept all remaining arguments."""
        parser.add_argument(
            "arguments", nargs=argparse.REMAINDER, help=("the arguments for `unanimity`")
        )

    def handle(self, *_: Any, arguments: list[str], **options: Any) -> None:
        """Run the command, and exit with its exit code."""
        if arguments == ["serve"]:
            self._serve()
        elif arguments == ["recover"]:
            self._recover()
        elif arguments[:1] == ["worker"]:
            sys.exit(main(["worker", *arguments[1:], *_default_service(arguments)]))
        else:
            _forward_to_cli(arguments)

    def _recover(self) -> None:
        found = vars(get_service().recover())
        close_service()
        for name, ids in found.items():
            self.stdout.write(f"{name:<12} {len(ids)}")
        if found["in_doubt"]:
            raise CommandError(
                "these coordinations are still in doubt after recovery: "
                f"{', '.join(found['in_doubt'])}"
            )

    def _serve(self) -> None:
        stopped = Event()
        signals = (signal.SIGINT, signal.SIGTERM)
        before = [signal.signal(each, lambda *_: stopped.set()) for each in signals]
        try:
            get_service().start()
            self.stdout.write("serving; press Ctrl-C or send SIGTERM to stop")
            self.stdout.flush()
            wait_interruptibly(stopped)
        finally:
            close_service()
            for each, handler in zip(signals, before, strict=True):
                signal.signal(each, handler)


def _default_service(arguments: list[str]) -> list[str]:
    """Return the project's service for `worker`, unless the arguments begin with another."""
    is_named = len(arguments) > 1 and not arguments[1].startswith("-")
    return [] if is_named else ["unanimity.contrib.django:get_service"]


def _forward_to_cli(arguments: list[str]) -> None:
    journal = Internals(get_service()._async).journal
    if journal == "memory:":
        raise CommandError(
            "the service's journal is in memory, so management commands cannot read it"
        )
    before = os.environ.get("UNANIMITY_JOURNAL")
    os.environ["UNANIMITY_JOURNAL"] = journal
    try:
        code = main(arguments)
    finally:
        # Restore the variable, because the process keeps running after `call_command`.
        os.environ.pop("UNANIMITY_JOURNAL")
        if before is not None:
            os.environ["UNANIMITY_JOURNAL"] = before
    if code:
        sys.exit(code)
