"""A run of `large_results.py` as a JSON file, as Markdown tables and as a chart."""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

KiB = 2**10
MiB = 2**20
OURS = "tiercluster"
REDIS = "Redis"
VALKEY = "Valkey"
KVROCKS = "Kvrocks"
EXTSTORE = "extstore"

ROOT = Path(__file__).parents[1]
SAVED = ROOT / "benchmarks" / "large_results.json"
PAGE = ROOT / "docs" / "benchmarks.md"
CHART = ROOT / "docs" / "images" / "large-results.svg"
BEGIN = "<!-- large_results.py: begin -->"
END = "<!-- large_results.py: end -->"


class Setup(NamedTuple):
    """The circumstances of a measurement.

    Attributes:
        peers: The compared programs and their versions.
        source: Where the figures come from.
    """

    date: str
    cores: int
    python: str
    peers: Sequence[str]
    is_uncached: bool
    source: str

    @property
    def files(self) -> str:
        return "the device" if self.is_uncached else "the page cache"


class Timing(NamedTuple):
    """One of `OPERATIONS` on ``keys`` values, beside one peer or, if none is installed, alone.
    ``ratios``: the quartiles of our time divided by theirs."""

    operation: str
    size_bytes: int
    keys: int
    ours_s: float
    peer: str | None = None
    theirs_s: float = 0.0
    ratios: Sequence[float] = ()


class Peak(NamedTuple):
    """How much a client grows during one call with an array."""

    call: str
    size_bytes: int
    peak_bytes: int


class Load(NamedTuple):
    """A server that was sent more than its memory. ``kept``: pairs of a value size and the share of
    such values that it still has."""

    server: str
    total_bytes: int
    memory_bytes: int
    kept: Sequence[tuple[int, float]]
    bytes_per_s: int
    resident_bytes: int


Figure = Timing | Peak | Load
RECORDS = {kind.__name__: kind for kind in (Setup, Timing, Peak, Load)}

OPERATIONS = {
    "hot": "Read {size} from memory",
    "large read": "Read {size}",
    "large write": "Write {size}",
    "disk": "Read {size} from disk",
    "bulk": "Read {keys} values of {size} from disk",
}
# Where the servers do not do the same work.
NOTES = {
    "large read": {OURS: "disk", REDIS: "memory", VALKEY: "memory", KVROCKS: "disk"},
    "large write": {OURS: "replicated"},
}


# --- files --------------------------------------------------------------------------------------


def save(setup: Setup, figures: Sequence[Figure]) -> None:
    """One record a line, so that two runs can be compared with diff."""
    records = [json.dumps({"record": type(r).__name__, **r._asdict()}) for r in (setup, *figures)]
    SAVED.write_text("[\n" + ",\n".join(records) + "\n]\n")


def derived() -> dict[Path, str]:
    """What each file that shows the saved run should contain."""
    setup, *figures = (RECORDS[r.pop("record")](**r) for r in json.loads(SAVED.read_text()))
    before, _, after = re.split(f"{BEGIN}|{END}", PAGE.read_text(encoding="utf-8"))
    page = f"{before}{BEGIN}\n\n{markdown(setup, figures)}\n\n{END}{after}"
    return {PAGE: page, CHART: chart(setup, figures)}


def redraw() -> None:
    for path, text in derived().items():
        path.write_text(text, encoding="utf-8")


# --- tables -------------------------------------------------------------------------------------


def markdown(setup: Setup, figures: Sequence[Figure]) -> str:
    parts = (
        f"Measured on {setup.date}, on {setup.cores} cores, with Python {setup.python}. "
        f"All connections use TLS, and files are read from {setup.files}.\n"
        f"Compared with: {', '.join(setup.peers) or 'nothing'}.",
        table([timing_row(f) for f in figures if isinstance(f, Timing)]),
        table([load_row(f) for f in figures if isinstance(f, Load)]),
        table([peak_row(f) for f in figures if isinstance(f, Peak)]),
    )
    return "\n\n".join(filter(None, parts))


def timing_row(timing: Timing) -> dict[str, str]:
    row = {"Operation": title_of(timing), OURS: with_note(shown_time(timing.ours_s), timing, OURS)}
    if timing.peer is None:
        return row
    low, median, high = timing.ratios
    return row | {
        "Other server": timing.peer,
        "Its time": with_note(shown_time(timing.theirs_s), timing, timing.peer),
        "Ratio (quartiles)": f"{median:.2f} ({low:.2f} to {high:.2f})",
    }


def load_row(load: Load) -> dict[str, str]:
    return {
        load_title(load): load.server,
        **{f"Kept, {shown_size(size)} values": f"{share:.1%}" for size, share in load.kept},
        "Write rate": f"{load.bytes_per_s / MiB:.0f} MiB/s",
        "Resident memory": shown_size(load.resident_bytes),
    }


def peak_row(peak: Peak) -> dict[str, str]:
    return {
        f"NumPy array of {shown_size(peak.size_bytes)}": f"`{peak.call}`",
        "Peak client memory, array included": shown_size(peak.peak_bytes),
        "Ratio": f"{peak.peak_bytes / peak.size_bytes:.2f}",
    }


def table(rows: Sequence[dict[str, str]]) -> str:
    """Empty if there are no rows."""
    titles = list(max(rows, key=len, default={}))
    lines = [titles, ["---"] * len(titles), *([row.get(t, "") for t in titles] for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines if cells)


def title_of(timing: Timing) -> str:
    return OPERATIONS[timing.operation].format(size=shown_size(timing.size_bytes), keys=timing.keys)


def load_title(load: Load) -> str:
    return f"{shown_size(load.total_bytes)} into {shown_size(load.memory_bytes)} of memory"


def with_note(text: str, timing: Timing, server: str) -> str:
    note = NOTES.get(timing.operation, {}).get(server)
    return f"{text} ({note})" if note else text


def shown_time(seconds: float) -> str:
    return f"{seconds * 1e6:,.0f} µs" if seconds < 0.01 else f"{seconds * 1e3:,.0f} ms"


def shown_size(size: int) -> str:
    return f"{size / KiB:.0f} KiB" if size < MiB else f"{size / MiB:,.0f} MiB"


# --- the chart ----------------------------------------------------------------------------------

# In pixels. The chart is narrow so that a phone can show its text at nearly full size.
WIDTH = 440
MARGIN = 12
BARS_X = 172
BARS_WIDTH = 184
ROW = 16
GAP = 12
CHARTED = ("large read", "large write", "hot", "disk")  # each with its smallest values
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


def panels(figures: Sequence[Figure]) -> Iterator[Panel]:
    loads = [f for f in figures if isinstance(f, Load)]
    kept = {load.server: statistics.mean(share for _, share in load.kept) for load in loads}
    bars = [Bar(label_of(server), share, f"{share:.0%}") for server, share in kept.items()]
    total = shown_size(loads[0].total_bytes)
    memory = shown_size(loads[0].memory_bytes)
    yield Panel(f"Kept of {total}, with {memory} of memory", "higher is better", bars)
    for operation in CHARTED:
        timings = [f for f in figures if isinstance(f, Timing) and f.operation == operation]
        first = min(timings, key=lambda timing: timing.size_bytes)
        times = {OURS: first.ours_s}
        times |= {t.peer: t.theirs_s for t in timings if t.size_bytes == first.size_bytes}
        bars = [Bar(with_note(label_of(n), first, n), s, shown_time(s)) for n, s in times.items()]
        yield Panel(title_of(first), "lower is better", bars)


def label_of(server: str) -> str:
    return "memcached extstore" if server == EXTSTORE else server


def chart(setup: Setup, figures: Sequence[Figure]) -> str:
    title = f"{OURS} compared with Redis, Valkey, Kvrocks and memcached"
    footer = f"One client, TLS, {setup.cores} cores; disk reads come from {setup.files}."
    return svg(title, list(panels(figures)), footer)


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
