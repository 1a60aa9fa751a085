"""Constructors whose events depend on their arguments load at least as well as in 0.3.0."""

import random
import threading
from datetime import date, datetime
from uuid import uuid4

import pytest

from suite import seed, sized
from unanimity import CoordinationService, InvalidUse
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
    ],
)
async def test_a_constructor_can_rely_on_its_own_events(lines):
    kind = class_with(lines)
    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        orders = Aggregates(service, kind, "audit")
        await orders.add("a", saved := kind(7))
        assert state_of(await orders.get("a")) == state_of(saved)


@pytest.mark.parametrize(
    "lines",
    [
        ["self.rename(value); assert self.name == value", "self.open(); self.status = 'active'"],
        ["if value: self.discount(5)", "self.open(); self.discount(0); self.seen = self.status"],
    ],
)
async def test_an_assignment_that_a_load_would_move_is_rejected(lines):
    kind = class_with(lines)
    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        with pytest.raises(InvalidUse, match="@event"):
            await Aggregates(service, kind, "audit").add("a", kind(7))


async def test_what_loaded_correctly_in_0_3_0_still_does():
    rng, compared, wrong, rejected = random.Random(seed()), 0, [], []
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
                try:
                    await orders.add(str(compared), saved)
                except InvalidUse:
                    rejected.append(lines)
                    continue
                try:
                    found = state_of(await orders.get(str(compared)))
                except (AssertionError, AttributeError, ValueError) as error:
                    found = {"error": error}
                if found != expected:
                    wrong.append((lines, events, expected, found))
    # This affects one constructor in 12,000. Any other kind or rate is a new fault.
    assert all(any(it.endswith(POSITIONAL) for it in lines) for lines in rejected)
    assert len(rejected) <= 2 + compared // 1000
    assert not wrong


class Ticket(Order):
    def __init__(self, is_urgent=False, mailer=None, due=date(2030, 1, 1)):
        self.tags, self.status = set(), "draft"
        self.mailer, self.lock = mailer, threading.Lock()
        self.dates = {"due": due}
        if is_urgent:
            self.tag("urgent")
        self.open()
        self.tag("new")
        self.reported_status = self.status


class Alarm(Order):
    def __init__(self, is_urgent=False):
        self.tags = set()
        if is_urgent:
            self.tag("urgent")
        self.first_tags = len(self.tags)


@pytest.mark.parametrize(("kind", "name"), [(Ticket, "reported_status"), (Alarm, "first_tags")])
async def test_an_aggregate_that_would_load_differently_is_not_added(kind, name):
    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        with pytest.raises(InvalidUse, match=f"value in '{name}'; decorate .*@event"):
            await Aggregates(service, kind, "audit").add("one", kind(is_urgent=True))
        assert await service.read_stream("one") == []


async def test_collaborators_are_ignored_but_times_are_not(caplog):
    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        tickets = Aggregates(service, Ticket, "audit")
        await tickets.add("one", Ticket(mailer=Audit()))
        assert not caplog.records
        with pytest.raises(InvalidUse, match="another value in 'dates'"):
            await tickets.add("two", Ticket(due=date(2031, 1, 1)))


@pytest.mark.parametrize("opens", [False, True])
async def test_an_argument_whose_default_is_generated_is_not_lost(opens):
    class Loan(Order):
        def __init__(self, id=None):
            self.id = id or uuid4()
            if opens:
                self.open()

    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        (loan := Loan(uuid4())).rename("car")
        with pytest.raises(InvalidUse, match="another value in 'id'"):
            await Aggregates(service, Loan, "audit").add("one", loan)


async def test_a_date_whose_default_is_the_current_time_is_compared():
    class Loan(Order):
        def __init__(self, due=None):
            self.due = due or datetime.now()
            self.open()

    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        with pytest.raises(InvalidUse, match="another value in 'due'"):
            await Aggregates(service, Loan, "audit").add("one", Loan(datetime(2031, 1, 1)))


@pytest.mark.parametrize("due", [date(2031, 1, 1), "2031-01-01", [2031, 1]])
@pytest.mark.parametrize("parameter", ["due", "due=None"])
async def test_an_aggregate_that_would_lose_an_argument_is_not_added(parameter, due):
    namespace = {}
    exec(f"def __init__(self, {parameter}): self.due = due; self.open()", namespace)
    kind = type("Loan", (Order,), {"__init__": namespace["__init__"]})
    async with CoordinationService({"audit": Audit()}, journal="memory:") as service:
        with pytest.raises(InvalidUse, match=r"decorate .*@event"):
            await Aggregates(service, kind, "audit").add("one", kind(due))
        assert await service.read_stream("one") == []
