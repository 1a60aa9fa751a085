"""The commands that pause and resume a store: pause, resume.

They call every running service on this machine that uses the journal and the store. Invariant: the
command fails if one of those services does not respond.
"""

from __future__ import annotations

from argparse import Namespace

from .._base.formatting import count_of, plain
from .._base.users import user_name
from .journal import open_deployment
from .output import report


def pause_verb(arguments: Namespace) -> int:
    """Pause a store in all running services."""
    with open_deployment(arguments) as deployment:
        count = deployment.pause(arguments.store, arguments.reason, user_name(), again=True)
    return _print_outcome(arguments, "paused", count)


def resume_verb(arguments: Namespace) -> int:
    """Resume a store in all running services."""
    with open_deployment(arguments) as deployment:
        count = len(deployment.resume(arguments.store, None, user_name()))
    return _print_outcome(arguments, "resumed", count)


def _print_outcome(arguments: Namespace, what: str, services: int) -> int:
    text = f"{plain(arguments.store)} is {what} in {count_of(services, 'service')}"
    report(arguments, {"store": arguments.store, what: True, "services": services}, text)
    return 0
