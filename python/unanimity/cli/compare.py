"""`unanimity compare`: find missing or extra ids in stores, and repair them."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from .journal import existing_journal
from .output import UsageError, print_json, say
from .recover import check_paths, stores_of
from .services import all_in_cluster, call_service, is_in_cluster, service_with

if TYPE_CHECKING:
    from .._audit.report import Comparison

__all__ = ["by_name", "call_service", "compare_verb"]


def compare_verb(arguments: Namespace) -> int:
    """Compare the stores, repair them if requested, and print the differences."""
    keys = by_name(arguments.keys, "KEYS", "rows=facts.id or files=facts/{}.txt")
    contents = by_name(arguments.contents, "--contents", "rows=text or files=value")
    if arguments.repair and arguments.truth is None:
        raise UsageError("--repair requires --truth NAME, the store that the others should match")
    options = {
        "keys": keys,
        "truth": arguments.truth,
        "contents": contents,
        "repair": arguments.repair,
        "limit": arguments.limit,
    }
    if is_in_cluster(arguments.journal):
        comparison = _compare_in_cluster(arguments, options)
    else:
        journal, stores = existing_journal(arguments.journal), stores_of(arguments)
        check_paths(stores, [name for name in keys if name in stores])
        comparison = call_service(
            journal, stores, arguments.settings, lambda service: service.compare(**options)
        )
    if arguments.json:
        print_json(comparison.to_dict())
    else:
        say(comparison.to_text())
        if not comparison.is_same and not arguments.repair:
            say(
                "nothing was changed; use --truth NAME --repair to perform the actions listed "
                "in the last column"
            )
    return 0 if comparison.is_same else 1


def by_name(texts: Iterable[str], what: str, example: str) -> dict[str, str]:
    """Parse arguments of the form NAME=VALUE into a dict."""
    pairs = [text.partition("=") for text in texts]
    for name, equals, value in pairs:
        if not (name and equals and value):
            raise UsageError(
                f"{what} must have the form NAME=..., such as {example}, got "
                f"{name + equals + value!r}"
            )
    return {name: value for name, _, value in pairs}


def _compare_in_cluster(arguments: Namespace, options: dict[str, Any]) -> Comparison:
    from .._audit.report import Comparison, Difference

    service = service_with(options["keys"], all_in_cluster(arguments.journal, arguments))
    found = service.work("compare", **options)
    differences = [Difference(**one) for one in found.pop("differences")]
    return Comparison(**found, differences=differences)
