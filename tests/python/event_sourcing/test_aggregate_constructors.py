"""Constructors whose events depend on their arguments load at least as well as in 0.3.0."""

import random

import pytest

from suite import seed, sized
from unanimity import CoordinationService
from unanimity.aggregates import Aggregates, event, new_events


class Audit:
    def apply_event(self, event):
        pass


class Order:
    @event("discounted")
    def discount(self, amount):
        self.total -= amount

    @event("opened")
    def open(self):
        self.status = "open"

    @event("assigned")
    def assign(self, owner):
        if self.status != "open":
            raise ValueError("not open")
        self.owner = owner

    @event("named")
    def rename(self, name):
        self.name = name

    @event("tagged")
    def tag(self, tag):
        self.tags.add(tag)

    @event("shipped")
    def ship(self):
        self.first = min(self.tags)


CALLS = [
    "self.discount(5)",
    "self.discount(value)",
    "self.open()",
    "self.open(); self.assign('ann')",
    "self.assign(value)",
    "self.rename(value)",
    "self.tag('a')",
    "self.tag('a'); self.ship()",
]
OTHERS = [
    "assert self.status == 'open'",
    "assert self.name == value",
    "self.status = 'active'",
    "self.name = value",
    "self.seen = self.status",
    "self.tags.add('b')",
]
# These lines depend on their position among the events that assign the status.
POSITIONAL = ("self.status = 'active'", "self.seen = self.status")
UNRECORDED = pytest.mark.xfail(
    strict=True,
    raises=AssertionError,
    reason="a stream does not record which events came from the constructor; if the calls depend "
    "on an argument, the constructor's own assignments can take effect at another position",
)


def class_with(lines):
    start = "self.total, self.status, self.owner, self.tags = 0, 'draft', None, set()"
    namespace = {}
    exec("\n    ".join(["def __init__(self, value=0):", start, *lines]), namespace)
    return type("Generated", (Order,), {"__init__": namespace["__init__"]})


def state_of(aggregate):
    return {name: it for name, it in vars(aggregate).items() if not name.startswith("_")}


def loaded_by_0_3_0(kind, events):
    """Run the constructor, and then each event that it has not recorded at the same position."""
    methods = {"discounted": "discount", "opened": "open", "assigned": "assign"}
    methods |= {"named": "rename", "tagged": "tag", "shipped": "ship"}
    aggregate = kind()
    own = new_events(aggregate)
    for position, (name, data) in enumerate(events):
        if own[position : position + 1] != [(name, data)]:
            getattr(aggregate, methods[name])(**data)
    return aggregate


@pytest.mark.parametrize(
    "lines",
    [
        ["if value: self.discount(value)", "self.open()", "self.assign('ann')"],
        ["if value: self.discount(value)", "self.open()", "assert self.status == 'open'"],
        ["if value: self.discount(value)", "self.tag('a')", "self.ship()", "self.discount(5)"],
        ["self.rename(value)", "assert self.name == value", "self.discount(5)"],
        ["self.rename(value)", "self.open()", "self.status = 'active'"],
        pytest.param(
            [
                "self.rename(value); assert self.name == value",
                "self.open(); self.status = 'active'",
            ],
            marks=UNRECORDED,
        ),
        pytest.param(
            [
                "if value: self.discount(5)",
                "self.open(); self.discount(0); self.seen = self.status",
            ],
            marks=UNRECORDED,
        ),
    ],
)
async def test_a_constructor_can_rely_on_its_own_events(lines):
    kind = class_with(lines)
    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        orders = Aggregates(service, kind, "audit")
        await orders.add("a", saved := kind(7))
        assert state_of(await orders.get("a")) == state_of(saved)


async def test_what_loaded_correctly_in_0_3_0_still_does(request):
    rng, compared, wrong = random.Random(seed()), 0, []
    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        while compared < sized(gate=150, long=5000):
            lines = [
                rng.choice(["", "", "if value: ", "if not value: "])
                + rng.choice(rng.choice([CALLS, CALLS, OTHERS]))
                for _ in range(rng.randint(1, 5))
            ]
            kind, later = class_with(lines), rng.sample(CALLS, rng.randint(0, 2))
            try:
                saved = kind(rng.choice([0, 7, 7, 7]))
                exec("\n".join(later), {"self": saved, "value": 3})
                events = new_events(saved)
                expected = state_of(loaded_by_0_3_0(kind, events))
            except (AssertionError, AttributeError, ValueError):
                continue
            if events and expected == state_of(saved):
                compared += 1
                orders = Aggregates(service, kind, "audit")
                await orders.add(str(compared), saved)
                try:
                    found = state_of(await orders.get(str(compared)))
                except (AssertionError, AttributeError, ValueError) as error:
                    found = {"error": error}
                if found != expected:
                    wrong.append((lines, events, expected, found))
    # The known fault affects one constructor in 12,000. Any other kind or rate is a new fault.
    known = [lines for lines, *_ in wrong if any(it.endswith(POSITIONAL) for it in lines)]
    if 0 < len(wrong) == len(known) <= 2 + compared // 1000:
        request.applymarker(UNRECORDED)
    assert not wrong
