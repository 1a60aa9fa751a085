"""Objects to overrides that are never called, because the engine does their work."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NoReturn

from .._base.log import warn_user
from .._exceptions import InvalidUse

# The private methods that the original interface implements, so that an override changes what it
# does. It only calls the others, so every program that was written against it defines them.
IMPLEMENTED = frozenset(
    {
        *("_execute_2pc", "_send_prepare_messages", "_send_prepare_to_store"),
        *("_replicate_to_majority", "_check_lock_compatibility", "_are_locks_compatible"),
    }
)


def check_unused(kind: type, base: type, hooks: Mapping[str, str]) -> None:
    """Check a new subclass of `base`. `hooks` has the alternative to each method."""
    for name in hooks.keys() & IMPLEMENTED:
        if hasattr(kind, name):
            reject_unused(kind, base, name, hooks[name])
    warned = [it for it in kind.__bases__ if issubclass(it, base)]
    for name, hook in hooks.items():
        is_inherited = name not in vars(kind) and any(hasattr(it, name) for it in warned)
        if hasattr(kind, name) and not is_inherited:
            warn_user(_never_called(kind, base, name, hook), may_raise=True)


def reject_unused(kind: type, base: type, name: str, hook: str) -> NoReturn:
    """Reject a replacement of one of the `IMPLEMENTED` methods."""
    raise InvalidUse(_never_called(kind, base, name, hook))


def _never_called(kind: type, base: type, name: str, hook: str) -> str:
    return (
        f"{kind.__qualname__}.{name}() is never called by {base.__name__}, because the engine does "
        f"that work; {hook}"
    )


def reject_patch(given: object, method: str) -> NoReturn:
    """Reject a method that was replaced on a built-in store, lock manager or node."""
    raise InvalidUse(
        f"{method}() cannot be replaced on a {type(given).__name__}, because the engine calls the "
        "built-in method directly; override it in a subclass"
    )
