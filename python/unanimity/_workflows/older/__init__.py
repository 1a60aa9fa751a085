"""Reads the runs that earlier releases have stored in a form that this one no longer writes."""
