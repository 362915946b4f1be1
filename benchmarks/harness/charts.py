"""Bar charts as SVG, for light and dark pages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

# In pixels. The chart is narrow so that a phone can show its text at nearly full size.
WIDTH = 440
MARGIN = 12
BARS_X = 112
BARS_WIDTH = 156
ROW = 16
GAP = 12
STYLE = """
text { font: 13px system-ui, sans-serif; fill: #1c2330 }
.title, text.ours { font-weight: 600 }
.muted { font-size: 12px; fill: #59636e }
.paper { fill: #ffffff }
rect.ours { fill: #2f74d0 }
rect.theirs { fill: #aab3bf }
@media (prefers-color-scheme: dark) {
  text { fill: #eef2f8 }
  .muted { fill: #9aa4b2 }
  .paper { fill: #12161d }
  rect.ours { fill: #5a9cf5 }
  rect.theirs { fill: #5b6573 }
}
"""


class Bar(NamedTuple):
    label: str
    value: float
    text: str


class Panel(NamedTuple):
    """A group of bars, ours first. ``note`` is shown to the right of the title."""

    title: str
    note: str
    bars: Sequence[Bar]


def svg(title: str, shown: Sequence[Panel], footer: str) -> str:
    """Return an SVG document. Each panel has a linear scale of its own, which starts at zero."""
    shapes: list[str] = []
    y = MARGIN + ROW
    for panel in shown:
        shapes += drawn(panel, y)
        y += ROW * (1 + len(panel.bars)) + GAP
    height = y + MARGIN
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
            f'viewBox="0 0 {WIDTH} {height}" role="img">',
            f"<title>{title}</title>",
            f"<style>{STYLE}</style>",
            f'<rect class="paper" width="{WIDTH}" height="{height}" rx="6"/>',
            *shapes,
            text(footer, MARGIN, y, "muted"),
            "</svg>\n",
        ]
    )


def drawn(panel: Panel, top: int) -> Iterator[str]:
    yield text(panel.title, MARGIN, top, "title")
    yield text(panel.note, WIDTH - MARGIN, top, "muted", "end")
    longest = max(bar.value for bar in panel.bars)
    for row, bar in enumerate(panel.bars, 1):
        whose = "ours" if row == 1 else "theirs"
        y = top + 2 + ROW * row
        width = round(BARS_WIDTH * bar.value / longest)
        yield text(bar.label, MARGIN, y, "label")
        yield f'<rect class="{whose}" x="{BARS_X}" y="{y - 10}" width="{width}" height="11"/>'
        yield text(bar.text, BARS_X + width + 5, y, whose)


def text(words: str, x: int, y: int, style: str, anchor: str = "start") -> str:
    return f'<text class="{style}" x="{x}" y="{y}" text-anchor="{anchor}">{words}</text>'
