"""Reads the topic and the value from the form that sends a message to a run.

Invariant: a value is sent as it was written, or is rejected.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any

from .._base.formatting import is_blank
from .._engine import CANCEL_TOPIC, RETRY_TOPIC

_BUTTONS = {CANCEL_TOPIC: "Cancel run", RETRY_TOPIC: "Retry run"}


class FormError(Exception):
    """A field is invalid. The message is one or more complete sentences."""


def message_in(fields: Mapping[str, str]) -> tuple[str, Any]:
    """Return the topic and the value. An empty value is None."""
    topic, text = fields.get("topic", ""), fields.get("value", "")
    if is_blank(topic):
        raise FormError("The topic is empty.")
    if topic in _BUTTONS:
        raise FormError(f'The topic {topic} is reserved; use the button "{_BUTTONS[topic]}".')
    if not text.strip():
        return topic, None
    try:
        return topic, json.loads(
            text, parse_float=_finite, parse_constant=_finite, object_pairs_hook=_object
        )
    except json.JSONDecodeError as error:
        raise FormError(
            f"The value is not valid JSON: {error.msg.removesuffix(' at')} at line {error.lineno}, "
            f'column {error.colno}. A string needs double quotes, as in "yes".'
        ) from None
    except ValueError as error:
        raise FormError(f"The value is not valid JSON: {error}.") from None
    except RecursionError:
        raise FormError("The value is nested too deeply.") from None


def _finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"{text} is not a finite number")
    return number


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(f"the key {key!r} appears twice in one object")
        found[key] = value
    return found
