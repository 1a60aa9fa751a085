"""Generators of inputs, and the plain models that predict their results."""
