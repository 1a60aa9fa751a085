"""Copies recorded values for display, without their credentials.

Invariant: a known secret is never shown, and a credential shows at most where it applies.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import pairwise
from typing import Any

from .._values.masking.credentials import (
    MASK,
    is_descriptive_field,
    is_secret_field,
    is_secret_option,
    masked_message,
    named_fields,
)
from .._values.tags import Tagged

# The rest of a longer string is searched only for known secrets.
_SEARCHED_MAX = 100_000
_NUMBERS = frozenset((int, float, bool, type(None)))


def masked(value: Any, secrets: Collection[str] = ()) -> Any:
    """Return the plain form of a recorded value, with `***` in place of credentials."""
    while isinstance(value, Tagged):
        value = value.plain()
    if isinstance(value, str):
        for secret in sorted(secrets, key=len, reverse=True):
            value = value.replace(secret, MASK)
        return masked_message(value[:_SEARCHED_MAX]) + value[_SEARCHED_MAX:]
    if type(value) is dict:
        return {
            key: _masked_credential(name, it, secrets)
            if is_secret_field(name)
            else masked(it, secrets)
            for key, (name, it) in zip(value, named_fields(value.items()), strict=True)
        }
    if type(value) in (list, tuple) and not _NUMBERS.issuperset(map(type, value)):
        # Headers are often pairs of a name and a value.
        if len(value) == 2 and is_secret_field(value[0]) and isinstance(value[1], (str, bytes)):
            return type(value)((value[0], MASK))
        # A loop needs one frame for each level, so the deepest allowed value fits into the stack.
        items = []
        for before, it in pairwise([None, *value]):
            items.append(MASK if is_secret_option(before) else _option(it) or masked(it, secrets))
        return type(value)(items)
    return value


def _masked_credential(name: object, value: Any, secrets: Collection[str]) -> Any:
    """Mask a credential, except for fields such as its region, host or user."""
    while isinstance(value, Tagged):
        value = value.plain()
    if type(value) is dict and (shown := {it for it in value if is_descriptive_field(it, name)}):
        return {key: masked(it, secrets) if key in shown else MASK for key, it in value.items()}
    return MASK if _is_set(value) else value


def _option(item: Any) -> str | None:
    """Return the masked form of a command line's word such as `--password=x`, or else None."""
    if type(item) is str and item.startswith("--"):
        option, _, joined = item.partition("=")
        if joined and is_secret_option(option):
            return f"{option}={MASK}"
    return None


def _is_set(value: Any) -> bool:
    return not (value is None or isinstance(value, bool) or (type(value) is str and not value))
