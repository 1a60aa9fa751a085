"""The former import path of the functions that group stuck work by cause."""

from .._operate.control.stuck import Cause, causes_of, grouped, sample_of

__all__ = ["Cause", "causes_of", "grouped", "sample_of"]
