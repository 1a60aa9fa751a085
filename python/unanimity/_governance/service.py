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
        """Set the default for the `keys` argument of the `compare` and `erase` methods.

        `keys` says where each store keeps the ids of your data. For example,
        `{"rows": "facts.id", "files": "facts/{}.txt"}` means that the store "rows" has the ids in
        the column `id` of the table `facts`, and that the store "files" has them in its file names,
        in place of `{}`. `erase` looks for a person's rows in the first table in `keys`. `column`
        names the column of that table that identifies the person.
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
        """Compare stores that should hold the same items, and report the ids that differ.

        Your application can keep using the stores during the comparison.

        `keys` maps the name of each store to the location of the ids in that store. For a SQL
        store, give a table and a column, such as `"facts.id"`. For a key-value store, give a key
        pattern in which `{}` stands for the id, such as `"facts/{}.txt"`.

        `truth` names the store that is the source of truth, and defaults to the first store in
        `keys`. If you pass `repair=True`, you must pass `truth` too. To compare the data as well as
        the ids, pass `contents`. It maps each store to the column to compare, or to "value" for a
        key-value store.

        With `repair=True`, the other stores are changed to match the source of truth, in one
        coordination per id. Some values, such as embeddings, cannot be copied from the source of
        truth. For a store with such values, pass a function in `rebuild` that takes an id and
        returns the operation that writes its value. Without `repair`, nothing is changed, and the
        report lists what a repair would do.

        The call waits at most `patience` seconds for running coordinations to finish. If one is
        still running after that, the ids whose data it changes are not compared, and the report
        counts them in `under_way`. The report counts all differences, but lists at most `limit` of
        them.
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

        `keys` is the same as for `compare`. `subject` identifies the person. The call first
        searches the first table in `keys` for the rows whose `column` (by default "subject") equals
        `subject`, and collects their ids. It deletes the data with those ids from every store, and
        reads the stores again to verify that the data is gone. It then removes from the journal the
        finished coordinations that contain the subject or those ids.

        Returns a receipt that records how much was deleted and when that was verified, but contains
        none of the data. If the service has no SQL store, omit `keys`. The call then has no table
        in which to look up the person's ids, and searches the journal for `subject` itself.

        If a table, a key or a record may still hold the person's data, the receipt lists it in
        `locations`, under a name such as "store/rows/address" or "journal/order-7". Later calls of
        `erase` list the location again until you have dealt with it. Read the data at each such
        location, decide whether it belongs to the person, and call `erase` again. If a location
        holds none of the person's data, pass its name in `checked`. If it is a journal record, an
        event or a draft that belongs to the person, pass its name in `confirmed`, and `erase`
        removes it.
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
