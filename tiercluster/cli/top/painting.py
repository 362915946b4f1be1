"""The model as the lines of a screen of any size. Pure.

headline, notes
the table, or a page in front of it
the reason of the chosen tier's state
the prompt, the filter or the last result
the keys
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterable
from dataclasses import dataclass

from .model import InputMode, Model
from .rows import COLUMNS, Column, Row

Line = list["Span"]
REASON_FROM = 100  # terminal width from which each row shows its reason
GAP = 1


@dataclass(frozen=True, slots=True)
class Span:
    """Text in one style: "", bold, dim, chosen, note, bad, or the name of a state."""

    text: str
    style: str = ""


def paint(model: Model, width: int, height: int) -> list[Line]:
    """At most ``height`` lines of at most ``width`` characters."""
    head = [_line(model.headline, "bold"), *_wrapped(model.notes, width, "note")[: height // 4]]
    foot = _foot(model, width)[-max(1, height - 2) :]
    room = max(0, height - len(head) - len(foot) - 1)
    body = _page(model, width, room) if model.mode is InputMode.PAGE else _table(model, width, room)
    filled = [*head, [], *body, *([[]] * (room - len(body))), *foot]
    return [_cut(line, width) for line in filled[-height:]]


def _line(text: str, style: str = "") -> Line:
    return [Span(text, style)]


def _wrapped(texts: Iterable[str], width: int, style: str = "") -> list[Line]:
    lines = (part for text in texts for part in textwrap.wrap(text, max(10, width)) or [""])
    return [_line(part, style) for part in lines]


def _page(model: Model, width: int, room: int) -> list[Line]:
    lines = _wrapped(model.page, width)
    first = min(model.top, max(0, len(lines) - room))
    return lines[first : first + room]


# --- the table ----------------------------------------------------------------------------------


def _table(model: Model, width: int, room: int) -> list[Line]:
    rows, chosen = model.shown, model.row
    ref_width = min(max((len(row.ref) for row in model.rows), default=0), _ref_room(width))
    widths = [max(ref_width, len(COLUMNS[0].name)), *(column.width for column in COLUMNS[1:])]
    first = _first(rows.index(chosen), len(rows), room - 1) if chosen else 0
    body = [
        _row(row, widths, row is chosen, has_reason=width >= REASON_FROM)
        for row in rows[first : first + max(0, room - 1)]
    ]
    return [_headings(model, widths), *body][:room]


def _ref_room(width: int) -> int:
    return max(8, width - 2 - sum(column.width + GAP for column in COLUMNS[1:]))


def _first(chosen: int, count: int, room: int) -> int:
    """The first row to show, so that the chosen one stays in the middle of a long list."""
    return max(0, min(chosen - room // 2, count - room))


def _headings(model: Model, widths: list[int]) -> Line:
    line = [Span("  ")]
    for number, (column, width) in enumerate(zip(COLUMNS, widths, strict=True)):
        style = "sorted" if number == model.sort else "bold"
        line.append(Span(_fitted(column.name.upper(), column, width), style))
        line.append(Span(" " * GAP))
    return line


def _row(row: Row, widths: list[int], is_chosen: bool, *, has_reason: bool) -> Line:
    line = [Span("> " if is_chosen else "  ")]
    for column, width in zip(COLUMNS, widths, strict=True):
        text = column.text(row) if row.is_known or not column.needs_node else "-"
        style = row.state if column.name == "state" else ""
        line.append(Span(_fitted(text, column, width) + " " * GAP, style))
    if has_reason:
        line.append(Span(" " + row.reason))
    return [Span(span.text, "chosen") for span in line] if is_chosen else line


def _fitted(text: str, column: Column, width: int) -> str:
    short = text if len(text) <= width else text[: width - 2] + ".."
    return short.rjust(width) if column.is_number else short.ljust(width)


# --- the last lines -----------------------------------------------------------------------------


def _foot(model: Model, width: int) -> list[Line]:
    match model.mode:
        case InputMode.ASK:
            return [
                *_wrapped([model.question], width, "bold"),
                _line("y: do it   any other key: no"),
            ]
        case InputMode.PAGE:
            return [[], _line("up, down: move   q: back to the list")]
        case InputMode.FILTER:
            return [_line(f"filter: {model.wanted}_", "bold"), _line("enter: keep   esc: clear")]
        case InputMode.LIST:
            return [*_about(model, width), _line(model.said or _order(model)), *_keys(model, width)]


def _about(model: Model, width: int) -> list[Line]:
    """The reason for the chosen tier's state; two lines at most."""
    row = model.row
    if row is None or not row.reason:
        return [[]]
    return _wrapped([f"{row.ref}: {row.reason}"], width, "dim")[:2]


def _order(model: Model) -> str:
    count, column = len(model.shown), COLUMNS[model.sort].name
    turned = ", reversed" if model.is_reversed else ""
    matching = f" with '{model.wanted}'" if model.wanted else ""
    return f"{count} of {len(model.rows)} tiers{matching}, by {column}{turned}"


def _keys(model: Model, width: int) -> list[Line]:
    """The keys with a label, in as many lines as they need."""
    lines: list[Line] = [[]]
    left = width
    for binding in model.bindings:
        key, label = binding.keys[0], f" {binding.label}"
        if not binding.label:
            continue
        if len(key + label) > left:
            lines.append([])
            left = width
        lines[-1] += [Span(key, "key"), Span(label + "  ")]
        left -= len(key + label) + 2
    return lines


def _cut(line: Line, width: int) -> Line:
    """Truncate the line to ``width`` and replace control characters."""
    cut: Line = []
    for span in line:
        text = "".join(c if c.isprintable() else "?" for c in span.text)[:width]
        width -= len(text)
        cut.append(Span(text, span.style))
    return cut
