"""The former import path of the demo's search index, kept for compatibility."""

from ._demo.search_index import Operations, SearchIndex

__all__ = ["Operations", "SearchIndex"]
