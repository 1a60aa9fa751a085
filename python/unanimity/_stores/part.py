"""`Part`: the declaration of what a protected block may change."""

from __future__ import annotations

from typing import Any

from .._values.capture import snapshot


class Part:
    """Some of a store's data, such as a folder or rows, to pass to `CoordinationService.protect`.

    `protect` saves the selected data, and restores it if the code in its `with` block fails. The
    built-in stores that support this have a `part()` method, which returns a `Part`.

    To protect data in a custom store, create `Part(store, **selection)` yourself. The store needs a
    `get` method and the operations put and delete, as a `StagedStore` has. It also needs a method
    `read_part(**selection)`, sync or async, that returns a dict of the selected keys and their
    values.

    Examples:
        >>> from unanimity.stores import Part
        >>> Part("notes", prefix="ann/").selection
        {'prefix': 'ann/'}
    """

    def __init__(self, store: Any, /, **selection: Any) -> None:
        """Select data in one of the service's stores, given as an object or by its name."""
        self.store = store
        self.selection: dict[str, Any] = snapshot(selection)

    def __repr__(self) -> str:
        return f"Part({self.store!r}, **{self.selection!r})"
