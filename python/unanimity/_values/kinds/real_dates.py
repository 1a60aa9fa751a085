"""The real `date` and `datetime`, even while a test tool has replaced them.

freezegun puts a subclass into every global variable that refers to one of them, so they are kept in
a class. The package's modules are imported lazily, and so possibly while the time is frozen.
"""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING

__all__ = ["real"]

if TYPE_CHECKING:
    import datetime as real
else:

    class real:  # noqa: N801
        """Stands for the module `datetime`."""

        date = datetime.datetime.__mro__[-2]
        datetime = next(it for it in datetime.datetime.__mro__[::-1] if hasattr(it, "hour"))
