"""SVG lines and text for the charts of ``picture.py``.

Each chart must define styles for ``text`` and its classes ``pale`` and ``light``. Coordinates are
in pixels.
"""

from xml.sax.saxutils import escape


def line(x1: float, y1: float, x2: float, y2: float, colour: str, width: float = 1) -> str:
    """Return an SVG line element."""
    coordinates = f'x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"'
    return f'<line {coordinates} stroke="{colour}" stroke-width="{width:g}"/>'


def text(
    x: float,
    y: float,
    label: str,
    *,
    anchor: str = "start",
    size: int = 11,
    weight: int = 400,
    pale: bool = False,
    light: bool = False,
) -> str:
    """Return an SVG text element anchored at (`x`, `y`), or "" if `label` is empty.

    >>> text(5, 9, "a < b", anchor="end")
    '<text x="5.0" y="9.0" text-anchor="end">a &lt; b</text>'
    """
    if not label:
        return ""
    kind = ' class="light"' if light else ' class="pale"' if pale else ""
    style = (
        f' style="font-size:{size}px;font-weight:{weight}"' if (size, weight) != (11, 400) else ""
    )
    return (
        f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}"{kind}{style}>{escape(label)}</text>'
    )
