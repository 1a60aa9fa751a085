"""The names that a bus uses on the server. They are stable across processes and releases.

Invariant: distinct inputs map to distinct names, whatever characters they contain, and every name
fits in AMQP's limit of 255 bytes.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from hashlib import sha256
from urllib.parse import quote

_SHORT_BYTES_MAX = 200
_PART_CHARACTERS_MAX = 80


def short(text: str) -> str:
    """Return a string that fits in a message property: the text, or its hash if it is too long."""
    encoded = text.encode()
    if len(encoded) <= _SHORT_BYTES_MAX:
        return text
    return f"sha256:{sha256(encoded).hexdigest()}"


def _part(text: str) -> str:
    """Encode one part of a queue name, escaping dots and characters that the client rejects."""
    plain = quote(text, safe="").replace("~", "%7E").replace(".", "%2E").replace("%", "+")
    if len(plain) <= _PART_CHARACTERS_MAX:
        return plain
    return f"{plain[:40]}#{sha256(text.encode()).hexdigest()[:32]}"


@dataclass(frozen=True)
class Names:
    """The exchange and queue names of one bus."""

    exchange: str
    partitions: int

    def partition_of(self, stream: str) -> int:
        """Return the partition for a stream's events."""
        return zlib.crc32(stream.encode()) % self.partitions

    @property
    def layout(self) -> str:
        """The queue that records the number of partitions."""
        return f"{self.exchange}.events"

    def log(self, partition: int) -> str:
        """Return the name of the queue that holds a partition's events."""
        return f"{self.exchange}.events.{partition}"

    def routing_key(self, partition: int, kind: str) -> str:
        """Return the routing key for an event."""
        return f"{partition}.{short(kind)}"

    @property
    def parked(self) -> str:
        """The queue of parked events."""
        return f"{self.exchange}.parked"

    @property
    def parked_mutex(self) -> str:
        """The mutex queue, which exists while a process is reading the parked events."""
        return f"{self.exchange}.parked.reader"

    def group(self, group: str) -> str:
        """Return the name of the queue that records a group's subscription mode."""
        return f"{self.exchange}.groups.{_part(group)}"

    def ordered_type(self, group: str) -> str:
        """Return the name of the queue whose length limit encodes a group's first type."""
        return f"{self.group(group)}.#type"

    def members(self, group: str, kind: str | None) -> str:
        """Return the name of the queue whose consumers are the members of a group."""
        return f"{self.group(group)}.{'#' if kind is None else _part(kind)}"

    def position(self, group: str, kind: str | None, partition: int) -> str:
        """Return the name of the queue that holds a group's position in a partition."""
        return f"{self.members(group, kind)}.{partition}"
