"""The command-line interface: `unanimity`, or `python -m unanimity`.

This module runs a command (a "verb") and reports its errors. `parser` defines the arguments; each
command has its own module, which is imported on demand. Exit codes: 0 success, 1 the requested item
is unhealthy or missing, 2 usage error, 130 interrupted. Invariant: an error is printed as one line
on stderr that says what to do, never as a traceback. The commands are public, and this
package is private.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextvars import copy_context
from functools import cache
from importlib import import_module

from .._base.formatting import journal_options
from .output import UsageError, prepare_terminal
from .parser import build_parser

__all__ = ["main"]

# A command is the function `<command>_verb`, in the module of its name unless it is listed here.
_COMMAND_MODULES = {
    "status": "journal",
    "list": "journal",
    "show": "journal",
    "resolve": "journal",
    "abort": "journal",
    "send": "workflows",
    "check-workflows": "workflows",
    "queue": "operating",
    "rerun": "operating",
    "cancel-all": "operating",
    "retry-all": "operating",
    "rerun-all": "operating",
    "resume": "pause",
    "deadlocks": "locks",
    "reset-tokens": "tokens",
    "dead-letters": "dead_letters",
    "redrive": "dead_letters",
    "redrive-all": "dead_letters",
    "version": "journal",
}
# The environment variables that the library also uses to locate a journal.
_JOURNAL_VARIABLES = (
    "UNANIMITY_JOURNAL",
    "UNANIMITY_JOURNAL_FILE",
    "UNANIMITY_DATABASE_CONNECTION_STRING",
    "UNANIMITY_DATABASE_CONNECTION_STRING_FILE",
)

_parser = cache(build_parser)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    # Run in a copy of the context, so that the caller's context variables are unchanged.
    return copy_context().run(_run, argv)


def _run(argv: Sequence[str] | None) -> int:
    try:
        arguments = _parser().parse_args(_command_first(argv))
        prepare_terminal()
        journal_options.set(tuple(_journal_options_of(arguments)))
        _find_journal(arguments)
        module = import_module(f"{__name__}.{_COMMAND_MODULES.get(arguments.verb, arguments.verb)}")
        verb: Callable[[argparse.Namespace], int] = getattr(
            module, f"{arguments.verb.replace('-', '_')}_verb"
        )
        code = verb(arguments)
        sys.stdout.flush()
        return code
    except BrokenPipeError:
        # The reader has closed the pipe, as `head` does; avoid a second error at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except KeyboardInterrupt:
        print("unanimity: interrupted", file=sys.stderr)
        return 130
    except UsageError as error:
        print(f"unanimity: {_error_line(error)}", file=sys.stderr)
        return 2
    except Exception as error:
        print(f"unanimity: {_error_line(error)}", file=sys.stderr)
        return 1


def _command_first(argv: Sequence[str] | None) -> list[str]:
    """Move leading --journal and --config options after the command, as argparse expects."""
    words = list(sys.argv[1:] if argv is None else argv)
    count = 0
    while count < len(words) and words[count].partition("=")[0] in ("--journal", "--config"):
        count += 1 if "=" in words[count] else 2
    return words[count : count + 1] + words[:count] + words[count + 1 :]


def _journal_options_of(arguments: argparse.Namespace) -> Iterator[tuple[str, str]]:
    """Yield the --journal and --config options as they were typed, with passwords redacted."""
    for name in ("journal", "config"):
        value = getattr(arguments, name, None)
        if value:
            yield name, getattr(value, "typed", None) or _without_secrets(value)


def _find_journal(arguments: argparse.Namespace) -> None:
    """Without --journal, take the journal from --config, the environment or the default."""
    arguments.names_journal = getattr(arguments, "journal", None) is not None
    if getattr(arguments, "config", None) is not None:
        import_module(f"{__name__}.config").take_config(arguments)
        return
    arguments.settings = None
    if getattr(arguments, "journal", "") is None:
        arguments.journal = "unanimity.db"
        if any(os.environ.get(name) for name in _JOURNAL_VARIABLES):
            import_module(f"{__name__}.config").take_environment(arguments)


def _error_line(error: Exception) -> str:
    from .._base.formatting import plain
    from .._exceptions import UnanimityError

    message = plain(_without_secrets(str(error))) or type(error).__name__
    if isinstance(error, (UnanimityError, UsageError, OSError, ImportError)):
        return message
    return f"{type(error).__name__}: {message}; this is a bug in unanimity, please report it"


def _without_secrets(text: str) -> str:
    """Redact passwords in addresses. Imports the engine only if the text might contain one."""
    if "@" not in text and "=" not in text:
        return text
    from .._engine import without_secrets

    return without_secrets(text)
