"""Lists the ids in each kind of store, for comparison and erasure."""
