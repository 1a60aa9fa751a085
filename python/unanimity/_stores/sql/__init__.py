"""The Python side of the SQL stores: reads, value conversion, vector search and the outbox."""
