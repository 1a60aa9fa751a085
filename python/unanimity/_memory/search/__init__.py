"""Finds and ranks facts, by meaning and by keywords."""
