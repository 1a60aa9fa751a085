"""Rebuilds projections, and applies events to SQL stores exactly once."""
