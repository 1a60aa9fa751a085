"""The machinery of `StagedStore`, for stores that cannot prepare a transaction."""
