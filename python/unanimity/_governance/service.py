"""The `CoordinationService` methods that compare its stores and erase a person's data.

This module has only signatures and defaults. The implementation is imported on first use.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from .._coordination.service import ServiceCore
from .._exceptions import InvalidRequest
from ..stores import SqlStore

if TYPE_CHECKING:
    from uuid import UUID

    from .comparison.comparer import Rebuild
    from .comparison.report import Comparison
    from .erasure.eraser import Erasure


class AuditedService(ServiceCore):
    """Adds the methods `compare` and `erase` to a service."""

    _default_keys: tuple[dict[str, str], str] | None = None
    """The locations of the ids in the stores, and the name of the subject column."""

    def name_keys(self, keys: Mapping[str, str], *, column: str = "subject") -> None:
        """Set the default `keys` for `compare` and `erase`: where each store keeps its ids.

        `column` is the column of the first table that identifies the person whom an id belongs to.
        """
        self._default_keys = (dict(keys), column)

    async def compare(
        self,
        keys: Mapping[str, str] | None = None,
        *,
        truth: str | None = None,
        contents: Mapping[str, str] | None = None,
        repair: bool = False,
        rebuild: Mapping[str, Rebuild] | None = None,
        limit: int = 1000,
        patience: float = 10.0,
    ) -> Comparison:
        """Find ids that are missing or different in some stores. The stores can stay in use.

        `keys` gives the location of the ids in each store: `"facts.id"` for a table column, or
        `"facts/{}.txt"` for the keys of a key-value store. `truth` names the store that is the
        source of truth, and defaults to the first one. `contents` specifies what else must be
        equal: a column for a table, or "value" for a key-value store.

        With `repair=True`, the other stores are changed to match the source of truth, in one
        coordination per id. If a value cannot be copied to a store, pass a function for that store
        in `rebuild`, which returns the operation for an id. Without `repair`, nothing is changed,
        and the report lists what a repair would do.

        The call waits at most `patience` seconds for running coordinations, and skips the ids of
        those that have not finished by then. The report counts all differences, and lists the first
        `limit`.
        """
        from .comparison.comparer import Comparer, check_arguments
        from .keys.store_keys import keys_of

        keys = self._keys(keys)[0]
        truth = check_arguments(keys, truth, repair)
        stores = keys_of(self.stores, dict(keys), dict(contents or {}))
        return await Comparer(self, stores, truth, patience, None).run(rebuild or {}, repair, limit)

    async def erase(
        self,
        subject: str | UUID | int,
        keys: Mapping[str, str] | None = None,
        *,
        column: str | None = None,
        patience: float = 10.0,
        checked: Collection[str] = (),
        confirmed: Collection[str] = (),
    ) -> Erasure:
        """Atomically delete a person's data from all stores, and then from the journal.

        `keys` is the same as for `compare`. In the first table in `keys`, `column` (by default
        "subject") identifies the person whom each id belongs to, and every store deletes that
        person's ids. The stores are then read again, and the journal removes the finished
        coordinations that contain the person or the ids. Returns a receipt that records how much
        was deleted and when that was verified, but contains none of the data. A service without
        a SQL store needs no `keys`.

        The receipt lists whatever could be neither removed nor ruled out, and so does every later
        one. After reviewing such `locations`, pass those that hold none of the person's data as
        `checked`, and the records, events and drafts that are the person's as `confirmed`.
        """
        from .erasure.eraser import erase

        if not any(isinstance(it, SqlStore) for it in self.stores.values()):
            keys = keys or {}
        known, known_column = self._keys(keys)
        return await erase(
            self, subject, known, column or known_column, patience, checked, confirmed
        )

    def _keys(self, keys: Mapping[str, str] | None) -> tuple[Mapping[str, str], str]:
        if keys is not None:
            return keys, "subject"
        if self._default_keys is None:
            raise InvalidRequest(
                "the location of the ids in each store is unknown; pass "
                'keys={"rows": "facts.id", "files": "facts/{}.txt"}, or set a default with '
                "name_keys()"
            )
        return self._default_keys
