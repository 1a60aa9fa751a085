"""Stores, workflows and clients as a user would write them."""
