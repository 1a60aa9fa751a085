"""The former import path of the demo's archive, kept for compatibility."""

from ._demo.archive import Archive, Document, Holdings, digest_of, find_documents, torn

__all__ = ["Archive", "Document", "Holdings", "digest_of", "find_documents", "torn"]
