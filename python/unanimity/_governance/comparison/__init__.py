"""Checks that stores have the same keys, and repairs the differences."""
