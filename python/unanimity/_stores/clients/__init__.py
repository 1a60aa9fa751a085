"""Stores built on a server's Python client library. `unanimity.stores` exports them."""
