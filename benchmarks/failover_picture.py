"""Runs the demo, and draws what its clients saw: `python benchmarks/failover_picture.py [--save]`.

Prints one SVG file, self-contained and for light and dark pages; `--save` makes it the README's.

    flags      each moment with its name, and how long after the first one it was
    panels     reads per second, and their latency
    band       the states of the tier that was broken
"""

from __future__ import annotations

import argparse
import io
import math
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from tiercluster.cli.lab.demo.command import staged
from tiercluster.cli.lab.demo.report import DemoReport
from tiercluster.cli.lab.demo.show import REF
from tiercluster.cli.lab.demo.traffic import DemoClient
from tiercluster.cli.lab.load import Call
from tiercluster.cli.lab.measuring import Latencies, Narrator
from tiercluster.client.admin import Admin
from tiercluster.common.clock import monotonic

PICTURE = Path(__file__).parents[1] / "docs" / "images" / "failover.svg"
TITLE = f"{REF} fails over and recovers"
SLOT_S = 0.1  # reads are counted in slots of this length
# In points:
WIDTH = 630  # of a panel
GAP = 30  # between two panels
ROW = 16  # the height of a line of flags, or of a band
LETTER = 5.4 / WIDTH  # an average letter, as a share of the time axis
PAPER = "#ffffff"
INK = "#1c2330"
GRID = "#e4e8ee"
BLUE = "#2f74d0"
PALE_BLUE = "#9cc3f5"
ORANGE = "#c77700"
STATES = {
    "UP": "#bfe5c8",
    "DOWN": "#f2a5a0",
    "RECOVERING": "#a9dbe8",
}
IN_THE_DARK = {PAPER: "#12161d", INK: "#eef2f8", GRID: "#262d38", PALE_BLUE: "#24476f"} | dict(
    zip(STATES.values(), ("#245a36", "#8a2b2b", "#1f5a68"), strict=True)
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


class Mark(NamedTuple):
    """A named moment, in seconds since the first read."""

    at: float
    text: str


class Scene(NamedTuple):
    """The recording of one failure, to be drawn as a panel.

    Attributes:
        slots: The reads that ended in each time slot.
        states: The states of the broken tier.
    """

    summary: str
    slots: Sequence[Latencies]
    marks: Sequence[Mark]
    states: Sequence[Mark]

    @property
    def seconds(self) -> float:
        return len(self.slots) * SLOT_S


# --- Measuring ------------------------------------------------------------------------------------


def play() -> Scene:
    """Run the demo, and keep every read of its clients."""
    reads: list[Call] = []
    read = DemoClient.read

    def recorded(client: DemoClient, keys: list[str]) -> Call:
        call = read(client, keys)
        reads.append(call._replace(result=None))
        return call

    with staged(Narrator(to_stderr=True)) as show, patch.object(DemoClient, "read", recorded):
        report = show.run()
        with Admin([plan.listen for plan in show.cluster]) as admin:
            events = [event for event in admin.events(0) if event.ref == str(REF)]
    if not report.is_good:
        sys.exit(f"the demo failed: {'; '.join(report.problems())}")
    began = min(call.began for call in reads)
    began_by_wall = began + time.time() - monotonic()
    changes = [Mark(event.time - began_by_wall, event.to_state) for event in events]
    seen = report.total
    summary = (
        f"{report.clients} clients, {seen.reads:,} reads: {seen.failed_reads} failed, "
        f"{seen.wrong} stale"
    )
    return Scene(summary, _slots(reads, began), _marks(report, began), [Mark(0, "UP"), *changes])


def _slots(reads: Sequence[Call], began: float) -> list[Latencies]:
    """Without the last slot, which is incomplete."""
    last = int((max(call.ended for call in reads) - began) / SLOT_S)
    slots = [Latencies() for _ in range(last + 1)]
    for call in reads:
        slots[int((call.ended - began) / SLOT_S)].record(call.ended - call.began)
    return slots[:last]


def _marks(report: DemoReport, began: float) -> list[Mark]:
    moments = report.moments
    named = {
        "first error": moments.first_error,
        "committed": moments.committed,
        "last client rerouted": max(moments.routed),
        "healed": moments.healed,
        "in service": moments.enabled,
    }
    return sorted(Mark(at - began, text) for text, at in named.items())


# --- Drawing --------------------------------------------------------------------------------------


def draw(scene: Scene) -> str:
    """An SVG document."""
    with style.context(["default", STYLE]):
        figure = Figure(figsize=(WIDTH / 72, 1))
        _draw_panels(figure, scene)
        svg = io.StringIO()
        metadata = {"Title": TITLE, "Date": None}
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


def _draw_panels(figure: Figure, scene: Scene) -> None:
    """Draw panel below panel. Saving fits the page around them."""
    top = 0.0  # in points

    def panel(title: str, height: float) -> Axes:
        nonlocal top
        axes = figure.add_axes((0, (top - height) / 72, 1, height / 72))
        axes.set(title=title, xlim=(0, scene.seconds), axisbelow=True)
        axes.tick_params(labelbottom=False)
        for mark in scene.marks:
            axes.axvline(mark.at, color=INK, linewidth=0.6, linestyle="--")
        top -= height + GAP
        return axes

    _flags(panel, scene)
    _rates(panel("reads per second", 90), scene)
    _latency(panel("read latency", 72), scene)
    _band(panel("tier state", ROW), scene)


def _flags(panel: Callable[[str, float], Axes], scene: Scene) -> None:
    marks = [
        Mark(mark.at, f"{mark.text} +{_duration(mark.at - scene.marks[0].at)}") if number else mark
        for number, mark in enumerate(scene.marks)
    ]
    rows = _flag_rows(marks, LETTER * scene.seconds)
    count = max(rows, default=0) + 1
    axes = panel(scene.summary, ROW * count)
    axes.set_axis_off()
    axes.set_ylim(count, 0)
    axes.annotate(TITLE, (0, ROW * count + 22), xycoords="axes points", size=14, weight="bold")
    for mark, row in zip(marks, rows, strict=True):
        side = "right" if mark.at / scene.seconds + LETTER * len(mark.text) > 1 else "left"
        paper = {"facecolor": PAPER, "linewidth": 0, "pad": 0}
        x = mark.at + LETTER * scene.seconds * (1 if side == "left" else -1)
        axes.text(x, row + 0.5, mark.text, ha=side, va="center", bbox=paper)


def _flag_rows(marks: Sequence[Mark], letter_s: float) -> list[int]:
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


def _rates(axes: Axes, scene: Scene) -> None:
    rates = [slot.count / SLOT_S for slot in scene.slots]
    axes.stairs(rates, [n * SLOT_S for n in range(len(rates) + 1)], fill=True, color=PALE_BLUE)
    axes.set_ylim(0, max(1, 1.1 * max(rates)))
    axes.yaxis.set_major_formatter("{x:,g}")
    axes.grid(axis="y")


def _latency(axes: Axes, scene: Scene) -> None:
    """A slot without answered reads is a gap in the curves."""
    seen = []
    for name, percent, colour in (("median", 50, BLUE), ("p99", 99, ORANGE)):
        took = [slot.percentile(percent) or math.nan for slot in scene.slots]
        axes.plot([n * SLOT_S for n in range(len(took))], took, color=colour, label=name)
        seen += [math.log10(seconds) for seconds in took if seconds > 0]
    low = math.floor(min(seen, default=-3))
    high = math.floor(max(seen, default=-3)) + 1
    axes.set(ylim=(10**low, 10**high), yscale="log")
    axes.yaxis.set_major_formatter(lambda seconds, _: _duration(seconds))
    axes.minorticks_off()
    axes.grid(axis="y")
    axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=2, borderaxespad=0)


def _band(axes: Axes, scene: Scene) -> None:
    ends = [mark.at for mark in scene.states[1:]] + [scene.seconds]
    for state, colour in STATES.items():
        spans = [
            (mark.at, end - mark.at)
            for mark, end in zip(scene.states, ends, strict=True)
            if mark.text == state
        ]
        # The edge keeps a state of a few milliseconds visible.
        axes.broken_barh(spans, (-0.4, 0.8), color=colour, label=state)
    axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=len(STATES), borderaxespad=0)
    axes.set_yticks([0], [str(REF)])
    axes.set_ylim(-0.5, 0.5)
    axes.tick_params(labelbottom=True)
    axes.xaxis.set_major_formatter("{x:g} s")


def _duration(seconds: float) -> str:
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s".replace(".0 s", " s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--save", action="store_true", help=f"write {PICTURE.name}")
    save = parser.parse_args().save
    drawn = draw(play())
    if save:
        PICTURE.write_text(drawn, encoding="utf-8")
    else:
        print(drawn)


if __name__ == "__main__":
    main()
