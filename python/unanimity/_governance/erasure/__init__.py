"""Erases a person's data from the stores and the journal, and reports what remains."""
