"""Compares embeddings."""

from __future__ import annotations

from collections.abc import Mapping
from math import hypot, isclose
from numbers import Real
from operator import mul
from typing import Any

# The precision of float16, in which some stores keep embeddings.
_TOLERANCE = 1e-3


def similarity(one: Any, other: Any) -> float:
    """Return the cosine similarity of two embeddings."""
    length = hypot(*one) * hypot(*other)
    return float(sum(map(mul, one, other)) / length) if length else 0.0


def is_same_vector(written: Any, stored: Any) -> bool:
    """Whether a store, which may round and normalize, returns `stored` for an embedding."""
    if isinstance(written, Mapping) and isinstance(stored, Mapping) and "indices" in stored:
        # Stores sort a sparse vector by its indices.
        one, other = (
            dict(zip(it["indices"], it["values"], strict=True)) for it in (written, stored)
        )
        return one.keys() == other.keys() and is_same_vector(
            [one[it] for it in other], stored["values"]
        )
    if isinstance(written, Mapping):
        return isinstance(stored, Mapping) and all(
            name in stored and is_same_vector(written[name], stored[name]) for name in written
        )
    if isinstance(stored, Mapping) or len(written) != len(stored):
        return False
    if len(written) and not isinstance(written[0], Real):
        return all(map(is_same_vector, written, stored))
    # Qdrant's local mode returns either form of the same point.
    divisors = ((1, 1), (hypot(*written) or 1, 1), (1, hypot(*stored) or 1))
    return any(
        all(
            isclose(one / first, other / second, rel_tol=_TOLERANCE, abs_tol=_TOLERANCE**2)
            for one, other in zip(written, stored, strict=True)
        )
        for first, second in divisors
    )
