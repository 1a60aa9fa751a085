"""Executes a workflow function deterministically, from its history, on a private event loop."""
