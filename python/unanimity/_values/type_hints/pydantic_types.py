"""Values that are not models and that pydantic knows how to serialize, such as `HttpUrl`."""

from __future__ import annotations

import sys
from typing import Any

from ..caching import by_class
from ..problems import Problem


def is_pydantic_type(kind: type) -> bool:
    """Whether the class defines its own pydantic schema."""
    is_core_url = kind.__module__.startswith("pydantic_core") and kind.__name__.endswith("Url")
    return "pydantic" in sys.modules and (
        is_core_url or hasattr(kind, "__get_pydantic_core_schema__")
    )


def is_marker(kind: type) -> bool:
    """Whether this is a class like `EmailStr`, whose values are instances of another class."""
    return kind.__module__.startswith("pydantic.") and kind.__bases__ == (object,)


@by_class
def _adapter(kind: type) -> Any:
    return sys.modules["pydantic"].TypeAdapter(kind)


def dumped(value: Any) -> Any:
    """Serialize a value, and check that it survives a round trip."""
    kind: Any = type(value)
    if hasattr(value, "get_secret_value"):
        raise Problem(
            f"is a {kind.__name__}, which the journal would store unencrypted; pass the name of "
            "the secret, or call register_type() with functions that encrypt it"
        )
    plain = _adapter(kind).dump_python(value, mode="json", round_trip=True)
    again = loaded(kind, plain)
    has_equality = any("__eq__" in vars(base) for base in kind.__mro__[:-1])
    if type(again) is not kind or (has_equality and again != value):
        raise Problem(f"is a {kind.__name__}, which pydantic cannot restore; use register_type()")
    return plain


def loaded(kind: type, plain: Any) -> Any:
    """The inverse of `dumped`."""
    return _adapter(kind).validate_python(plain)
