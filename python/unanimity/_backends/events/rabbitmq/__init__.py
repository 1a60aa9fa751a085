"""An event bus on RabbitMQ.

Events are stored in a partitioned log. Each partition is a RabbitMQ stream queue, selected by
hashing the event's stream. Every group reads the log from its own position (`partition`). The
position is a message in a per-group queue with a single active consumer: the process that holds the
message handles the partition, and if that process dies, the message is requeued (`position`). The
members of a group divide the partitions among themselves (`subscription`).

Invariants: an event counts as published once the server has confirmed it; a position advances past
an event only after the event is handled or parked; an unconfirmed request has an unknown outcome,
and is not treated as failed.
"""
