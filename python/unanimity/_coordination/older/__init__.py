"""Reads what earlier releases have stored, and this one no longer writes."""
