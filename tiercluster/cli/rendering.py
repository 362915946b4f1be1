"""Tables for people, JSON for scripts; data on stdout, messages on stderr."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Sequence
from typing import Any

import click
from rich.cells import cell_len
from rich.console import Console, RenderableType
from rich.table import Table
from rich.text import Text

from tiercluster.memoize.catalog.reports import escape_unprintable

STYLES = {
    "UP": "green",
    "DOWN": "bold red",
    "LOST": "bold red",
    "LEFT": "dim",
    "DRAINING": "yellow",
    "DRAINED": "yellow",
    "RECOVERING": "cyan",
    "ok": "green",
    "warn": "yellow",
    "fail": "bold red",
}
# Without a terminal, lines are never cut or wrapped, so that grep and awk see whole rows.
_UNLIMITED = 10_000
GAP = 2  # between two columns
MAX_FITTED_ROWS = 2000  # a longer table is only aligned: fitting a row takes about a millisecond


def print_json(document: Any, *, one_line: bool = False) -> None:
    """Print a JSON document to stdout, indented unless ``one_line`` is set."""
    click.echo(json.dumps(document, indent=None if one_line else 2, default=str))


def console() -> Console:
    """Return a rich console that writes to the current ``sys.stdout``."""
    is_terminal = sys.stdout.isatty()
    return Console(
        file=sys.stdout,
        width=None if is_terminal else _UNLIMITED,
        highlight=False,
        markup=False,
        emoji=False,
    )


def table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    """Build a table. Columns whose heading starts with ``#`` hold numbers and are right-aligned."""
    result = Table(box=None, pad_edge=False, header_style="bold", show_edge=False)
    for heading in headings:
        is_numeric = heading.startswith("#")
        result.add_column(
            heading.removeprefix("#").upper(),
            justify="right" if is_numeric else "left",
            no_wrap=_is_unbreakable(heading),
            overflow="fold",
        )

    for row in rows:
        result.add_row(*(styled(value) for value in row))
    return result


def _minimum_width(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> int:
    """Return the number of terminal columns that a `table` needs to keep every word whole."""
    width = 0
    for heading, *column in zip(headings, *rows, strict=True):
        cells = [heading.removeprefix("#"), *(str(value) for value in column)]
        if _is_unbreakable(heading):
            unbreakable_texts = cells
        else:
            unbreakable_texts = [word for cell in cells for word in cell.split()]
        width += max(len(text) for text in unbreakable_texts) + GAP

    return width - GAP  # There is no gap after the last column.


def _is_unbreakable(heading: str) -> bool:
    """Return whether the values in the column with this heading must never be wrapped."""
    return heading.startswith("#") or heading in ("ref", "id", "state", "machine")


def records(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    """Lay out rows that are too wide for a table as blocks, with a line for each value."""
    result = Table(box=None, pad_edge=False, show_header=False)
    result.add_column(style="bold")
    result.add_column(overflow="fold")
    for row in rows:
        for heading, value in zip(headings, row, strict=True):
            result.add_row(heading.removeprefix("#"), styled(value))
        result.add_row()
    return result


def styled(value: object) -> Text:
    """Convert a table cell to text, in colour if it is a state such as UP or DOWN.

    Names come from users, so control characters and any that stdout cannot encode are escaped.
    """
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    text = escape_unprintable(str(value)).encode(encoding, "backslashreplace").decode(encoding)
    return Text(text, style=STYLES.get(text, ""))


def print_table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table to stdout. Cells are wrapped only on a terminal.

    Args:
        headings: The names of the columns. A leading ``#`` marks a right-aligned column of numbers.
        rows: Each row has a value for each heading.
    """
    out = console()
    rows = list(rows)
    if len(rows) > MAX_FITTED_ROWS:
        _print_aligned(headings, rows)
    elif out.is_terminal:
        fits = _minimum_width(headings, rows) <= out.width
        out.print(table(headings, rows) if fits else records(headings, rows))
    else:
        print_lines(table(headings, rows))


def _print_aligned(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table by padding its cells, which is much faster than rich for many rows."""
    columns = []
    for heading, *values in zip(headings, *rows, strict=True):
        texts = [heading.removeprefix("#").upper(), *(styled(value).plain for value in values)]
        # `cell_len` measures the width on a terminal, where some characters take two columns.
        width = max(cell_len(text) for text in texts)
        is_numeric = heading.startswith("#")

        column = []
        for text in texts:
            padding = " " * (width - cell_len(text))
            column.append(padding + text if is_numeric else text + padding)
        columns.append(column)

    for cells in zip(*columns, strict=True):
        click.echo((" " * GAP).join(cells).rstrip())


def print_lines(renderable: RenderableType) -> None:
    """Print a table or text without trailing spaces, for a file or a pipe."""
    out = console()
    with out.capture() as captured:
        out.print(renderable)
    for line in captured.get().splitlines():
        click.echo(line.rstrip())
