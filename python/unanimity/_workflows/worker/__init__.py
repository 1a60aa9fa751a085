"""Executes the engine's tasks: activations, and single attempts. The engine decides on retries."""
