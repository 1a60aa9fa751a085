"""Metric families: validation of names, labels and values, and the Prometheus text format.

Invariants: an invalid value raises a ValueError or TypeError that names the metric and says what is
expected; each sample is exactly one line of output and parses back to the same value, whatever its
label values or help text contain.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import accumulate, pairwise

_NAME = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")
_LABEL = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
_VALUE_LENGTH_MAX = 1_000
_AGGREGATORS: dict[str, Callable[[tuple[float, float]], float]] = {
    "sum": sum,
    "highest": max,
    "lowest": min,
}

Labels = tuple[tuple[str, str], ...]
"""Pairs of a name and a value, sorted by name."""


@dataclass
class Buckets:
    """A histogram: one count per upper bound, plus a final count for values above all bounds."""

    counts: list[int]
    total: float = 0.0


@dataclass
class Family:
    """All samples of one metric."""

    kind: str
    help: str = ""
    bounds: tuple[float, ...] = ()
    label_names: tuple[str, ...] | None = None
    across: str = "sum"
    samples: dict[Labels, float | Buckets] = field(default_factory=dict)
    is_full: bool = False

    def take(self, labels: Labels, value: float | Buckets) -> None:
        """Merge in a sample from another service."""
        known = self.samples.get(labels)
        if isinstance(value, Buckets) and isinstance(known, Buckets):
            counts = [a + b for a, b in zip(known.counts, value.counts, strict=True)]
            self.samples[labels] = Buckets(counts, known.total + value.total)
        elif not isinstance(value, Buckets) and isinstance(known, (int, float)):
            self.samples[labels] = _AGGREGATORS[self.across]((known, value))
        else:
            self.samples[labels] = value


def lines_of(name: str, family: Family) -> list[str]:
    """Format one metric: its help text, its type, and its samples sorted by labels."""
    lines = []
    if family.help:
        text = family.help.replace("\\", r"\\").replace("\n", r"\n")
        lines.append(f"# HELP {name} {text}")
    lines.append(f"# TYPE {name} {family.kind}")
    for labels, value in sorted(family.samples.items()):
        if isinstance(value, Buckets):
            limits = map(_number_text, (*family.bounds, math.inf))
            for limit, count in zip(limits, accumulate(value.counts), strict=True):
                lines.append(f"{name}_bucket{_label_text((*labels, ('le', limit)))} {count}")
            lines.append(f"{name}_sum{_label_text(labels)} {_number_text(value.total)}")
            lines.append(f"{name}_count{_label_text(labels)} {sum(value.counts)}")
        else:
            lines.append(f"{name}{_label_text(labels)} {_number_text(value)}")
    return lines


def _label_text(labels: Labels) -> str:
    if not labels:
        return ""
    pairs = ",".join(f'{label}="{_escaped(value)}"' for label, value in labels)
    return f"{{{pairs}}}"


def _escaped(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


def _number_text(value: float) -> str:
    if math.isnan(value):
        return "NaN"
    if math.isinf(value):
        return "+Inf" if value > 0 else "-Inf"
    if value == int(value) and abs(value) < 2**53:
        return str(int(value))
    return repr(float(value))


def number(name: object, value: object) -> float:
    """Validate a number. Raises TypeError or ValueError."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise TypeError(f"{name}: the value must be a number, got {type(value).__name__}")
    try:
        return float(value)
    except OverflowError:
        raise ValueError(f"{name}: the value is too large for a float") from None


def checked_name(name: object) -> str:
    """Validate a metric name."""
    if not isinstance(name, str):
        raise TypeError(f"the metric name must be a str, got {type(name).__name__}")
    if not _NAME.fullmatch(name) or len(name) > _VALUE_LENGTH_MAX:
        raise ValueError(
            f"{name[:100]!r} is not a valid metric name; use letters, digits, _ and :, and do "
            "not start with a digit"
        )
    return name


def checked_labels(name: object, labels: object, kind: str) -> Labels:
    """Validate labels, and return them sorted by name, with values converted to str."""
    if labels is None:
        return ()
    if not isinstance(labels, Mapping):
        raise TypeError(f"{name}: labels must be a dict, got {type(labels).__name__}")
    return tuple(sorted((_label(name, key, kind), _value(v, name)) for key, v in labels.items()))


def _label(name: object, label: object, kind: str) -> str:
    if not isinstance(label, str) or not _LABEL.fullmatch(label) or label.startswith("__"):
        raise ValueError(
            f"{name}: {label!r} is not a valid label name; use letters, digits and _, and do not "
            "start with a digit or __"
        )
    if label == "le" and kind == "histogram":
        raise ValueError(
            f"{name}: the label 'le' is reserved for histogram buckets; use another name"
        )
    return label


def _value(value: object, name: object) -> str:
    if isinstance(value, (bool, int, float)):
        value = str(value)
    if not isinstance(value, str):
        raise TypeError(f"{name}: a label value must be a str, got {type(value).__name__}")
    # Replace lone surrogates, which cannot be encoded in the response.
    return value[:_VALUE_LENGTH_MAX].encode("utf-8", "replace").decode()


def bounds(name: str, buckets: Iterable[float]) -> tuple[float, ...]:
    """Validate a histogram's upper bounds. The infinite bound is implicit."""
    bounds = [number(name, bound) for bound in buckets]
    finite = tuple(bound for bound in bounds if bound != math.inf)
    is_growing = all(low < high for low, high in pairwise(finite))
    if not finite or not is_growing or not all(map(math.isfinite, finite)):
        raise ValueError(
            f"{name}: buckets must be strictly increasing upper bounds, got {bounds!r}"
        )
    return finite
