"""The SVG elements of a bar chart of ratios. It follows the viewer's light or dark colour scheme.

The scale is logarithmic, so half and twice the baseline's rate have bars of the same length.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from xml.sax.saxutils import escape

WIDTH = 860
MARGIN = 24
ROW_HEIGHT = 26
BAR_HEIGHT = 16
HEADING_OFFSET = 14
"""The distance from the labels of the columns to the first row."""
TICK_SPACING_MIN = 32

STYLE = """
svg{--paper:#fff;--text:#1f2430;--pale:#667080;--grid:#e1e4ea;--faster:#3d9bd6;--slower:#ee8a4e}
@media (prefers-color-scheme:dark){
svg{--paper:#12161c;--text:#e6e9ee;--pale:#98a2b0;--grid:#2d343f;--faster:#1f78b4;--slower:#c2590c}}
text{fill:var(--text);font:13px Helvetica,Arial,sans-serif}.pale{fill:var(--pale)}
.title{font-size:18px}.title,.bold{font-weight:700}.paper{fill:var(--paper)}
.faster{fill:var(--faster)}.slower{fill:var(--slower)}
.grid{stroke:var(--grid)}.range{stroke:var(--text)}
"""


class Scale:
    """An axis from `left` to `right` that covers all `ratios`, and at least 1/2 to 2."""

    def __init__(self, left: float, right: float, ratios: Iterable[float]) -> None:
        exponents = [math.log2(ratio) for ratio in ratios]
        self._low = min(-1, math.floor(min(exponents)))
        self._high = max(1, math.ceil(max(exponents)))
        self._left = left
        self._doubling_width = (right - left) / (self._high - self._low)

    def _x(self, ratio: float) -> float:
        return self._left + (math.log2(ratio) - self._low) * self._doubling_width

    def grid(self, top: float, bottom: float) -> Iterator[str]:
        """Yield labelled vertical lines at powers of two."""
        step = math.ceil(TICK_SPACING_MIN / self._doubling_width)
        for exponent in range(self._low, self._high + 1):
            if exponent % step == 0:
                x = self._x(2.0**exponent)
                label = str(2**exponent) if exponent >= 0 else f"1/{2**-exponent}"
                yield text(x, top - HEADING_OFFSET, label, "middle", "pale")
                yield _line(x, top, x, bottom, "range" if exponent == 0 else "grid")

    def bar(self, y: float, ratio: float) -> str:
        """Return a bar from 1 to `ratio`."""
        left, right = sorted((self._x(1), self._x(ratio)))
        style = "faster" if ratio >= 1 else "slower"
        position = f'x="{left:.1f}" y="{y - BAR_HEIGHT / 2}"'
        size = f'width="{right - left:.1f}" height="{BAR_HEIGHT}"'
        return f'<rect class="{style}" {position} {size}/>'

    def bar_with_range(self, y: float, ratios: Sequence[float]) -> Iterator[str]:
        """Yield a bar for the median of `ratios`, and a line from their minimum to maximum."""
        yield self.bar(y, median(ratios))
        yield _line(self._x(min(ratios)), y, self._x(max(ratios)), y, "range")


def document(title: str, subtitles: Sequence[str], elements: Iterable[str], bottom: float) -> str:
    """Return an SVG document whose `elements` end at the height `bottom`."""
    height = bottom + MARGIN
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size}><style>{STYLE}</style>',
        '<rect class="paper" width="100%" height="100%" rx="8"/>',
        text(MARGIN, 30, title, style="title"),
    ]
    for number, subtitle in enumerate(subtitles):
        lines.append(text(MARGIN, 54 + 18 * number, subtitle, style="pale"))
    return "\n".join([*lines, *elements, "</svg>\n"])


def text(x: float, y: float, label: str, anchor: str = "start", style: str = "") -> str:
    """Return a text element that is vertically centred on `y`."""
    position = f'x="{x:.1f}" y="{y + 4.5:.1f}" text-anchor="{anchor}"'
    return f'<text class="{style}" {position}>{escape(label)}</text>'


def _line(x1: float, y1: float, x2: float, y2: float, style: str) -> str:
    return f'<line class="{style}" x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"/>'
