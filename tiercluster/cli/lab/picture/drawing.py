"""Draws scenes with matplotlib, as one SVG file: self-contained, for light and dark pages.

flags      each moment with its name, and how long after the first one it was
panels     reads per second, failed reads per second, latency
tiers      a band for each tier that was not UP all the time
"""

from __future__ import annotations

import io
import math
from collections.abc import Callable, Sequence
from typing import Any

from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from tiercluster.cli.lab.measuring import Slot

from .scene import Mark, Scene

WIDTH, GAP, ROW = 630, 30, 16  # points: of a panel, between two, of a line of flags or a band
LETTER = 5.4 / WIDTH  # an average letter, as a share of the time axis
MAX_BANDS = 30  # tiers; the others are counted
PAPER, INK, GRID = "#ffffff", "#1c2330", "#e4e8ee"
BLUE, PALE_BLUE, RED, ORANGE = "#2f74d0", "#9cc3f5", "#d93a3a", "#c77700"
STATES = {
    "UP": "#bfe5c8",
    "DRAINING": "#f6df9a",
    "DRAINED": "#dcd7cb",
    "DOWN": "#f2a5a0",
    "RECOVERING": "#a9dbe8",
}
IN_THE_DARK = {PAPER: "#12161d", INK: "#eef2f8", GRID: "#262d38", PALE_BLUE: "#24476f"} | dict(
    zip(STATES.values(), ("#245a36", "#6b5413", "#4b4a45", "#8a2b2b", "#1f5a68"), strict=True)
)
STYLE: dict[str, Any] = {
    "svg.fonttype": "none",  # text stays text
    "text.parse_math": False,
    "font.size": 9,
    "axes.titlesize": 9,
    "axes.titlelocation": "left",
    "axes.edgecolor": GRID,
    "grid.color": GRID,
    "legend.frameon": False,
    **dict.fromkeys(("text.color", "xtick.color", "ytick.color"), INK),
    **dict.fromkeys(("xtick.bottom", "ytick.left", "axes.spines.top", "axes.spines.right"), False),
}


def draw(scenes: Sequence[Scene]) -> str:
    """An SVG document with these scenes, one below the other."""
    with style.context(["default", STYLE]):
        figure = Figure(figsize=(WIDTH / 72, 1))
        top = 0.0
        for scene in scenes:
            top = _draw_scene(figure, scene, top) - 2 * GAP
        svg = io.StringIO()
        metadata = {"Title": "; ".join(scene.title for scene in scenes), "Date": None}
        figure.savefig(svg, format="svg", bbox_inches="tight", pad_inches=0.25, metadata=metadata)
    # matplotlib writes each colour into a style attribute, where a style sheet can find it.
    dark = "".join(
        f'[style*="{part}: {light}"]{{{part}:{dark}!important}}'
        for light, dark in IN_THE_DARK.items()
        for part in ("fill", "stroke")
    )
    return svg.getvalue().replace(
        "</style>", f"@media(prefers-color-scheme:dark){{{dark}}}</style>"
    )


def _draw_scene(figure: Figure, scene: Scene, top: float) -> float:
    """Draw panel below panel from ``top`` on, in points; return where the next could begin. Saving
    fits the page around them."""

    def panel(title: str, height: float) -> Axes:
        nonlocal top
        axes = figure.add_axes((0, (top - height) / 72, 1, height / 72))
        axes.set(title=title, xlim=(0, scene.seconds), axisbelow=True)
        axes.tick_params(labelbottom=False)
        for mark in scene.marks:
            axes.axvline(mark.at - scene.began, color=INK, linewidth=0.6, linestyle="--")
        top -= height + GAP
        return axes

    failed = scene.reads.failed
    _flags(panel, scene)
    _rates(panel("reads per second", 90), scene, lambda slot: slot.took.count, PALE_BLUE)
    if failed:
        title = f"failed reads per second ({failed:,} in total)"
        _rates(panel(title, 30), scene, lambda slot: slot.failed, RED)
    else:
        panel("failed reads: none", 1).set_axis_off()
    _latency(panel("read latency", 72), scene)
    _tiers(panel, scene)
    return top


def _flags(panel: Callable[[str, float], Axes], scene: Scene) -> None:
    marks = [
        Mark(mark.at, f"{mark.text} +{_duration(mark.at - scene.marks[0].at)}") if number else mark
        for number, mark in enumerate(scene.marks)
    ]
    rows = flag_rows(marks, LETTER * scene.seconds)
    count = max(rows, default=0) + 1
    axes = panel(scene.summary, ROW * count)
    axes.set_axis_off()
    axes.set_ylim(count, 0)
    axes.annotate(
        scene.title, (0, ROW * count + 22), xycoords="axes points", size=14, weight="bold"
    )
    for mark, row in zip(marks, rows, strict=True):
        at = min(max(0.0, mark.at - scene.began), scene.seconds)
        side = "right" if at / scene.seconds + LETTER * len(mark.text) > 1 else "left"
        paper = {"facecolor": PAPER, "linewidth": 0, "pad": 0}
        x = at + LETTER * scene.seconds * (1 if side == "left" else -1)
        axes.text(x, row + 0.5, mark.text, ha=side, va="center", bbox=paper)


def flag_rows(marks: Sequence[Mark], letter_s: float) -> list[int]:
    """A row for each flag, below those whose text it would cover. A letter takes ``letter_s``."""
    rows: list[int] = []
    for mark in marks:
        above = [
            row
            for row, earlier in zip(rows, marks, strict=False)
            if earlier.at + letter_s * (len(earlier.text) + 2) > mark.at
        ]
        rows.append(max(above, default=-1) + 1)
    return rows


def _rates(axes: Axes, scene: Scene, count: Callable[[Slot], int], colour: str) -> None:
    """The per-second rate of each slot, omitting an incomplete last one."""
    slots, slot_s = scene.reads.slots, scene.reads.slot_s
    whole = max(1, int(scene.seconds / slot_s + 1e-6))
    rates = [count(slots[n]) / slot_s if n in slots else 0 for n in range(whole)]
    axes.stairs(rates, [n * slot_s for n in range(whole + 1)], fill=True, color=colour)
    axes.set_ylim(0, max(1, 1.1 * max(rates)))
    axes.yaxis.set_major_formatter("{x:,g}")
    axes.grid(axis="y")


def _latency(axes: Axes, scene: Scene) -> None:
    """A slot without answered reads is a gap in the curves."""
    reads = scene.reads
    slots = [reads.slots.get(n, Slot()) for n in range(max(reads.slots, default=0) + 1)]
    seen = []
    for name, percent, colour in (("median", 50, BLUE), ("p99", 99, ORANGE)):
        took = [slot.took.percentile(percent) or math.nan for slot in slots]
        axes.plot([n * reads.slot_s for n in range(len(slots))], took, color=colour, label=name)
        seen += [math.log10(seconds) for seconds in took if seconds > 0]
    low, high = math.floor(min(seen, default=-3)), math.floor(max(seen, default=-3)) + 1
    axes.set(ylim=(10**low, 10**high), yscale="log")
    axes.yaxis.set_major_formatter(lambda seconds, _: _duration(seconds))
    axes.minorticks_off()
    axes.grid(axis="y")
    axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=2, borderaxespad=0)


def _tiers(panel: Callable[[str, float], Axes], scene: Scene) -> None:
    changed = scene.changed
    refs = list(changed)[:MAX_BANDS]
    title = f"tiers that were not always UP: {len(changed)} of {len(scene.tiers)}"
    more = f" (the first {MAX_BANDS} are shown)" if len(changed) > MAX_BANDS else ""
    axes = panel(title + more, ROW * max(1, len(refs)))
    for state, colour in STATES.items():
        if bands := [
            (n, b) for n, ref in enumerate(refs) for b in changed[ref] if b.state == state
        ]:
            rows, lefts = [n for n, _ in bands], [b.began - scene.began for _, b in bands]
            widths = [b.ended - b.began for _, b in bands]
            # The edge keeps a state of a few milliseconds visible.
            axes.barh(rows, widths, left=lefts, color=colour, edgecolor=colour, label=state)
            axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=5, borderaxespad=0)
    axes.set_yticks(range(len(refs)), refs)
    axes.set_ylim(max(1, len(refs)) - 0.5, -0.5)
    axes.tick_params(labelbottom=True)
    axes.xaxis.set_major_formatter("{x:g} s")


def _duration(seconds: float) -> str:
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s".replace(".0 s", " s")
