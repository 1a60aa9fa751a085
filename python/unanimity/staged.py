"""Turns a store that can only read, write and delete single keys into a participant.

    class Vectors(StagedStore):
        def read(self, key): ...
        def write(self, key, value): ...
        def delete(self, key): ...

The state that such a store lacks is kept in a *staging area*, which is a SQLite file or a
PostgreSQL schema. It holds the prepared transactions, the locked keys, what has been committed or
compensated, and the first result of each operation. Invariants: votes, outcomes and intents are
durable before the store responds; a key stays locked from the intent to change it until the change
is recorded, so that a retry after a crash overwrites nothing; `write` and `delete` are repeated
after a crash, and must be idempotent.
"""

from ._stores.staged.store import StagedStore

__all__ = ["StagedStore"]
