"""Draws scenes as one SVG file: self-contained, for light and dark pages. Pure.

flags      each moment with its name, and how long after the first one it was
panels     reads per second, failed reads per second, latency
tiers      a band for each tier that was not UP all the time
seconds    since the beginning
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from xml.etree.ElementTree import Element, SubElement, indent, tostring

from .scene import Band, Mark, Scene
from .style import STYLE
from .timeline import Slot

WIDTH, LEFT, RIGHT = 960.0, 92.0, 24.0
PLOT = WIDTH - LEFT - RIGHT
HEAD, FLAG, GAP, AXIS = 66.0, 19.0, 30.0, 40.0
READS, ERRORS, LATENCY, BAND = 120.0, 34.0, 96.0, 20.0
LETTER = 6.4  # width of an average letter in a flag
MAX_BANDS = 30  # tiers; the others are counted
PERCENTILES = (("median", 50.0), ("p99", 99.0))
TICKS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 86_400)
MAX_TICKS = 12


def draw(scenes: Sequence[Scene]) -> str:
    """An SVG document with these scenes, one below the other."""
    root = Element("svg", xmlns="http://www.w3.org/2000/svg", role="img")
    SubElement(root, "title").text = "; ".join(scene.title for scene in scenes)
    SubElement(root, "style").text = STYLE
    paper = SubElement(root, "rect", {"class": "paper", "width": "100%", "height": "100%"})
    height = 0.0
    for scene in scenes:
        group = SubElement(root, "g", transform=f"translate(0 {height:g})")
        height += _Canvas(group, scene).paint()
    paper.set("rx", "8")
    root.set("viewBox", f"0 0 {WIDTH:g} {height:g}")
    root.set("width", f"{WIDTH:g}")
    root.set("height", f"{height:g}")
    indent(root)
    return tostring(root, encoding="unicode") + "\n"


def flag_rows(marks: Sequence[Mark], x: Callable[[float], float]) -> list[int]:
    """A row for each flag, so that no flag's line crosses the text of an earlier one."""
    rows: list[int] = []
    for number, mark in enumerate(marks):
        above = [
            row
            for row, earlier in zip(rows, marks[:number], strict=True)
            if x(earlier.at) + LETTER * (len(earlier.text) + 2) > x(mark.at)
        ]
        rows.append(max(above, default=-1) + 1)
    return rows


class _Canvas:
    """Paints one scene from top to bottom; ``y`` is where the next part begins."""

    def __init__(self, group: Element, scene: Scene) -> None:
        self._group, self._scene = group, scene
        self._span = max(scene.ended - scene.began, 1e-9)
        self.y = HEAD

    def paint(self) -> float:
        """Paint everything and return the height."""
        self._text(LEFT, 30, self._scene.title, "title")
        self._text(LEFT, 50, self._scene.summary, "summary")
        flags = self._flags()
        self._reads()
        self._errors()
        self._latency()
        self._tiers()
        self._poles(flags)
        self._seconds()
        return self.y

    # --- parts ----------------------------------------------------------------------------------

    def _flags(self) -> list[tuple[float, float, str]]:
        """The names of the moments, and where their lines begin."""
        marks = [
            Mark(mark.at, mark.text + _after(mark.at - first.at if number else None))
            for first in self._scene.marks[:1]
            for number, mark in enumerate(self._scene.marks)
        ]
        rows = flag_rows(marks, self._x)
        flags = [
            (self._x(mark.at), self.y + FLAG * row, mark.text)
            for mark, row in zip(marks, rows, strict=True)
        ]
        self.y += FLAG * (max(rows, default=-1) + 1) + GAP
        return flags

    def _reads(self) -> None:
        rates = self._rates(lambda slot: slot.took.count)
        top = _round_up(max(rates, default=0.0))
        self._panel("reads per second", READS, (0, top / 2, top), lambda v: v / top)
        self._steps(rates, READS, top, "reads")
        self.y += READS + GAP

    def _errors(self) -> None:
        rates = self._rates(lambda slot: slot.failed)
        top = _round_up(max(rates, default=0.0))
        total = self._scene.reads.failed
        if not total:
            self._text(LEFT, self.y - 7, "failed reads: none", "label")
            self.y += GAP - 4
            return
        named = f"failed reads per second ({total:,} in all)"
        self._panel(named, ERRORS, (0, top), lambda v: v / top)
        self._steps(rates, ERRORS, top, "errors")
        self.y += ERRORS + GAP

    def _latency(self) -> None:
        slots = sorted(self._scene.reads.slots.items())
        lines = {
            name: [(n, slot.took.percentile(percent)) for n, slot in slots]
            for name, percent in PERCENTILES
        }
        seen = [took for line in lines.values() for _, took in line if took > 0] or [0.001]
        low, high = math.floor(math.log10(min(seen))), math.ceil(math.log10(max(seen)))
        high = max(high, low + 1)

        def share(seconds: float) -> float:
            return (math.log10(max(seconds, 10**low)) - low) / (high - low)

        self._panel("latency of reads", LATENCY, [10**n for n in range(low, high + 1)], share,
                    _duration)  # fmt: skip
        for number, (name, line) in enumerate(lines.items()):
            self._curve(line, share, name)
            x = LEFT + PLOT - 106 + 66 * number
            self._line(x, self.y - 11, x + 12, self.y - 11, name)
            self._text(x + 16, self.y - 7, name, "label")
        self.y += LATENCY + GAP

    def _tiers(self) -> None:
        changed, count = self._scene.changed, len(self._scene.tiers)
        name = f"tiers that were not always UP: {len(changed)} of {count}"
        more = f" (the first {MAX_BANDS} are shown)" if len(changed) > MAX_BANDS else ""
        self._text(LEFT, self.y - 7, name + more, "label")
        self._legend({band.state for bands in changed.values() for band in bands})
        for ref, bands in list(changed.items())[:MAX_BANDS]:
            self._text(LEFT - 8, self.y + 14, ref, "label", end=True)
            for band in bands:
                self._band(band)
            self.y += BAND + 3

    def _legend(self, states: set[str]) -> None:
        x = LEFT + PLOT
        for state in sorted(states, reverse=True):
            x -= 7.5 * len(state) + 26
            self._add("rect", x=x, y=self.y - 17, width=11, height=11, rx=2).set("class", state)
            self._text(x + 15, self.y - 7, state, "tick")

    def _band(self, band: Band) -> None:
        x, width = self._x(band.began), self._x(band.ended) - self._x(band.began)
        box = self._add("rect", x=x, y=self.y, width=max(width, 1.5), height=BAND, rx=2)
        box.set("class", f"state {band.state}")
        SubElement(box, "title").text = f"{band.state} for {_duration(band.ended - band.began)}"
        if width > 8 * len(band.state) + 8:
            self._text(x + 6, self.y + 14, band.state, "name")

    def _poles(self, flags: Sequence[tuple[float, float, str]]) -> None:
        for x, y, _ in flags:
            self._line(x, y + 2, x, self.y, "mark")
        for x, y, text in flags:  # above all lines
            is_left = x + LETTER * len(text) > WIDTH
            self._text(x - 5 if is_left else x + 5, y + 12, text, "flag", end=is_left)

    def _seconds(self) -> None:
        step = next((t for t in TICKS if self._span / t <= MAX_TICKS), self._span / MAX_TICKS)
        for number in range(int(self._span / step) + 1):
            x = self._x(self._scene.began + number * step)
            self._text(x, self.y + 18, f"{number * step:g}" + " s" * (not number), "tick", mid=True)
        self.y += AXIS

    # --- strokes --------------------------------------------------------------------------------

    def _x(self, at: float) -> float:
        return LEFT + PLOT * min(1.0, max(0.0, (at - self._scene.began) / self._span))

    def _slot_x(self, number: int) -> float:
        return self._x(self._scene.began + number * self._scene.reads.slot_s)

    def _rates(self, count: Callable[[Slot], int]) -> list[float]:
        """The per-second rate of each slot, omitting an incomplete last one."""
        reads = self._scene.reads
        whole = max(1, int(self._span / reads.slot_s + 1e-6))
        empty = Slot()
        return [count(reads.slots.get(n, empty)) / reads.slot_s for n in range(whole)]

    def _panel(
        self,
        name: str,
        height: float,
        ticks: Iterable[float],
        share: Callable[[float], float],
        told: Callable[[float], str] = "{:,g}".format,
    ) -> None:
        self._text(LEFT, self.y - 7, name, "label")
        for tick in ticks:
            y = self.y + height * (1 - share(tick))
            self._line(LEFT, y, LEFT + PLOT, y, "grid")
            self._text(LEFT - 8, y + 4, told(tick), "tick", end=True)

    def _steps(self, rates: Sequence[float], height: float, top: float, kind: str) -> None:
        base = self.y + height
        path = [f"M{LEFT:g} {base:g}"]
        for number, rate in enumerate(rates):
            path.append(f"V{base - height * rate / top:.1f}H{self._slot_x(number + 1):.1f}")
        self._add("path", d="".join(path) + f"V{base:g}Z").set("class", kind)

    def _curve(
        self, line: Iterable[tuple[int, float]], share: Callable[[float], float], kind: str
    ) -> None:
        """Join neighbouring slots; a gap without reads stays a gap."""
        path, last = "", -2
        for number, seconds in line:
            y = self.y + LATENCY * (1 - share(seconds))
            path += f"{'L' if number == last + 1 else 'M'}{self._slot_x(number):.1f} {y:.1f}"
            last = number
        self._add("path", d=path or "M0 0").set("class", kind)

    def _line(self, x1: float, y1: float, x2: float, y2: float, kind: str) -> None:
        self._add("line", x1=x1, y1=y1, x2=x2, y2=y2).set("class", kind)

    def _text(
        self, x: float, y: float, text: str, kind: str, *, end: bool = False, mid: bool = False
    ) -> None:
        made = self._add("text", x=x, y=y)
        made.set("class", kind + " end" * end + " mid" * mid)
        made.text = text

    def _add(self, name: str, **attributes: float | str) -> Element:
        told = {k: v if isinstance(v, str) else f"{v:.1f}" for k, v in attributes.items()}
        return SubElement(self._group, name, told)


def _round_up(value: float) -> float:
    """Round up to 1, 2 or 5 times a power of ten; 1 for zero."""
    if value <= 0:
        return 1.0
    unit: float = 10.0 ** math.floor(math.log10(value))
    return next(unit * step for step in (1, 2, 5, 10) if value <= unit * step * (1 + 1e-9))


def _after(seconds: float | None) -> str:
    return "" if seconds is None else f" +{_duration(seconds)}"


def _duration(seconds: float) -> str:
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s".replace(".0 s", " s")
