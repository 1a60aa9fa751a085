"""Base classes that add the output formats to a class that has a view.

They import nothing heavy, because the package's data classes inherit from them. Invariant: all
formats are rendered from the same view.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from .model import View

_Item = TypeVar("_Item")


class Viewed:
    """An object that can be rendered as text, JSON and HTML."""

    __slots__ = ()

    def _view(self) -> View:
        raise NotImplementedError

    def to_text(self) -> str:
        """Format this object as human-readable text, for example to print it in a terminal."""
        from .text import text_of

        return text_of(self._view())

    def to_dict(self) -> Any:
        """Convert this object to plain dicts, lists and values that `json.dumps` accepts.

        Times become ISO 8601 strings, and durations become numbers of seconds.
        """
        from .data import as_plain

        return as_plain(self._view().data)

    def to_json(self, indent: int | None = None) -> str:
        """Serialize this object as a JSON string, with the same data that `to_dict` returns.

        Times are written as ISO 8601 strings in UTC. To get indented output, pass the number of
        spaces per level as `indent`. Output of more than about a million characters is never
        indented.
        """
        from .data import as_json

        return as_json(self._view().data, indent)

    def to_html(self) -> str:
        """Format this object as HTML that you can embed in a web page.

        The returned string is a single HTML element. It contains no scripts, and loads no external
        resources.
        """
        from .html import html_of

        return html_of(self._view())

    def _repr_html_(self) -> str:
        return self.to_html()


class ViewedList(list[_Item], Viewed):
    """A list that is displayed as the views of its items, one after the other."""

    def _each(self, method: str) -> list[Any]:
        # The items may be synchronous wrappers, which have only the public methods.
        return [getattr(item, method)() for item in self]

    def _view(self) -> View:
        from .model import View

        return View("", self._each("to_dict"), ())

    def to_text(self) -> str:
        """Format this object as human-readable text, for example to print it in a terminal."""
        return "\n\n\n".join(self._each("to_text")) or "none"

    def to_html(self) -> str:
        """Format this object as HTML that you can embed in a web page.

        The returned string is a single HTML element. It contains no scripts, and loads no external
        resources.
        """
        return f"<div>{'<hr>'.join(self._each('to_html')) or 'none'}</div>"


class Printed(Viewed):
    """An object whose `str` is its text."""

    __slots__ = ()

    def __str__(self) -> str:
        return self.to_text()


class Drawn(Printed):
    """An object that can also be rendered as SVG."""

    __slots__ = ()

    def to_svg(self) -> str:
        """Draw this object as a diagram, and return the diagram as an SVG string.

        The SVG contains no scripts, and loads no external resources.
        """
        from .svg import svg_of

        drawn = svg_of(self._view())
        assert drawn is not None, "a Drawn object always has a picture"
        return drawn

    def _repr_svg_(self) -> str:
        return self.to_svg()
