"""Warns of overrides that are never called, because the engine does their work."""

from __future__ import annotations

from collections.abc import Mapping

from .._base.log import warn_user


def warn_of_unused(kind: type, base: type, hooks: Mapping[str, str]) -> None:
    """Check a new subclass of `base`. `hooks` has the alternative to each method."""
    warned = [it for it in kind.__bases__ if issubclass(it, base)]
    for name, hook in hooks.items():
        is_inherited = name not in vars(kind) and any(hasattr(it, name) for it in warned)
        if hasattr(kind, name) and not is_inherited:
            warn_user(
                f"{kind.__qualname__}.{name}() is never called by {base.__name__}, because the "
                f"engine does that work; {hook}",
                may_raise=True,
            )


def warn_of_patch(given: object, method: str) -> None:
    """Report a method that was replaced on a built-in store, lock manager or node."""
    warn_user(
        f"{method}() was replaced on a {type(given).__name__}, but the engine calls the built-in "
        "method directly; override it in a subclass"
    )
