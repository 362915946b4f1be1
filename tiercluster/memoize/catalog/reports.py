"""What cached functions tell about themselves: explanations and listings."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeVar

from tiercluster.common.units import short_size, short_time

MAX_PRINTED_ROWS: Final = 60
# A heading that starts with # is that of a column of numbers.
RESULT_HEADINGS: Final = ("arguments", "#size", "#age", "#cost", "code")
FUNCTION_HEADINGS: Final = (
    "function",
    "#results",
    "#size",
    "#earlier code",
    "#hits",
    "#time saved",
)

Reason = Literal[
    "hit",
    "never computed",
    "not stored",
    "changed",
    "expired",
    "invalidated",
    "no longer stored",
    "unavailable",
    "unreadable",
    "bypassed",
]


@dataclass(frozen=True, slots=True)
class Explanation:
    """Whether a call would hit, and why not. It is true for a hit, and prints as one line.

    Attributes:
        function: The function's module and name.
        reason: ``"hit"``, ``"never computed"``, ``"changed"``, ``"expired"``, ``"invalidated"``,
            ``"not stored"``, ``"no longer stored"``, ``"unreadable"``, ``"unavailable"`` during an
            outage, or ``"bypassed"`` if the call would not read the cache.
        detail: More about the reason, for people.
        changed: What differs from the most similar call that was cached, such as
            ``"global shop.RATES"`` or ``"argument year"``. For a hit, the libraries and secrets
            that have changed since it was computed.
    """

    function: str
    reason: Reason
    detail: str = ""
    changed: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return self.reason == "hit"

    def __repr__(self) -> str:
        verdict = "hit" if self else f"miss, {self.reason}"
        return visible(": ".join(filter(None, (self.function, verdict, self.detail))))


@dataclass(frozen=True, slots=True)
class CachedResult:
    """One stored result of a cached function.

    Attributes:
        key: Its cache key.
        arguments: A short preview of the call's arguments, or the custom key. Empty with
            ``previews=False``.
        size_bytes: Its serialized size.
        age_s: Seconds since it was stored, by the clocks of its writer and of this machine.
        cost_s: Seconds that it took to compute.
        is_current: False if it was computed by other code, or with other globals.
    """

    key: str
    arguments: str
    size_bytes: int
    age_s: float
    cost_s: float
    is_current: bool


@dataclass(frozen=True, slots=True)
class FunctionStats:
    """What one cached function stores and saves, in all processes together.

    Attributes:
        namespace: The namespace of its results.
        name: Its module and name. What follows ``@`` tells scripts, notebooks and lambdas apart.
        results: The number of its stored results.
        size_bytes: Their serialized size.
        earlier_bytes: How much of that is from other code or globals than its newest result.
        hits: Calls that were answered from the cache. Processes report them every few seconds.
        saved_s: The seconds that it would have taken to compute those, less what the hits and the
            slow keys of misses took. Negative if caching has lost time.
        uncached: Why a call has run without the cache since its newest result; mostly empty.
    """

    namespace: str
    name: str
    results: int
    size_bytes: int
    earlier_bytes: int
    hits: int
    saved_s: float
    uncached: str = ""


R = TypeVar("R", bound=CachedResult | FunctionStats)


def without_hash(name: str) -> str:
    """Return a function's name without the hash that tells scripts and lambdas apart."""
    return re.sub(r"[@-][0-9a-f]{12}$", "", name)


def short_names(names: Iterable[str]) -> dict[str, str]:
    """Map functions' names to those to show, which keep a hash only if two would look the same."""
    shortened = {name: without_hash(name) for name in names}
    uses = Counter(shortened.values())
    return {name: short if uses[short] == 1 else name for name, short in shortened.items()}


def cells(row: CachedResult | FunctionStats, names: Mapping[str, str]) -> tuple[str, ...]:
    """Format a row for `RESULT_HEADINGS` or `FUNCTION_HEADINGS`, given the `short_names`."""
    size = short_size(row.size_bytes)
    if isinstance(row, CachedResult):
        code = "current" if row.is_current else "earlier"
        arguments = visible(row.arguments) or "-"
        return arguments, size, short_time(row.age_s), duration(row.cost_s), code
    earlier = short_size(row.earlier_bytes) if row.earlier_bytes else "-"
    name = names[row.name]
    if row.uncached:
        name += f" (runs uncached: {row.uncached})"
    return visible(name), f"{row.results:,}", size, earlier, f"{row.hits:,}", duration(row.saved_s)


def visible(text: str) -> str:
    """Escape control characters, since any writer of the cache may have chosen the text."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def duration(seconds: float) -> str:
    if round(seconds, 3) < 0:
        return f"-{duration(-seconds)}"
    return f"{seconds * 1000:z.0f} ms" if seconds < 1 else short_time(seconds)


class Table(list[R]):
    """A list that prints as a table, in a terminal and in a notebook."""

    def __init__(self, headings: Sequence[str], rows: Iterable[R]) -> None:
        super().__init__(rows)
        self._headings = headings

    def _lines(self) -> list[Sequence[str]]:
        lines: list[Sequence[str]] = [[heading.lstrip("#") for heading in self._headings]]
        names = short_names(row.name for row in self if isinstance(row, FunctionStats))
        lines += (cells(row, names) for row in self[:MAX_PRINTED_ROWS])
        if (more := len(self) - MAX_PRINTED_ROWS) > 0:
            lines.append([f"and {more:,} more", *[""] * (len(self._headings) - 1)])
        return lines

    def __repr__(self) -> str:
        lines = self._lines()
        formats = [
            f"{'>' if heading[0] == '#' else '<'}{max(len(line[at]) for line in lines)}"
            for at, heading in enumerate(self._headings)
        ]
        return "\n".join("  ".join(map(format, line, formats)).rstrip() for line in lines)

    def _repr_html_(self) -> str:
        return _html(self._headings, self._lines())


def summary_html(kind: str, name: str, facts: Mapping[str, object]) -> str:
    """Return an HTML table of facts about one object, for display in a notebook."""
    rows = [(label, str(fact)) for label, fact in facts.items()]
    return _html((kind, kind), [(kind, name), *rows])


def _html(headings: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    from html import escape  # noqa: PLC0415 - only notebooks need it

    def row(tag: str, line: Sequence[str]) -> str:
        sides = ("right" if heading[0] == "#" else "left" for heading in headings)
        cell = f'<{tag} style="text-align: {{}}">{{}}</{tag}>'
        return f"<tr>{''.join(map(cell.format, sides, map(escape, line)))}</tr>"

    head, *rest = lines
    body = "".join(row("td", line) for line in rest)
    return f"<table><thead>{row('th', head)}</thead><tbody>{body}</tbody></table>"
