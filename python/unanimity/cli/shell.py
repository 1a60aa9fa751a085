"""The former import path of the functions that format shell commands."""

from .._base.formatting import command, journal_options, quoted

__all__ = ["command", "journal_options", "quoted"]
