"""The screen of `top`, on Textual: the cluster live, and keys to act on it.

    LIST -- / --> FILTER -- enter, esc --> LIST        typed letters narrow the list
    LIST -- d --> CONFIRM -- any key --> LIST          only y drains
    LIST -- w, ? --> PAGE -- other keys --> LIST       arrows move the text

Calls to the cluster run in threads, so a hung node never blocks the keyboard.
"""

from __future__ import annotations

import asyncio
import codecs
import signal
import sys
import textwrap
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any, assert_never

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding
from textual.drivers import linux_driver
from textual.events import Key
from textual.widget import Widget
from textual.widgets import Static
from textual.worker import Worker

from tiercluster.cli.admin.documents import SILENT
from tiercluster.cli.admin.status import headline, notes
from tiercluster.cli.connections import read_view
from tiercluster.cli.invocation import AdminLike
from tiercluster.cli.rendering import STYLES
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.node.health.view import View

from .rows import COLUMNS, Column, Row, lookups_per_s, rows_of, shown
from .tasks import TASKS, Task, carry_out, drain_question

MAX_TASKS = 4  # at once; asyncio has at least five threads, which leaves one for refreshes
MAX_FILTER = 40  # letters
HANGUP_POLL_S = 0.25  # between checks whether the terminal is still there
REASON_FROM = 100  # terminal width from which each row shows its reason
STATES = STYLES | {SILENT: "bold red"}
MOVES = (
    ("up,k", -1, "move up"),
    ("down,j", 1, "move down"),
    ("pageup", -10, "move up ten rows"),
    ("space,pagedown", 10, "move down ten rows"),
    ("home,g", -(10**6), "go to the first row"),
    ("end,G", 10**6, "go to the last row"),
)
STEPS = {key: step for keys, step, _ in MOVES for key in keys.split(",")}
# A binding's description appears in the last line of the screen, its tooltip on the help page.
KEYS = (
    *(Binding(keys, f"move({step})", tooltip=text) for keys, step, text in MOVES),
    Binding("d", "confirm", "drain", tooltip="drain the tier (asks for confirmation)"),
    Binding("r", "do('restore')", "restore", tooltip="restore the tier to service"),
    Binding("p", "do('probe')", "probe", tooltip="probe the tier now"),
    Binding("w,enter", "do('why')", "why", tooltip="show a tier's history, or a machine's tiers"),
    Binding("s,right", "sort(1)", "sort", tooltip="sort by the next column"),
    Binding("left", "sort(-1)", tooltip="sort by the previous column"),
    Binding("i", "reverse", tooltip="reverse the sort order"),
    Binding("/", "filter", "filter", tooltip="filter by tier or state"),
    Binding("?,h,f1", "help", "help", tooltip="show this help"),
    Binding("q", "quit", "quit", tooltip="quit (or ctrl-c)"),
)


class Mode(Enum):
    LIST = auto()
    FILTER = auto()
    CONFIRM = auto()
    PAGE = auto()


class Top(App[Exception]):
    """Refreshes every ``interval_s``, at most ``count`` times. ``facts``: extra lines above the
    table. ``keys``: further keys, each with the name of its task and its help."""

    CSS = """
    Screen, #page { overflow: hidden hidden; }
    #headline { height: 1; text-style: bold; text-wrap: nowrap; text-overflow: clip; }
    #notes { max-height: 25%; color: ansi_yellow; }
    Table, #page { height: 1fr; margin-top: 1; text-wrap: nowrap; text-overflow: clip; }
    #text { text-wrap: wrap; text-overflow: fold; }
    #reason { max-height: 2; text-style: dim; }
    """
    ENABLE_COMMAND_PALETTE = False
    # No widget takes the focus. Textual would send keys that were typed ahead to the widget that
    # had it before: the r of a quick "/warm" would restore a tier.
    AUTO_FOCUS = None
    BINDINGS = [Binding("ctrl+c", "quit", priority=True)]

    def __init__(
        self,
        admin: AdminLike,
        interval_s: float,
        count: int | None = None,
        keys: Sequence[tuple[str, str, str]] = (),
        tasks: Mapping[str, Task] = TASKS,
        facts: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        super().__init__(ansi_color=True)  # or NO_COLOR would give black on black
        self.theme = "ansi-dark"  # the terminal's own colours, light or dark
        self.admin, self.interval_s, self.count = admin, interval_s, count
        more = (Binding(key, f"do('{task}')", task, tooltip=text) for key, task, text in keys)
        self.keys, self.tasks, self.facts = (*more, *KEYS), tasks, facts
        for binding in Binding.make_bindings(self.keys):
            self.bind(binding.key, binding.action)
        self.table = Table()
        self.page = Static(id="page")
        self.page_lines: Sequence[str] = ()
        self.page_top = 0  # the first of them that is shown
        self.mode = Mode.LIST
        self.message = ""  # the result of the last task
        self.to_drain = ""
        self.pending = 0  # tasks
        self.is_outdated = asyncio.Event()

    def show(self) -> None:
        """Return when the user quits; SystemExit after SIGTERM or SIGHUP. The terminal is restored
        first, and calls to the cluster that have begun are waited for."""

        def exit_on_hangup() -> None:
            # Under sudo or after `disown`, no SIGHUP may come. Textual then reads the end of its
            # input again and again, with a whole core, and the nodes of `demo --play` stay.
            if sys.stdin.isatty():
                asyncio.get_running_loop().call_later(HANGUP_POLL_S, exit_on_hangup)
            else:
                self.exit(None, 128 + signal.SIGHUP)

        async def until_ended() -> Exception | None:
            loop = asyncio.get_running_loop()
            loop.call_later(HANGUP_POLL_S, exit_on_hangup)
            loop.add_signal_handler(signal.SIGINT, self.exit)
            for number in (signal.SIGTERM, signal.SIGHUP):
                loop.add_signal_handler(number, self.exit, None, 128 + number)
            return await self.run_async(mouse=False)

        # Textual ends with a traceback at a byte that is not UTF-8, and has no option for it. Such
        # bytes come from Latin-1 terminals, and from those that set the eighth bit for alt.
        lenient = partial(codecs.getincrementaldecoder("utf-8"), errors="ignore")
        vars(linux_driver)["getincrementaldecoder"] = lambda _: lenient
        error = asyncio.run(until_ended())
        for number in (signal.SIGTSTP, signal.SIGCONT):  # Textual's handlers outlive its screen
            signal.signal(number, signal.SIG_DFL)
        if error:
            raise error
        if self.return_code:
            raise SystemExit(self.return_code)

    # --- what is shown --------------------------------------------------------------------------

    def compose(self) -> ComposeResult:
        yield Static("connecting to the cluster ...", id="headline")
        yield Static(id="notes")
        yield self.table
        yield self.page
        yield Static(id="reason")
        yield Static(id="prompt")
        yield Static(id="keys")

    def on_mount(self) -> None:
        self._redraw()
        self._start(self._watch)

    def on_resize(self) -> None:
        self.call_after_refresh(self._redraw)

    def _write(self, name: str, *lines: str, style: str = "") -> None:
        widget = self.query_one(f"#{name}", Static)
        widget.update(Text("\n".join(map(printable, lines)), style))
        widget.display = bool(lines)

    def _redraw(self) -> None:
        self.page.display, self.table.display = self.mode is Mode.PAGE, self.mode is not Mode.PAGE
        self.table.refresh()
        row = self.table.row if self.mode is Mode.LIST else None
        self._write("reason", f"{row.ref}: {row.reason}" if row and row.reason else "")
        match self.mode:
            case Mode.LIST:
                self._write("prompt", self.message or self.table.summary)
                self.query_one("#keys", Static).update(self._key_line())
            case Mode.FILTER:
                self._write("prompt", f"filter: {self.table.wanted}_", style="bold")
                self._write("keys", "enter: apply   esc: clear")
            case Mode.CONFIRM:
                self._write("keys", "y: confirm   any other key: cancel")
            case Mode.PAGE:
                self._write("page", *self.page_lines[self.page_top :])
                self._write("prompt")
                self._write("keys", "up, down: move   q: back to the list")
            case _:
                assert_never(self.mode)

    def _key_line(self) -> Text:
        """The keys with a description. No line ends between a key and its word."""
        pairs = "  ".join(f"{b.key[0]}_{b.description}" for b in self.keys if b.description)
        line = Text(textwrap.fill(pairs, max(1, self.size.width)).replace("_", " "))
        line.highlight_regex(r"(?<!\S)\S(?= )", "bold")
        return line

    def _open_page(self, lines: Sequence[str]) -> None:
        self.mode, self.page_lines, self.page_top = Mode.PAGE, lines, 0

    def _scroll(self, lines: int) -> None:
        # A key may come before a new page has been laid out, in the place of the table.
        height = self.page.size.height or self.table.size.height
        self.page_top = max(0, min(self.page_top + lines, len(self.page_lines) - height))

    # --- the keys -------------------------------------------------------------------------------

    def on_key(self, event: Key) -> None:
        """Runs before the bindings, which apply only to the list."""
        if event.key.startswith(("left_", "right_")):
            return  # some terminals report shift and its kind as keys of their own
        self.message = ""
        if self.mode is not Mode.LIST:
            event.prevent_default()
        match self.mode, event.key:
            case Mode.FILTER, "backspace":
                self.table.wanted = self.table.wanted[:-1]
            case Mode.FILTER, "escape":
                self.mode, self.table.wanted = Mode.LIST, ""
            case Mode.FILTER, key if key != "enter":
                if event.character and event.is_printable:
                    self.table.wanted = (self.table.wanted + event.character)[:MAX_FILTER]
            case Mode.CONFIRM, "y" | "Y":
                self.mode = Mode.LIST
                self._do("drain", self.to_drain)
            case Mode.CONFIRM, _:
                self.mode, self.message = Mode.LIST, "not done"
            case Mode.PAGE, key if key in STEPS:
                self._scroll(STEPS[key])
            case _:
                self.mode = Mode.LIST
        self.call_next(self._redraw)

    def action_move(self, step: int) -> None:
        self.table.move(step)

    def action_sort(self, step: int) -> None:
        self.table.sort_by_next(step)

    def action_reverse(self) -> None:
        self.table.is_reversed = not self.table.is_reversed

    def action_filter(self) -> None:
        self.mode, self.table.wanted = Mode.FILTER, ""

    def action_help(self) -> None:
        self._open_page([f"{b.key.replace(',', ', '):<20} {b.tooltip}" for b in self.keys])

    def action_confirm(self) -> None:
        # A refresh may sort another tier under the cursor before the answer, so this one is kept.
        if row := self._chosen_tier("drain"):
            self.mode, self.to_drain = Mode.CONFIRM, row.ref
            self._write("prompt", drain_question(row), style="bold")

    def action_do(self, task: str) -> None:
        row = self.table.row
        if row and row.is_machine and task == "why":
            self.table.opened ^= {row.ref}
        elif row := self._chosen_tier(task):
            self._do(task, row.ref)

    def _chosen_tier(self, task: str) -> Row | None:
        """One key must not act on a whole machine."""
        row = self.table.row
        if row is None or not row.is_machine:
            return row
        whole = f"; `tiercluster node {task} {row.ref}` applies to all of them" * (
            task in ("drain", "restore")
        )
        self.message = f"{row.ref} is a machine: enter lists its tiers{whole}"
        return None

    # --- the cluster ----------------------------------------------------------------------------

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        async def guarded() -> None:
            try:
                await work()
            except Exception as error:  # noqa: BLE001 - `show` raises it
                self.exit(error)

        _: Worker[None] = self.run_worker(guarded)

    def _do(self, task: str, ref: str) -> None:
        async def do() -> None:
            done = await asyncio.to_thread(carry_out, self.admin, self.tasks[task], ref)
            self.pending -= 1
            self.message = done.message
            if done.page and self.mode is Mode.LIST:
                self._open_page(done.page)
            self.is_outdated.set()
            self._redraw()

        if self.pending == MAX_TASKS:
            self.message = "too many commands are pending: wait for them to finish"
            return
        self.pending += 1
        self.message = f"{task} {ref} ..."
        self._start(do)

    async def _watch(self) -> None:
        before: View | None = None
        before_at, refreshes = 0.0, 0
        while True:
            self.is_outdated.clear()
            try:
                view = await asyncio.to_thread(read_view, self.admin)
            except TierclusterError as error:
                self._write("notes", f"no member is responding: {error}", *self.facts())
            else:
                now = monotonic()
                rates = lookups_per_s(before, view, now - before_at) if before else {}
                self.table.rows, before, before_at = rows_of(view, rates), view, now
                self._write("headline", headline(view))
                self._write("notes", *self.facts(), *notes(view))
                self._redraw()
            refreshes += 1
            if refreshes == self.count:
                return self.exit()
            with suppress(TimeoutError):
                await asyncio.wait_for(self.is_outdated.wait(), self.interval_s)


# --- The table ------------------------------------------------------------------------------------


def printable(text: str) -> str:
    """Replace control characters, so that nothing that a node says can move the cursor."""
    return "".join(letter if letter.isprintable() else "?" for letter in text)


class Table(Widget):
    """The tiers, sorted and filtered, with a cursor that stays on its tier. ``chosen``: the ref
    under the cursor. ``wanted``: the filter. ``column``: the sorted one. ``opened``: the machines
    whose tiers are all listed."""

    rows: tuple[Row, ...] = ()
    chosen = wanted = ""
    column = 0
    is_reversed = False
    opened: frozenset[str] = frozenset()

    @property
    def shown(self) -> tuple[Row, ...]:
        return shown(self.rows, self.wanted, self.column, self.is_reversed, self.opened)

    @property
    def row(self) -> Row | None:
        """The chosen row; the first one if that is not shown."""
        rows = self.shown
        return next((row for row in rows if row.ref == self.chosen), rows[0] if rows else None)

    @property
    def summary(self) -> str:
        order = COLUMNS[self.column].name + (", reversed" if self.is_reversed else "")
        matching = f" with '{self.wanted}'" if self.wanted else ""
        some, every = (sum(not r.is_machine for r in rows) for rows in (self.shown, self.rows))
        return f"{some} of {every} tiers{matching}, by {order}"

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
