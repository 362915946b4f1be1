"""Runs the demo, and draws what its clients saw, for light and dark pages.

The picture has:

    flags      the steps of the failover
    panels     reads per second, their latency, and the rate at which replicas are restored
    bands      when the disk was out of service, and when the demo read its costly results back
"""

from __future__ import annotations

import io
import math
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy
from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from tiercluster import Client
from tiercluster.cli.lab.demo import results
from tiercluster.cli.lab.demo.command import staged
from tiercluster.cli.lab.demo.report import DemoReport
from tiercluster.cli.lab.demo.show import REF, STEADY_S
from tiercluster.cli.lab.demo.traffic import DemoClient
from tiercluster.cli.lab.load import Call
from tiercluster.cli.lab.measuring import Latencies, Narrator
from tiercluster.client.admin import Admin
from tiercluster.common.clock import monotonic

from .harness.rounds import Run

TITLE = "A disk fails in a three-node cluster"
FOOTER = "Reads can dip at the fault, and while those cores verify results or refill the new disk."
SLOT_S = 0.25  # reads are counted, and nodes are asked for their status, at this interval
LEAD_S = 2.0  # shown before the first error
PAPER = "#ffffff"
INK = "#1c2330"
GRID = "#e4e8ee"
BLUE = "#2f74d0"
PALE_BLUE = "#9cc3f5"
ORANGE = "#c77700"
IN_THE_DARK = {PAPER: "#12161d", INK: "#eef2f8", GRID: "#262d38", PALE_BLUE: "#24476f"}
STYLE: dict[str, Any] = {
    "svg.fonttype": "none",  # text stays text
    "text.parse_math": False,
    "font.size": 10,
    "axes.edgecolor": GRID,
    "grid.color": GRID,
    "legend.frameon": False,
    **dict.fromkeys(("text.color", "xtick.color", "ytick.color"), INK),
    **dict.fromkeys(("xtick.bottom", "ytick.left", "axes.spines.top", "axes.spines.right"), False),
}


Span = tuple[float, float]  # a start and an end, in seconds


class Scene(NamedTuple):
    """The measurements of a run. Times are seconds since the left edge of the picture.

    Attributes:
        summary: The line below the title.
        rates: Reads per second, for each slot of `SLOT_S`.
        repairs: Replicas restored per second, for each slot.
        latencies_s: For each named percentile, its value in each slot; None if no read ended.
        flags: The label and the time of each step, in order.
        bands: For each named activity, when it went on.
    """

    summary: str
    rates: list[float]
    repairs: list[float]
    latencies_s: dict[str, list[float | None]]
    flags: dict[str, float]
    bands: dict[str, list[Span]]


# --- Measuring ------------------------------------------------------------------------------------


def measure(_run: Run) -> dict[str, Any]:
    """Run the demo, and record its clients' reads and the work that competes with them."""
    reads: list[Span] = []
    checks: list[Span] = []
    read = DemoClient.read
    count_costly = results.count_costly

    def recorded_read(client: DemoClient, keys: list[str]) -> Call:
        call = read(client, keys)
        reads.append((call.began, call.ended))
        return call

    def recorded_check(client: Client) -> int:
        began = monotonic()
        kept = count_costly(client)
        checks.append((began, monotonic()))
        return kept

    with (
        staged(Narrator(to_stderr=True)) as demo,
        patch.object(DemoClient, "read", recorded_read),
        patch.object(results, "count_costly", recorded_check),
        _watch_repairs([plan.listen for plan in demo.cluster]) as restored,
    ):
        report = demo.run()
    if not report.is_good:
        sys.exit(f"the demo failed: {'; '.join(report.problems())}")
    return _scene(report, reads, checks, restored)._asdict()


@contextmanager
def _watch_repairs(addresses: Sequence[str]) -> Iterator[dict[float, int]]:
    """Yield a dict that collects, by time, how many replicas the nodes have restored so far."""
    restored: dict[float, int] = {}
    stopping = threading.Event()

    def watch() -> None:
        with Admin(addresses) as admin:
            while not stopping.wait(SLOT_S):
                statuses = list(map(admin.status_of, addresses))
                counts = [status.count("backfilled_entries") for status in statuses if status]
                if len(counts) == len(addresses):
                    restored[monotonic()] = sum(counts)

    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            yield restored
        finally:
            stopping.set()
        watching.result()


def _scene(
    report: DemoReport, reads: Sequence[Span], checks: Sequence[Span], restored: dict[float, int]
) -> Scene:
    origin = report.moments.first_error - LEAD_S
    seconds = report.moments.enabled + STEADY_S - origin
    slots = [Latencies() for _ in range(int(seconds / SLOT_S))]
    for began, ended in reads:
        number = math.floor((ended - origin) / SLOT_S)
        if 0 <= number < len(slots):
            slots[number].record(ended - began)
    edges = origin + SLOT_S * numpy.arange(len(slots) + 1)
    restored_by_edge = numpy.interp(edges, list(restored), list(restored.values()))
    bands = {
        "disk is out of service": [(report.moments.committed, report.moments.enabled)],
        "demo verifies results": checks,
    }
    total = report.total
    return Scene(
        summary=f"{total.reads:,} reads in the demo: {total.failed_reads} failed, {total.wrong} "
        f"stale. The nodes and {report.clients} clients share {os.cpu_count()} cores.",
        rates=[slot.count / SLOT_S for slot in slots],
        repairs=(numpy.diff(restored_by_edge) / SLOT_S).round().tolist(),
        latencies_s={
            "p99": [slot.percentile(99) for slot in slots],
            "median": [slot.percentile(50) for slot in slots],
        },
        flags={label: at - origin for label, at in _flags(report).items()},
        bands={
            name: [(began - origin, ended - origin) for began, ended in spans]
            for name, spans in bands.items()
        },
    )


def _flags(report: DemoReport) -> dict[str, float]:
    moments = report.moments
    committed = _duration(moments.committed - moments.first_error)
    routed = _duration(max(moments.routed) - moments.first_error)
    failover = f"Raft takes it out after {committed}; all clients know after {routed}"
    return {
        f"First error on the disk of {REF.node}": moments.first_error,
        failover: moments.committed,
        "The disk is replaced": moments.healed,
        "Back in service": moments.enabled,
    }


# --- Drawing --------------------------------------------------------------------------------------


def draw(scene: Scene) -> str:
    """Return the picture as an SVG document."""
    with style.context(["default", STYLE]):
        figure = Figure(figsize=(8.6, 5.4))
        _draw_panels(figure, scene)
        svg = io.StringIO()
        figure.savefig(svg, format="svg", metadata={"Title": TITLE, "Date": None})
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
    """Draw the panels, with their labels in the margins, where no line can cross them."""
    figure.text(0.02, 0.94, TITLE, size=14, weight="bold")
    figure.text(0.02, 0.89, scene.summary)
    figure.text(0.02, 0.025, FOOTER)
    figure.subplots_adjust(left=0.24, right=0.88, top=0.86, bottom=0.13, hspace=0.32)
    heights = (4, 4, 4, 2.5, 2)
    flags, rates, latency, repairs, bands = figure.subplots(5, sharex=True, height_ratios=heights)
    _draw_flags(flags, scene)
    _draw_rates(rates, scene.rates, "reads\nper second")
    _draw_rates(repairs, scene.repairs, "replicas restored\nper second")
    _draw_latency(latency, scene)
    _draw_bands(bands, scene)
    figure.align_ylabels([rates, latency, repairs])
    for axes in (rates, latency, repairs, bands):
        axes.set(xlim=(0, len(scene.rates) * SLOT_S), axisbelow=True)
        axes.grid(axis="y")
        for at in scene.flags.values():
            axes.axvline(at, color=INK, linewidth=0.6)


def _draw_flags(axes: Axes, scene: Scene) -> None:
    """Draw each flag lower than the one before, so that its pole stays below earlier labels."""
    bottom = len(scene.flags)
    axes.set_axis_off()
    axes.set_ylim(bottom, 0)
    for row, (label, at) in enumerate(scene.flags.items()):
        axes.vlines(at, row + 0.2, bottom + 1, color=INK, linewidth=0.6, clip_on=False)
        axes.annotate(label, (at, row + 0.5), (4, 0), textcoords="offset points", va="center")


def _draw_rates(axes: Axes, rates: Sequence[float], label: str) -> None:
    edges = [number * SLOT_S for number in range(len(rates) + 1)]
    axes.stairs(rates, edges, fill=True, color=PALE_BLUE)
    axes.set_ylabel(label, rotation=0, ha="right", va="center", color=INK)
    axes.yaxis.set_major_formatter("{x:,g}")


def _draw_latency(axes: Axes, scene: Scene) -> None:
    """Draw the percentiles. A slot without answered reads is a gap in the curves."""
    middles = [(number + 0.5) * SLOT_S for number in range(len(scene.rates))]
    powers = []
    for (name, values), colour in zip(scene.latencies_s.items(), (ORANGE, BLUE), strict=True):
        axes.plot(middles, [seconds or math.nan for seconds in values], color=colour, label=name)
        powers += [math.floor(math.log10(seconds)) for seconds in values if seconds]
    ticks = [10**power for power in range(min(powers), max(powers) + 2)]
    axes.set_yscale("log")
    axes.set_yticks(ticks, map(_duration, ticks))
    axes.set_ylabel("read\nlatency", rotation=0, ha="right", va="center", color=INK)
    axes.minorticks_off()
    axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), handlelength=1, borderpad=0)


def _draw_bands(axes: Axes, scene: Scene) -> None:
    for row, spans in enumerate(scene.bands.values()):
        bars = [(began, ended - began) for began, ended in spans]
        axes.broken_barh(bars, (row - 0.3, 0.6), color=BLUE if row else ORANGE)
    axes.set_yticks(range(len(scene.bands)), list(scene.bands))
    axes.set_ylim(len(scene.bands) - 0.5, -0.5)
    axes.xaxis.set_major_formatter("{x:g} s")


def _duration(seconds: float) -> str:
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s".replace(".0 s", " s")


def show(results: dict[str, Any]) -> dict[str, str]:
    return {"failover.svg": draw(Scene(**results))}
