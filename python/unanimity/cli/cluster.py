"""An earlier path of these names, kept for compatibility."""

from .._operate.control.cluster import Answers, status_of_all

__all__ = ["Answers", "status_of_all"]
