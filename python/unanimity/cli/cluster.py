"""An earlier path of these names, kept for compatibility."""

from .._backends.consensus.members import Answers, status_of_all

__all__ = ["Answers", "status_of_all"]
