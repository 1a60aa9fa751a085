"""Adapters for user-owned database connections, used by `enlist`, the outbox and barriers."""
