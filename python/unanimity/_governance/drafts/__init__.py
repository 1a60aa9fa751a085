"""Drafts: recorded changes that are reviewed, and then applied atomically."""
