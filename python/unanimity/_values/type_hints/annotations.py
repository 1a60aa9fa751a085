"""Reads signatures and annotations, one annotation at a time.

Invariant: a name that cannot be resolved, such as one imported under `TYPE_CHECKING`, is treated as
`Any`, and does not affect the rest of that annotation or any other annotation.
"""

from __future__ import annotations

import builtins
import inspect
import sys
from collections import ChainMap
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from .declarations import free_variables, inserted_parameters


class _UnresolvedType(type):
    def __getattr__(cls, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return cls

    def __getitem__(cls, arguments: Any) -> Any:
        return cls


class Unresolved(metaclass=_UnresolvedType):
    """A placeholder for a name that does not exist at run time."""


class _Namespace(ChainMap[str, Any]):
    def __missing__(self, name: str) -> Any:
        return Unresolved


if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

    def _signature(function: Callable[..., Any], **options: Any) -> inspect.Signature:
        try:
            return inspect.signature(function, annotation_format=Format.FORWARDREF, **options)
        except Exception:
            return inspect.signature(function, annotation_format=Format.STRING, **options)

    def _own_annotations(owner: Any) -> Mapping[str, Any]:
        try:
            return get_annotations(owner)
        except Exception:
            # As strings, they can be evaluated separately.
            return get_annotations(owner, format=Format.STRING)

else:

    def _signature(function: Callable[..., Any], **options: Any) -> inspect.Signature:
        return inspect.signature(function, **options)

    def _own_annotations(owner: Any) -> Mapping[str, Any]:
        return inspect.get_annotations(owner)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature for callers, without requiring that its annotations can be evaluated."""
    found = _signature(function)
    if inserted := inserted_parameters(function):
        kept = [it for it in found.parameters.values() if it.name not in inserted]
        return found.replace(parameters=kept)
    return found


def outer_signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a wrapper, instead of that of the function that it wraps."""
    return _signature(function, follow_wrapped=False)


def _defining(owner: Any) -> Any:
    """Return the class or plain function that holds a callable's annotations."""
    while not isinstance(owner, type):
        owner = inspect.unwrap(owner)
        if isinstance(owner, partial):
            owner = owner.func
        elif inspect.ismethod(owner):
            owner = owner.__func__
        elif not inspect.isroutine(owner) and inspect.isfunction(type(owner).__call__):
            owner = type(owner).__call__
        else:
            break
    return owner


def annotations_of(owner: Any) -> Mapping[str, Any]:
    """Return the annotations of a function or class, without inherited ones. Some are strings."""
    try:
        return _own_annotations(_defining(owner))
    except (TypeError, ValueError):
        return {}


def namespace_of(owner: Any) -> Mapping[str, Any]:
    """Return the names that the annotations of a function, class or type alias can refer to."""
    own: dict[str, Any] = {}
    if isinstance(owner, type):
        own = {name: it for name, it in vars(owner).items() if isinstance(it, type)}
        own[owner.__name__] = owner
    elif callable(owner):
        owner = _defining(owner)
        own = free_variables(owner) if inspect.isfunction(owner) else {}
    parameters = getattr(owner, "__type_params__", ())
    if isinstance(parameters, tuple):
        own |= {parameter.__name__: parameter for parameter in parameters}
    module = sys.modules.get(getattr(owner, "__module__", ""))
    outer = getattr(owner, "__globals__", None) or getattr(module, "__dict__", {})
    return _Namespace(own, outer, vars(builtins))


def evaluated(text: str, namespace: Mapping[str, Any]) -> Any:
    """Evaluate an annotation from the program's source code, as `typing.get_type_hints` does."""
    try:
        return eval(text, {}, namespace)
    except Exception:
        return Unresolved
