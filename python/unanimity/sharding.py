"""Maps an id to one of several journals or clusters. This module never moves any data.

It uses rendezvous hashing (Thaler and Ravishankar, "A Name-Based Mapping Scheme for Rendezvous",
1996): each name's weight is a hash of that name and the id, and the highest weight wins. Every
process therefore chooses the same name without any communication, and adding or removing a name
moves only that name's ids.

Invariant: the result depends only on the id and the set of names, not on their order, the process,
or Python's hash seed.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from heapq import nlargest

__all__ = ["shard_of", "shards_of"]


def shard_of(coordination_id: str, names: Iterable[str]) -> str:
    """Return the name of the shard that an id belongs to.

    Use this to divide work among several journals or clusters, each of which is called a shard.
    Given the same id and the same `names`, every process chooses the same shard.

    If you add or remove a shard in `names`, some ids then belong to another shard, but their
    records stay in the old shard's journal. Either let their coordinations finish before you change
    the names, or look for them in the old journal too.

    Args:
        coordination_id: The id, or the part of it that determines the shard, such as a customer id.
        names: The unique names of the journals or clusters. There must be at least one.

    Raises:
        ValueError: `names` is empty.

    Examples:
        >>> from unanimity.sharding import shard_of
        >>> shard_of("order-1", ["a.db", "b.db", "c.db"])
        'b.db'
    """
    return shards_of(coordination_id, names, 1)[0]


def shards_of(coordination_id: str, names: Iterable[str], count: int) -> list[str]:
    """Choose `count` of the shards in `names` for an id, for example to keep a copy in each.

    A shard is one of several journals or clusters among which you divide work.

    The first name in the result is the shard that `shard_of` returns. Each later one is the shard
    that the id would belong to if the earlier ones were removed.

    Raises:
        ValueError: There are fewer than `count` names, or `count` is less than 1.

    Examples:
        >>> from unanimity.sharding import shards_of
        >>> shards_of("order-1", ["a.db", "b.db", "c.db"], 2)
        ['b.db', 'a.db']
    """
    key = coordination_id.encode()
    # The length prefix distinguishes ("ab", "c") from ("a", "bc").
    begun = blake2b(len(key).to_bytes(4, "big") + key, digest_size=8)

    def weight(name: str) -> bytes:
        whole = begun.copy()
        whole.update(name.encode())
        return whole.digest()

    distinct = sorted(set(names))
    if not 1 <= count <= len(distinct):
        raise ValueError(
            f"count must be between 1 and the number of distinct names ({len(distinct)}), got "
            f"{count}"
        )
    # Ties are broken by name.
    return nlargest(count, distinct, key=weight)
