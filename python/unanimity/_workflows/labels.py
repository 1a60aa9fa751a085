"""Validates the labels of runs."""

from __future__ import annotations

from collections.abc import Mapping

from .._base.arguments import checked_text
from .._exceptions import InvalidRequest

__all__ = ["checked_labels"]

_LABELS_MAX = 16
_NAME_MAX = 64
_VALUE_MAX = 400


def checked_labels(labels: object) -> dict[str, str]:
    """Return a copy of valid labels, or raise `InvalidRequest`."""
    if not isinstance(labels, Mapping):
        raise InvalidRequest(f"labels must be a dict of strings, got {labels!r}")
    if len(labels) > _LABELS_MAX:
        raise InvalidRequest(f"a run can have at most {_LABELS_MAX} labels, got {len(labels)}")
    for name, value in labels.items():
        _check(checked_text(name, "the name of a label", None), "the name of a label", _NAME_MAX)
        if not isinstance(value, str):
            raise InvalidRequest(
                f"the label '{name}' must be a string, got {value!r}; convert it with str()"
            )
        _check(value, f"the label '{name}'", _VALUE_MAX)
    return dict(labels)


def _check(text: str, what: str, length_max: int) -> None:
    if len(text) > length_max:
        raise InvalidRequest(f"{what} must have at most {length_max} characters, got {len(text)}")
    if "\0" in text or text != text.encode(errors="replace").decode():
        raise InvalidRequest(f"{what} must not contain NUL or a lone surrogate, got {text!r}")
