"""A set from the journal iterates in sorted order, however it is changed."""

from __future__ import annotations

import copy
import pickle
import random
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from suite import budgeted, seed
from unanimity._values.kinds import sets
from unanimity._values.kinds.sets import StableSet, in_stable_order


@pytest.mark.parametrize(
    "take", [StableSet.pop, lambda it: it.remove(next(iter(it)))], ids=["pop", "remove"]
)
def test_draining_a_set_does_not_sort_it_for_each_item(take, monkeypatch) -> None:
    keys, key = [], sets._key
    monkeypatch.setattr(sets, "_key", lambda it: keys.append(it) or key(it))
    items = StableSet(map(str, range(200)))
    for number in range(100):
        take(items)
        items.add(f"new {number}")
    while items:
        take(items)
    assert len(keys) < 2000


def test_the_order_is_sorted_after_every_change() -> None:
    chance = random.Random(seed())
    pool: list[Any] = [*"abcdef", 1, 1.0, Decimal(1), 2, None, (1, "a"), UUID(int=1)]
    items = StableSet(pool)
    many = ["update", "difference_update", "intersection_update", "symmetric_difference_update"]
    many += ["__ior__", "__iand__", "__isub__", "__ixor__", "__init__"]
    for _ in budgeted(range(2000)):
        name = chance.choice([*many, *["add", "discard", "pop"] * 6, "clear"])
        if name in many:
            getattr(items, name)(set(chance.sample(pool, 6)))
        elif name in ("add", "discard"):
            getattr(items, name)(chance.choice(pool))
        elif items:
            getattr(items, name)()
        if chance.random() < 0.5:
            assert repr(list(items)) == repr(in_stable_order(set.__iter__(items)))


def test_iterators_and_copies_are_independent_of_later_changes() -> None:
    items = StableSet("bc")
    others = [iter(items), copy.copy(items), pickle.loads(pickle.dumps(items))]
    items.add("a")
    items.remove("c")
    assert list(items) == ["a", "b"]
    assert list(map(list, others)) == [["b", "c"]] * 3


def test_items_that_change_are_sorted_again() -> None:
    @dataclass(eq=False)
    class Job:
        rank: int

    first, second = Job(1), Job(2)
    jobs = StableSet([first, second])
    assert list(jobs) == [first, second]
    first.rank = 3
    assert list(jobs) == [second, first]
