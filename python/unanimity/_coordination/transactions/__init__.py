"""A transaction block, its retries, and the user's connections that take part in it."""
