"""The list of commands in `unanimity --help`, grouped by task, with the everyday ones first."""

from __future__ import annotations

import argparse
from collections.abc import Iterable

GROUPS = {
    "see what is happening": "status list show stuck top console doctor",
    "try it out": "demo bench",
    "repair work that is stuck": "resolve abort dead-letters redrive redrive-all recover",
    "workflows": "worker send queue rerun cancel-all retry-all rerun-all check-workflows",
    "locks": "locks deadlocks reset-tokens",
    "stores and their data": "pause resume compare erase adopt events",
    "the journal": "backup restore reconcile move migrate gc export",
    "the cluster": "node raft",
    "setup": "config completion version",
}


class GroupedHelp(argparse.RawDescriptionHelpFormatter):
    """Formats the commands as one section for each group."""

    def add_argument(self, action: argparse.Action) -> None:
        """Add an option, or all commands."""
        if not isinstance(action, argparse._SubParsersAction):
            return super().add_argument(action)
        commands = {it.dest: it for it in action._choices_actions}
        # The caller has started a section, and will end one. An empty section is not shown.
        for title, names in GROUPS.items():
            self.end_section()
            self.start_section(title)
            self.add_arguments(_briefly(commands[name] for name in names.split()))


def _briefly(commands: Iterable[argparse.Action]) -> Iterable[argparse.Action]:
    """Leave the details after a semicolon to the command's own help."""
    for it in commands:
        yield argparse.Action([], it.dest, help=(it.help or "").partition("; ")[0])
