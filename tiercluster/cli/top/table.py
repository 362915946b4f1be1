"""The table of `top`: the tiers, sorted and filtered, with a cursor that stays on its tier."""

from __future__ import annotations

from rich.text import Text
from textual.widget import Widget

from tiercluster.cli.rendering import STYLES

from .rows import COLUMNS, SILENT, Column, Row, shown

REASON_FROM = 100  # terminal width from which each row shows its reason
STATES = STYLES | {SILENT: "bold red"}


def printable(text: str) -> str:
    """Replace control characters, so that nothing that a node says can move the cursor."""
    return "".join(letter if letter.isprintable() else "?" for letter in text)


class Table(Widget):
    """``chosen``: the ref under the cursor. ``wanted``: the filter. ``column``: the sorted one."""

    rows: tuple[Row, ...] = ()
    chosen = wanted = ""
    column = 0
    is_reversed = False

    @property
    def shown(self) -> tuple[Row, ...]:
        return shown(self.rows, self.wanted, self.column, self.is_reversed)

    @property
    def row(self) -> Row | None:
        """The chosen row; the first one if that is not shown."""
        rows = self.shown
        return next((row for row in rows if row.ref == self.chosen), rows[0] if rows else None)

    @property
    def summary(self) -> str:
        order = COLUMNS[self.column].name + (", reversed" if self.is_reversed else "")
        matching = f" with '{self.wanted}'" if self.wanted else ""
        return f"{len(self.shown)} of {len(self.rows)} tiers{matching}, by {order}"

    def move(self, step: int) -> None:
        if row := self.row:
            rows = self.shown
            self.chosen = rows[min(max(0, rows.index(row) + step), len(rows) - 1)].ref

    def sort_by_next(self, step: int) -> None:
        self.column, self.is_reversed = (self.column + step) % len(COLUMNS), False

    def render(self) -> Text:
        """The headings, and the rows that fit; in a long list, the chosen one is in the middle."""
        rows, chosen, room = self.shown, self.row, self.size.height - 1
        first = max(0, min(rows.index(chosen) - room // 2, len(rows) - room)) if chosen else 0
        widths = [column.width for column in COLUMNS]
        longest = max(map(len, [COLUMNS[0].name, *(row.ref for row in self.rows)]))
        widths[0] = min(longest, max(8, self.size.width - 2 - sum(w + 1 for w in widths[1:])))
        headings = Text("  ")
        for number, (column, width) in enumerate(zip(COLUMNS, widths, strict=True)):
            style = "bold underline" if number == self.column else "bold"
            headings.append(_fitted(column.name.upper(), column, width), style).append(" ")
        lines = [self._line(row, widths, row is chosen) for row in rows[first : first + room]]
        return Text("\n").join([headings, *lines])

    def _line(self, row: Row, widths: list[int], is_chosen: bool) -> Text:
        line = Text("> ", "reverse") if is_chosen else Text("  ")
        for column, width in zip(COLUMNS, widths, strict=True):
            text = column.text(row) if row.is_known or not column.needs_node else "-"
            style = STATES.get(text) if column.name == "state" and not is_chosen else None
            line.append(_fitted(text, column, width) + " ", style)
        return line.append(" " + printable(row.reason)) if self.size.width >= REASON_FROM else line


def _fitted(text: str, column: Column, width: int) -> str:
    short = printable(text if len(text) <= width else text[: width - 2] + "..")
    return short.rjust(width) if column.is_number else short.ljust(width)
