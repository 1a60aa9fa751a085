"""The values that a workflow passes through its three steps, for us and for every peer."""

from datetime import datetime, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

from pydantic import BaseModel
from three_steps import Counted


class Line(BaseModel):
    """A line of an order."""

    sku: str
    count: int
    price: Decimal


class Order(BaseModel):
    """An order of about 280 bytes as JSON."""

    id: UUID
    at: datetime
    lines: list[Line]


_LINES = [Line(sku=f"s{n}", count=n, price=Decimal("1.50")) for n in range(5)]
_FLOATS = [1 / n for n in range(2, 1_537)]


def order(number: int) -> Order:
    """Return the order of the run with this number."""
    return Order(id=UUID(int=number), at=datetime.now(timezone.utc), lines=_LINES)


def embedding(number: int) -> list[float]:
    """Return 1,536 floats for the run with this number."""
    return [float(number), *_FLOATS]


def echo(counted: Counted, name: str, value: Any) -> Any:
    """Run a step, which returns the number, order or embedding that it receives."""
    kind = type(value)
    counted.done(name, value.id.int if kind is Order else int(value[0]) if kind is list else value)
    return value


def check(result: object, value: object) -> None:
    """Fail unless a run has returned its argument."""
    if result != value:
        raise AssertionError(f"a run with {value} gave {result}")
