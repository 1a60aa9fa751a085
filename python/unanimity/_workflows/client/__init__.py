"""Inspects and controls runs, queues and schedules from any process."""
