"""The explanations and listings that users get about cached functions, and their formatting."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from tiercluster.common.units import short_size, short_time

MAX_PRINTED_ROWS: Final = 60
NETWORK_NOTE: Final = "used the network, and never expires"
KEPT_NOTE: Final = "kept across the change"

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
        detail: A readable description of the reason. Its wording may change between releases.
        changed: What differs from the most similar call that was cached, such as
            ``"global shop.RATES"`` or ``"argument year"``.
        inputs: Everything that the call's result depends on, such as ``"function shop.load"`` or
            ``"file data/sales.csv"``. The files, variables and libraries that only a run shows are
            those of the stored result, and are missing if there is none.
        keep_command: If a change of the code or a library can be kept, the shell command that
            declares it harmless, below comments that show the change. Otherwise None.
    """

    function: str
    reason: Reason
    detail: str = ""
    changed: tuple[str, ...] = ()
    inputs: tuple[str, ...] = ()
    keep_command: str | None = None

    def __bool__(self) -> bool:
        return self.reason == "hit"

    def __repr__(self) -> str:
        verdict = "hit" if self else f"miss, {self.reason}"
        parts = [part for part in (self.function, verdict, self.detail) if part]
        return escape_unprintable(": ".join(parts))


@dataclass(frozen=True, slots=True)
class CachedResult:
    """One stored result of a cached function.

    Attributes:
        key: Its cache key.
        arguments: A short preview of the call's arguments, or the custom key. Empty with
            ``previews=False``, and for most items of a large, quick batch.
        size_bytes: Its serialized size.
        age_s: Seconds since it was stored, by the clocks of its writer and of this machine. For
            those items of a batch, it is the age of the function's latest batch.
        cost_s: Seconds that it took to compute.
        is_current: False if it was computed by other code or with other globals, and is not kept.
        used_network_without_ttl: True if the function has talked to a server, and the result never
            expires. A change on that server then goes unnoticed.
        compressed_bytes: Its size in a cluster that keeps it compressed; otherwise None.
        kept_across: Names the changes across which `tiercluster keep` has kept it.
    """

    key: str
    arguments: str
    size_bytes: int
    age_s: float
    cost_s: float
    is_current: bool
    used_network_without_ttl: bool = False
    compressed_bytes: int | None = None
    kept_across: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class FunctionStats:
    """What one cached function stores and saves, in all processes together.

    Attributes:
        namespace: The namespace of its results.
        name: Its module and name. A suffix after ``@`` identifies a script, notebook or lambda.
        results: The number of its stored results.
        size_bytes: Their serialized size.
        earlier_bytes: The size of the results that earlier versions of its code or globals
            have computed.
        hits: Calls that were answered from the cache. Processes report them every few seconds.
        saved_s: The computing time that the hits have saved, in seconds, minus the time spent on
            hashing inputs and reading results. Negative if caching has made the function slower.
        uncached: If a call has run without the cache since the newest result was stored, the
            reason. Otherwise empty.
        used_network_without_ttl: True if its newest result has used the network, and never expires.
        compressed_bytes: The size of its results in a cluster that keeps any of them compressed;
            otherwise None.
        kept_across: Names all of its changes that `tiercluster keep` has accepted.
    """

    namespace: str
    name: str
    results: int
    size_bytes: int
    earlier_bytes: int
    hits: int
    saved_s: float
    uncached: str = ""
    used_network_without_ttl: bool = False
    compressed_bytes: int | None = None
    kept_across: tuple[str, ...] = ()


def without_hash(name: str) -> str:
    """Return a function's name without the hash that tells scripts and lambdas apart."""
    return re.sub(r"[@-][0-9a-f]{12}$", "", name)


def short_names(names: Iterable[str]) -> dict[str, str]:
    """Map functions' names to those to show, which keep a hash only if two would look the same."""
    shortened = {name: without_hash(name) for name in names}
    uses = Counter(shortened.values())
    return {name: short if uses[short] == 1 else name for name, short in shortened.items()}


def format_row(row: CachedResult | FunctionStats, names: Mapping[str, str]) -> tuple[str, ...]:
    """Format a row for `RESULT_HEADINGS` or `FUNCTION_HEADINGS`, given the `short_names`."""
    if isinstance(row, CachedResult):
        return _format_result(row)
    return _format_function(row, names[row.name])


def _format_result(result: CachedResult) -> tuple[str, ...]:
    arguments = escape_unprintable(result.arguments) or "-"
    if result.used_network_without_ttl:
        arguments += f" ({NETWORK_NOTE})"

    code = "current" if result.is_current else "earlier"
    if result.kept_across:
        code = escape_unprintable(f"{KEPT_NOTE} {', '.join(result.kept_across)}")
    return (
        arguments,
        _format_sizes(result),
        short_time(result.age_s),
        format_duration(result.cost_s),
        code,
    )


def _format_function(stats: FunctionStats, name: str) -> tuple[str, ...]:
    """Return the cells of a function's row, in the order of `FUNCTION_HEADINGS`."""
    if stats.uncached:
        name += f" (runs uncached: {stats.uncached})"
    elif stats.used_network_without_ttl:
        name += f" ({NETWORK_NOTE})"

    return (
        escape_unprintable(name),
        f"{stats.results:,}",
        _format_sizes(stats),
        short_size(stats.earlier_bytes) if stats.earlier_bytes else "-",
        f"{stats.hits:,}",
        format_duration(stats.saved_s),
    )


def describe_kept_changes(rows: Iterable[CachedResult | FunctionStats]) -> list[str]:
    """Return a line for each kept change, to stand below a table of functions."""
    functions = [row for row in rows if isinstance(row, FunctionStats)]
    names = dict.fromkeys(name for function in functions for name in function.kept_across)
    return [escape_unprintable(f"Results are {KEPT_NOTE} {name}") for name in names]


def _format_sizes(row: CachedResult | FunctionStats) -> str:
    if row.compressed_bytes is None:
        return short_size(row.size_bytes)
    return f"{short_size(row.size_bytes)} ({short_size(row.compressed_bytes)} compressed)"


def compressed_size(size_bytes: int, saved_bytes: int) -> int | None:
    """Return a row's ``compressed_bytes``, given how much compression has saved."""
    return size_bytes - saved_bytes if saved_bytes else None


def escape_unprintable(text: str) -> str:
    """Escape control characters, since any writer of the cache may have chosen the text."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def format_duration(seconds: float) -> str:
    """Format a duration that may be negative, in milliseconds if it is under a second."""
    if round(seconds, 3) < 0:
        return f"-{format_duration(-seconds)}"
    if seconds < 1:
        return f"{seconds * 1000:z.0f} ms"
    return short_time(seconds)


class Table[R: CachedResult | FunctionStats](list[R]):
    """A list that prints as a table, in a terminal and in a notebook."""

    def __init__(self, headings: Sequence[str], rows: Iterable[R]) -> None:
        super().__init__(rows)
        self._headings = headings

    def _format_cells(self) -> list[Sequence[str]]:
        """Return the text of each cell, line by line, beginning with the headings."""
        lines: list[Sequence[str]] = [[heading.lstrip("#") for heading in self._headings]]

        names = short_names(row.name for row in self if isinstance(row, FunctionStats))
        lines += [format_row(row, names) for row in self[:MAX_PRINTED_ROWS]]

        omitted_rows = len(self) - MAX_PRINTED_ROWS
        if omitted_rows > 0:
            empty_cells = [""] * (len(self._headings) - 1)
            lines.append([f"and {omitted_rows:,} more", *empty_cells])
        return lines

    def __repr__(self) -> str:
        lines = self._format_cells()
        widths = [max(len(cell) for cell in column) for column in zip(*lines, strict=True)]

        text_lines = []
        for line in lines:
            padded_cells = [
                cell.rjust(width) if _is_numeric(heading) else cell.ljust(width)
                for heading, cell, width in zip(self._headings, line, widths, strict=True)
            ]
            text_lines.append("  ".join(padded_cells).rstrip())
        return "\n".join(text_lines + describe_kept_changes(self))

    def _repr_html_(self) -> str:
        from html import escape  # noqa: PLC0415 - only notebooks need it

        notes = "".join(f"<p>{escape(line)}</p>" for line in describe_kept_changes(self))
        return _html_table(self._headings, self._format_cells()) + notes


def _is_numeric(heading: str) -> bool:
    return heading.startswith("#")


def summary_html(kind: str, name: str, facts: Mapping[str, object]) -> str:
    """Return an HTML table of facts about one object, for display in a notebook."""
    rows = [(label, str(fact)) for label, fact in facts.items()]
    return _html_table(headings=(kind, kind), lines=[(kind, name), *rows])


def _html_table(headings: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Return a table with the first line as its head. ``headings`` only decide the alignment."""
    head = _html_row("th", headings, lines[0])
    body = "".join(_html_row("td", headings, line) for line in lines[1:])
    return f"<table><thead>{head}</thead><tbody>{body}</tbody></table>"


def _html_row(tag: str, headings: Sequence[str], line: Sequence[str]) -> str:
    from html import escape  # noqa: PLC0415 - only notebooks need it

    cells = []
    for heading, text in zip(headings, line, strict=True):
        side = "right" if _is_numeric(heading) else "left"
        cells.append(f'<{tag} style="text-align: {side}">{escape(text)}</{tag}>')
    return f"<tr>{''.join(cells)}</tr>"
