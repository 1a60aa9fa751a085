"""Rephrases engine messages for the console.

Engine messages suggest commands and methods, for which the console has buttons, and name the store
method that raised an error. The patterns also match the wording of older versions, which journals
still contain. Invariant: text written by a store or a person is left unchanged.
"""

from __future__ import annotations

import re

_REWRITES = (
    # Remove the advice, which the buttons replace.
    (
        re.compile(
            r"; (?:later operations on the same key are blocked; "
            r"|what comes after it on the same key waits; )?"
            r"(?:fix|mend) the cause(?: and|, then) redrive .*",
            re.DOTALL,
        ),
        "",
    ),
    (re.compile(r"^(?:(?:Commit|Abort) phase failed - )?manual intervention required: "), ""),
    # These two exception classes add no information.
    (re.compile(r"store '[^']*': \w+\(\) raised (?:(?:Permanent|RuntimeError): )?"), ""),
    # Remove the cause, which the page shows above the message.
    (re.compile(r"^'[^']*' on .*? failed (?:once|\d+ times): "), ""),
    (
        re.compile(r"^no \w+ lock on '(.*?)' within \d+ ms; (.*) in the way$", re.DOTALL),
        r"timed out waiting for the lock \1, blocked by \2",
    ),
    (re.compile(r"^redriven by an operator\b"), "retried"),
)


def in_words(message: str) -> str:
    """Return a message without the parts that the page already shows."""
    for pattern, words in _REWRITES:
        message = pattern.sub(words, message, count=1)
    return message
