"""`unanimity compare`: find missing or extra ids in stores, and repair them."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable
from dataclasses import asdict
from operator import methodcaller
from typing import Any

from .._governance.comparison.report import Comparison, Difference
from .journal import existing_journal
from .output import UsageError, report, say
from .recover import check_paths, stores_of
from .services import all_in_cluster, call_service, is_in_cluster, service_with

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
    found = audit(arguments, "compare", options)
    differences = [Difference(**one) for one in found.pop("differences")]
    comparison = Comparison(**found, differences=differences)
    report(arguments, comparison.to_dict(), comparison.to_text())
    if not (arguments.json or comparison.is_same or arguments.repair):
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


def audit(arguments: Namespace, method: str, options: dict[str, Any]) -> Any:
    """Call `compare` or `erase` in a service that has the stores. Returns the result's fields."""
    if is_in_cluster(arguments.journal):
        services = all_in_cluster(arguments.journal, arguments)
        return service_with(options["keys"], services).work(method, **options)
    journal, stores = existing_journal(arguments.journal), stores_of(arguments)
    check_paths(stores, stores if method == "erase" else options["keys"])
    call = methodcaller(method, **options)
    takes_locks = method == "erase" or options["repair"]
    return asdict(call_service(journal, stores, arguments.settings, call, takes_locks=takes_locks))
