"""Drives the command line, the console, the configuration and the monitoring."""
