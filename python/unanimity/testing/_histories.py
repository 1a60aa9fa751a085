"""Replays exported histories against the current workflow code.

Invariant: no step is called, and no journal or store is opened.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from .._exceptions import InvalidRequest
from .._stores.names import StoreName
from .._stores.operations import AddOperation, Operations, SqlOperations
from .._stores.sql.statements import sql_operations
from .._values.compare import is_same
from .._values.untyped import for_stores
from .._workflows.client.history_files import read_histories
from .._workflows.worker.deployment_check import missing_workflow, problem_in_history
from .._workflows.worker.service_workflows import workflows_by_name

if TYPE_CHECKING:
    from .._engine import RunHistory
    from .._workflows.declarations.decorators import WorkflowFunction

_LISTED_MAX = 20


class HistoryMismatch(AssertionError):
    """Raised by `replay_histories` if your workflow code no longer matches some recorded runs.

    The attribute `problems` maps the id of each such run to a description of the difference.

    Examples:
        >>> from unanimity.testing import HistoryMismatch
        >>> print(HistoryMismatch({"order-7": "recorded: charge(); the code calls: nothing"}))
        the code does not match 1 of the recorded runs:
          order-7: recorded: charge(); the code calls: nothing
    """

    def __init__(self, problems: dict[str, str]) -> None:
        """Keep the problems."""
        super().__init__(problems)
        self.problems = problems

    def __str__(self) -> str:
        lines = [f"  {id}: {problem}" for id, problem in list(self.problems.items())[:_LISTED_MAX]]
        more = len(self.problems) - len(lines)
        head = f"the code does not match {len(self.problems)} of the recorded runs:"
        return "\n".join([head, *lines, *([f"  and {more} more"] if more else [])])


def replay_histories(
    path: str | os.PathLike[str],
    workflows: Iterable[WorkflowFunction[..., Any]],
    *,
    stores: Mapping[str, Any] | None = None,
    ignore_others: bool = False,
) -> list[str]:
    """Test that your current workflow code can resume runs that were recorded earlier.

    Export the runs to a file with `unanimity export --histories`. This function calls each run's
    workflow function again with the recorded results, and returns the ids of the runs that it has
    replayed.

    If the current code makes different calls than a recorded run did, this raises
    `HistoryMismatch`, which names the call and its line. Aborted runs are skipped, because an abort
    ends a run without resuming its function.

    Args:
        path: The exported file.
        workflows: The workflow functions to test, in their current version.
        stores: The service's stores, which need not be reachable. You need them only if a workflow
            passes a store object to `tx.on`, and that store's name in the service differs from its
            `store_name`.
        ignore_others: Whether to skip runs whose workflow is not in `workflows`. By default, they
            are reported as mismatches.

    Examples:
        >>> from unanimity.testing import replay_histories
        >>> def test_orders_in_production_can_resume():
        ...     replay_histories("tests/orders.jsonl", [order])
    """
    known, problems, replayed = workflows_by_name(workflows), {}, []
    # A replay must not run inside a task, and the caller may be an async test.
    with ThreadPoolExecutor(1, "unanimity-replay") as thread:
        for run, history in read_histories(path):
            workflow = known.get(run.workflow)
            if history.is_aborted or (workflow is None and ignore_others):
                continue
            replayed.append(run.id)
            if workflow is None:
                problems[run.id] = missing_workflow(run.workflow)
                continue
            replay = workflow, run, history, stores or _RecordedStores(history)
            if problem := thread.submit(problem_in_history, *replay).result():
                problems[run.id] = problem
    if problems:
        raise HistoryMismatch(problems)
    if not replayed:
        raise InvalidRequest(f"{path} has no run that can be replayed with these workflows")
    return replayed


class _RecordedStores(Mapping[str, Any]):
    """Stands in for any store that a transaction block names."""

    def __init__(self, history: RunHistory) -> None:
        blocks = [it for it in history.calls() if it.kind == "transaction"]
        lists = [it for call in blocks for it in (call.arguments(), call.undoing())]
        self._operations = [one for it in lists if isinstance(it, list) for one in it]

    def __getitem__(self, name: str) -> SimpleNamespace:
        recorded = [it for it in self._operations if it["store"] == name]
        return SimpleNamespace(operations_for=lambda add: _AnyOperations(recorded, add))

    def __iter__(self) -> Iterator[str]:
        return iter(())

    def __len__(self) -> int:
        return 0

    def name_of(self, store: object) -> str:
        """Return the name of a store that is given as an object."""
        names = {it["store"] for it in self._operations}
        return str(names.pop()) if len(names) == 1 else str(StoreName.of(store))


class _AnyOperations:
    """Each method is that of the kind of store which fits the history."""

    def __init__(self, recorded: list[dict[str, Any]], add: AddOperation) -> None:
        self._recorded, self._add = recorded, add

    def __getattr__(self, method: str) -> Callable[..., str]:
        def call(*args: Any, **kwargs: Any) -> str:
            built: list[tuple[str, dict[str, Any]]] = []
            args = tuple(list(it) if isinstance(it, Iterator) else it for it in args)
            for kind in _kinds_of_operations():
                with suppress(Exception):
                    getattr(kind(lambda *it: built.append(it) or ""), method)(*args, **kwargs)  # type: ignore[func-returns-value]
            if not built:
                raise AttributeError(
                    f"no kind of store accepts this call of {method}(); pass the service's stores "
                    "to replay_histories()"
                )
            return self._add(*max(built, key=self._fit))

        return call

    def _fit(self, built: tuple[str, dict[str, Any]]) -> int:
        """Return 3 if the history has this operation, less for a similar one, and else 0."""
        try:
            (operation,) = for_stores([{"type": built[0], **built[1]}], "the transaction")
        except InvalidRequest:
            # Only a SQL store turns a SQLAlchemy statement into a value that can be recorded.
            return -1
        similar = [it for it in self._recorded if it.keys() - {"store"} == operation.keys()]
        is_recorded = any(is_same(it, {"store": it["store"], **operation}) for it in similar)
        has_statement = any(it.get("statement") == operation.get("statement") for it in similar)
        return bool(similar) + has_statement + is_recorded


def _kinds_of_operations() -> list[Callable[[AddOperation], Operations]]:
    of_dialects = [partial(sql_operations, dialect=it) for it in ("postgresql", "mysql", "sqlite")]
    return [*of_dialects, *(it for it in _subclasses(Operations) if it is not SqlOperations)]


def _subclasses(kind: type[Operations]) -> list[type[Operations]]:
    return [kind, *(it for sub in kind.__subclasses__() for it in _subclasses(sub))]
