"""Validates the arguments of `Memory`.

Invariant: a value that any one store would alter or truncate is rejected for all stores.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Mapping, MutableSequence, Set
from copy import deepcopy
from inspect import isawaitable
from math import isfinite
from operator import index
from typing import Any
from uuid import UUID

from ..._engine import values_to_json
from ..._exceptions import InvalidRequest
from ..._governance.facts.links import Relation
from ..._runtime.bridge import in_thread
from ..._stores import is_async
from ..._views.data import as_plain
from .edits import LinkArguments
from .metadata_filter import check_bounds

# PostgreSQL cannot index much longer values.
_NAME_BYTES_MAX = 1000
_FLOAT32_MAX = 3.4028234e38
# The numpy dtype kinds for strings, bytes, times and complex numbers, which numpy would silently
# convert.
_NON_NUMERIC_KINDS = "USmMc"


def check_id(id: object) -> None:
    """Reject an invalid id."""
    _check_text("the id of a fact", id)
    if not id:
        raise InvalidRequest("the id of a fact must not be empty")


def check_text(text: object) -> None:
    """Reject invalid text."""
    _check_text("the text of a fact", text)


def check_subject(subject: object) -> None:
    """Reject a subject that `erase` could not find."""
    if subject is None:
        return
    _check_text("the subject of a fact", subject)
    if not subject:
        raise InvalidRequest(
            "the subject must not be empty; pass None for a fact without a subject"
        )


def checked_links(entities: Any, relations: Any, derived_from: Any) -> LinkArguments:
    """Validate a fact's links, and remove duplicates."""
    return LinkArguments(
        _unique("entities", entities, checked_name),
        _unique("relations", relations, _checked_relation),
        _unique("derived_from", derived_from, _checked_source),
    )


def _unique(what: str, values: Any, checked: Callable[[str, Any], Any]) -> tuple[Any, ...] | None:
    if values is None:
        return None
    if isinstance(values, (str, bytes, Mapping)) or not isinstance(values, Iterable):
        raise InvalidRequest(f"{what} must be a list, got {type(values).__name__}")
    items = [checked(f"{what}[{position}]", it) for position, it in enumerate(values)]
    return tuple(dict.fromkeys(sorted(items) if isinstance(values, Set) else items))


def checked_name(what: str, name: Any) -> str:
    """Validate the name of an entity or a relation."""
    name = _checked_source(what, name)
    if (size := len(name.encode())) > _NAME_BYTES_MAX:
        raise InvalidRequest(
            f"{what} has {size} bytes, but the limit is {_NAME_BYTES_MAX}; use a shorter name"
        )
    return str(name)


def _checked_source(what: str, name: Any) -> str:
    _check_text(what, name)
    if not name:
        raise InvalidRequest(f"{what} must not be empty")
    # For a member of an enum, this is its value.
    return str.__str__(name)


def _checked_relation(what: str, relation: Any) -> Relation:
    if not isinstance(relation, (tuple, list)) or len(relation) != len(Relation._fields):
        raise InvalidRequest(
            f'{what} must be a (source, name, target) tuple, such as ("Ann", "works at", "Acme"), '
            f"got {relation!r}"
        )
    parts = zip(Relation._fields, relation, strict=True)
    return Relation(*(checked_name(f"the {field} of {what}", name) for field, name in parts))


def _check_text(what: str, value: object) -> None:
    if not isinstance(value, str):
        kind = type(value).__name__
        # Suggest str() only for the types where it gives a useful result.
        hint = f"str({value!r})" if isinstance(value, (int, float, UUID)) else "a str"
        raise InvalidRequest(f"{what} has type {kind}; pass {hint} instead")
    if "\0" in value:
        raise InvalidRequest(
            f"{what} contains a NUL character at index {value.index(chr(0))}, which databases "
            "cannot store; remove it"
        )
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest(
            f"{what} contains a lone surrogate at index {error.start}, which is not valid "
            "Unicode; decode the text again, or replace the character"
        ) from None


def checked_limit(limit: Any, name: str = "limit") -> int:
    """Validate a number of facts. numpy integers are accepted."""
    try:
        number = 0 if isinstance(limit, bool) else index(limit)
    except TypeError:
        number = 0
    if number < 1:
        rule = {
            "limit": "(the maximum number of facts) must be a positive integer",
            "offset": "(the number of facts to skip) must be a non-negative integer",
            "hops": "must be a non-negative integer",
        }[name]
        raise InvalidRequest(f"{name} {rule}, got {limit!r}")
    return number


def check_embedding(embedding: Any, may_have_names: bool) -> None:
    """Reject an invalid vector. A vector database also accepts a dict of named vectors."""
    if isinstance(embedding, Mapping):
        if not may_have_names:
            raise InvalidRequest(
                "the embedding is a dict, but only vector databases support named vectors; pass "
                "a list or an array of numbers"
            )
    elif isinstance(embedding, str):
        raise InvalidRequest(
            "the embedding must be a list or an array of numbers, got str; to embed text "
            "automatically, pass your model's function to Memory(embed=...)"
        )
    elif not _is_vector(embedding):
        raise InvalidRequest(
            f"the embedding is {_describe(embedding)}; expected a list or an array of finite "
            "numbers"
        )


def captured_embedding(embedding: Any) -> Any:
    """Return a copy of an embedding, whose owner may reuse it. An invalid one is returned as is."""
    if isinstance(embedding, Mapping):
        return deepcopy(dict(embedding))
    if isinstance(embedding, list) or type(embedding).__name__ == "ndarray":
        return embedding.copy()
    if hasattr(embedding, "tolist"):
        return embedding.tolist()
    return list(embedding) if isinstance(embedding, MutableSequence) else embedding


def _is_vector(embedding: Any) -> bool:
    """Whether this is a list or an array of numbers that fit in float32."""
    if isinstance(embedding, Set):
        return False
    # numpy is much faster, and most embedding models have already imported it.
    numpy = sys.modules.get("numpy")
    try:
        if numpy is not None:
            given = numpy.asarray(embedding)
            if given.ndim != 1 or not given.size or given.dtype.kind in _NON_NUMERIC_KINDS:
                return False
            return bool(abs(numpy.asarray(given, dtype="f8")).max() <= _FLOAT32_MAX)
        least, greatest = min(embedding), max(embedding)
        return all(map(isfinite, embedding)) and -_FLOAT32_MAX <= least <= greatest <= _FLOAT32_MAX
    except (TypeError, ValueError, OverflowError):
        return False


def _describe(embedding: Any) -> str:
    """Describe why an embedding is invalid."""
    if not hasattr(embedding, "__len__") or isinstance(embedding, (str, bytes)):
        return f"of type {type(embedding).__name__}"
    if not len(embedding):
        return "empty"
    if len(shape := getattr(embedding, "shape", ())) > 1:
        return f"an array of shape {tuple(shape)}, which looks like a batch of embeddings"
    for position, number in enumerate(embedding):
        try:
            is_good = not isinstance(number, str) and abs(float(number)) <= _FLOAT32_MAX
        except (TypeError, ValueError, OverflowError):
            return f"invalid: element {position} has type {type(number).__name__}"
        if not is_good:
            shown = repr(number) if isinstance(number, str) else float(number)
            return f"invalid: element {position} is {shown}"
    return "not a list of numbers"


def plain_filter(where: Any, what: str) -> dict[str, Any]:
    """Convert a filter like metadata."""
    plain = plain_metadata(where, what)
    check_bounds(where)
    return plain


def plain_metadata(metadata: Any, what: str = "metadata") -> dict[str, Any]:
    """Convert metadata to the form that every store returns. For example, a date becomes a str."""
    if metadata is None:
        return {}
    if not isinstance(metadata, Mapping):
        raise InvalidRequest(
            f'{what} must be a dict, such as {{"about": "drinks"}}, got {type(metadata).__name__}'
        )
    given = dict(metadata)
    try:
        plain: dict[str, Any] = json.loads(json.dumps(given, allow_nan=False))
    except (TypeError, ValueError):
        _check_numbers(what, given)
        try:
            values_to_json(given, what)
        except ValueError as error:
            raise InvalidRequest(str(error)) from None
        plain = dict(as_plain(given))
    if "\\u0000" in (shown := json.dumps(plain)) or "\\ud" in shown:
        _check_texts(what, plain)
    return plain


def _check_numbers(what: str, value: Any) -> None:
    """Reject numbers that JSON cannot represent."""
    if isinstance(value, Mapping):
        for key, inner in value.items():
            _check_numbers(f"{what}[{key!r}]", inner)
    elif isinstance(value, (list, tuple)):
        for position, inner in enumerate(value):
            _check_numbers(f"{what}[{position}]", inner)
    elif isinstance(value, float) and not isfinite(value):
        raise InvalidRequest(f"{what} is {value}, which JSON cannot represent; use None instead")


def _check_texts(what: str, value: Any) -> None:
    """Reject strings that databases cannot store."""
    if isinstance(value, str):
        _check_text(what, value)
    elif isinstance(value, dict):
        for key, inner in value.items():
            _check_text(f"a key of {what}", key)
            _check_texts(f"{what}[{key!r}]", inner)
    elif isinstance(value, list):
        for position, inner in enumerate(value):
            _check_texts(f"{what}[{position}]", inner)


async def revised(value: Any, old: Any) -> Any:
    """Return the new value: the argument itself, or its result if it is a function."""
    if not callable(value):
        return value
    result = value(old)
    return await result if isawaitable(result) else result


def require_result(result: Any, what: str) -> Any:
    """Reject None, as returned by a function that mutates its argument, such as `dict.update`."""
    if result is None:
        raise InvalidRequest(f"the {what} function returned None; it must return the new {what}")
    return result


async def embedded(embed: Callable[[str], Any], text: str | None) -> Any:
    """Call the model for one embedding. A sync function runs in a thread."""
    result = await (embed(text or "") if is_async(embed) else in_thread(embed, text or ""))
    return require_result(result, "embedding")
