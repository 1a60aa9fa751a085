"""Raft clusters of real processes, with their load and their checker."""
