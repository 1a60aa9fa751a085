"""Proxies, disks and stores that fail on purpose."""
