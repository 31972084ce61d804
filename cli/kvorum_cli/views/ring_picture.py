"""Draw the partition ring as SVG.

The outer band shows each partition's leader, and the inner arcs show its other replicas. The nodes
and their shares are listed beside the ring. Each partition has a tooltip.

Colours are assigned in the order of the nodes' names. The picture has its own background and
follows the viewer's light or dark colour scheme, so it is legible on any page.
"""

import math
from collections.abc import Iterator, Mapping
from html import escape

from kvorum_cli.views.output import counted
from kvorum_cli.views.ring_view import PartitionView, RingView

WIDTH = 960
MARGIN = 36
RADIUS = 250.0
BAND = 46.0
"""The width of the outer band."""
ARC = 9.0
"""The width of an inner arc."""
ARC_STEP = 14.0
CENTRE = MARGIN + RADIUS + 18
NODES_LEFT = 2 * CENTRE + 24
NODES_TOP = 118
NODE_STEP = 44
BAR_WIDTH = 150
GAP = 0.012
"""The gap between neighbouring partitions, in radians at the outer edge."""
LABELLED_MAX = 128
"""The maximum number of partitions that are labelled with their numbers."""

FIRST_HUE = 212
HUE_STEP = 137.5
"""Hues advance by the golden angle, so that each differs clearly from the earlier ones."""

# Each pair has the colour for the light theme, and then for the dark theme.
NODE_COLOURS = ("hsl({hue:.0f},62%,44%)", "hsl({hue:.0f},66%,64%)")
BACKGROUND = ("#ffffff", "#12161c")
FOREGROUND = ("#1f2430", "#e6e9ee")
MUTED = ("#667080", "#98a2b0")
RULE = ("#e1e4ea", "#2d343f")


def draw(view: RingView) -> str:
    height = max(2 * CENTRE, NODES_TOP + len(view.nodes) * NODE_STEP + MARGIN)
    classes = {node.name: f"n{number}" for number, node in enumerate(view.nodes)}
    size = f'width="{WIDTH}" height="{height:.0f}" viewBox="0 0 {WIDTH} {height:.0f}"'
    dark = f"@media (prefers-color-scheme: dark){{{_style(len(classes), 1)}}}"
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" '
            'font-family="Inter, Helvetica, Arial, sans-serif">',
            f"<title>{escape(view.summary)}</title>",
            f"<style>{_style(len(classes), 0)}{dark}</style>",
            f'<rect class="paper" width="{WIDTH}" height="{height:.0f}" rx="8"/>',
            *_ring(view, classes),
            *_nodes(view, classes),
            "</svg>\n",
        )
    )


def _style(nodes: int, theme: int) -> str:
    """Return the CSS, with one colour for each of `nodes`. `theme` is 0 (light) or 1 (dark)."""
    rules = [
        f".paper{{fill:{BACKGROUND[theme]}}}.none{{fill:{RULE[theme]}}}",
        f"text{{fill:{FOREGROUND[theme]}}}.pale{{fill:{MUTED[theme]}}}"
        f".on{{fill:{BACKGROUND[theme]}}}",
    ]
    for number in range(nodes):
        hue = (FIRST_HUE + number * HUE_STEP) % 360
        rules.append(f".n{number}{{fill:{NODE_COLOURS[theme].format(hue=hue)}}}")
    return "".join(rules)


# --- The ring ---


def _ring(view: RingView, classes: Mapping[str, str]) -> Iterator[str]:
    count = len(view.partitions)
    for number, part in enumerate(view.partitions):
        begin, end = (math.tau * place / count for place in (number, number + 1))
        yield f"<g><title>{escape(_describe_partition(part))}</title>"
        yield _arc(classes.get(part.leader, "none"), begin, end, RADIUS, BAND)
        followers = [name for name in part.replicas if name != part.leader]
        for place, name in enumerate(followers):
            radius = RADIUS - BAND - 5 - place * ARC_STEP
            yield _arc(classes.get(name, "none"), begin, end, radius, ARC)
        if count <= LABELLED_MAX:
            middle = (begin + end) / 2
            x, y = _point(middle, RADIUS - BAND / 2)
            size = min(15.0, 0.5 * RADIUS * math.tau / count)
            yield text(x, y + size * 0.35, str(part.group), size=size, anchor="middle", kind="on")
        yield "</g>"
    copies = max((len(part.replicas) for part in view.partitions), default=0)
    below = f"{counted(copies, 'replica')} each"
    yield text(CENTRE, CENTRE - 2, str(count), size=52, anchor="middle", weight=700)
    noun = "partition" if count == 1 else "partitions"
    yield text(CENTRE, CENTRE + 24, noun, size=15, anchor="middle")
    yield text(CENTRE, CENTRE + 46, below, size=13, anchor="middle", kind="pale")


def _describe_partition(part: PartitionView) -> str:
    return (
        f"partition {part.group}: leader {part.leader or 'none'}, "
        f"replicas {' '.join(part.replicas)}"
    )


def _point(angle: float, radius: float) -> tuple[float, float]:
    """Return the coordinates at `radius` and `angle`, in radians clockwise from the top."""
    return CENTRE + radius * math.sin(angle), CENTRE - radius * math.cos(angle)


def _arc(kind: str, begin: float, end: float, radius: float, width: float) -> str:
    """Return the SVG path of a ring segment between the angles `begin` and `end`. The gaps to the
    neighbouring segments have the same width at every radius.
    """
    gap = min(GAP, (end - begin) / 4) * RADIUS / 2
    outer = gap / radius
    inner = gap / (radius - width)
    # The corners, clockwise from the start of the outer edge.
    a = _point(begin + outer, radius)
    b = _point(end - outer, radius)
    c = _point(end - inner, radius - width)
    d = _point(begin + inner, radius - width)
    large = int(end - begin > math.pi)
    return (
        f'<path class="{kind}" d="M{a[0]:.2f} {a[1]:.2f}'
        f"A{radius:g} {radius:g} 0 {large} 1 {b[0]:.2f} {b[1]:.2f}L{c[0]:.2f} {c[1]:.2f}"
        f'A{radius - width:g} {radius - width:g} 0 {large} 0 {d[0]:.2f} {d[1]:.2f}Z"/>'
    )


# --- The nodes ---


def _nodes(view: RingView, classes: Mapping[str, str]) -> Iterator[str]:
    """Yield one row per node, with a bar for its replicas and an opaque one for its leaderships."""
    left = NODES_LEFT
    yield text(left, 56, "Replicas by node", size=20, weight=700)
    legend = "outer ring: leaders; inner rings: other replicas"
    yield text(left, 78, legend, size=11, kind="pale")
    replicas_max = max((node.replicas for node in view.nodes), default=0) or 1
    for number, node in enumerate(view.nodes):
        y = NODES_TOP + number * NODE_STEP
        kind = classes[node.name]
        yield f'<rect class="{kind}" x="{left}" y="{y - 12}" width="14" height="14" rx="3"/>'
        yield text(left + 22, y, node.name, size=14, weight=600)
        if node.zone:
            yield text(left + 22, y + 16, node.zone, size=11, kind="pale")
        bar = left + 92
        for count, opacity in ((node.replicas, 0.35), (node.leaders, 1.0)):
            width = BAR_WIDTH * count / replicas_max
            yield (
                f'<rect class="{kind}" opacity="{opacity}" x="{bar}" y="{y - 12}" '
                f'width="{width:.1f}" height="14" rx="3"/>'
            )
        words = f"leads {node.leaders} of {node.replicas}, {node.keys:.0%} of the keys"
        yield text(bar, y + 16, words, size=11, kind="pale")


def text(
    x: float,
    y: float,
    words: str,
    *,
    size: float = 12,
    anchor: str = "start",
    weight: int = 400,
    kind: str = "",
) -> str:
    """Return an SVG text element. `kind` is its CSS class (see `_style`)."""
    class_attr = f' class="{kind}"' if kind else ""
    return (
        f'<text x="{x:.1f}" y="{y:.1f}"{class_attr} font-size="{size:.3g}" text-anchor="{anchor}" '
        f'font-weight="{weight}">{escape(words)}</text>'
    )
