"""`Binder` agrees with `inspect.Signature`."""

import inspect
import itertools

import pytest

from unanimity._values.type_hints.argument_binding import Binder

FUNCTIONS = [
    lambda: None,
    lambda a, b, c: None,
    lambda a, b=2, c=3: None,
    lambda a, /, b, *, c=3: None,
    lambda a, *b, **c: None,
]


def outcome(bind, *arguments):
    try:
        return list(bind(*arguments).items())
    except TypeError as error:
        return str(error)


@pytest.mark.parametrize("function", FUNCTIONS, ids=lambda it: str(inspect.signature(it)))
def test_every_call_is_bound_or_rejected_as_by_the_signature(function):
    signature = inspect.signature(function)

    def reference(args, kwargs):
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    for positions, keywords in itertools.product(range(5), range(4)):
        for names in itertools.permutations("abcd", keywords):
            call = tuple(range(positions)), {name: name.upper() for name in names}
            assert outcome(Binder(signature).named, *call) == outcome(reference, *call)
