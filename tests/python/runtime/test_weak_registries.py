"""The registries of a process can be read while another thread adds to them."""

from __future__ import annotations

import re
import sys
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

import pytest

from suite import ROOT
from unanimity._base.forks import live_members


class Member:
    """Can be referenced weakly."""


ADD = {
    WeakSet: WeakSet.add,
    WeakKeyDictionary: lambda registry, member: registry.setdefault(member, 1),
    WeakValueDictionary: lambda registry, member: registry.setdefault(id(member), member),
}


@pytest.mark.parametrize("kind", ADD)
def test_a_member_can_be_added_at_every_line_of_a_read(kind):
    registry, members = kind(), []

    def add(*_):
        members.append(Member())
        ADD[kind](registry, members[-1])
        return add

    add()
    add()
    previous = sys.gettrace()
    sys.settrace(add)
    try:
        found = live_members(registry)
    finally:
        sys.settrace(previous)
    assert set(members[:2]) <= set(found) < set(members)


def test_no_weak_collection_is_iterated_directly():
    names, offences = [], []
    for path in (ROOT / "python" / "unanimity").rglob("*.py"):
        if "Weak" not in (source := path.read_text()):
            continue
        for name in re.findall(r"([\w.]+): (?:weakref\.)?Weak\w+\[.* = ", source):
            names.append(name)
            if re.search(rf"(for [\w, ]+ in |(list|tuple|set|dict)\(){name}\b", source):
                offences.append(f"{path.name}: {name}")
    assert "_runners_of" in names
    assert offences == []
