"""Lets the caches of this process notice an erasure, without a dependency on it."""

count = 0
"""The number of erasures that this process has run."""
