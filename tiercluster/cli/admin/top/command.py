"""`tiercluster top`: the cluster live, on a terminal with keys to act on it."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator

import click
from rich.console import Group, RenderableType
from rich.text import Text

from tiercluster.cli.admin.documents import cluster_document
from tiercluster.cli.admin.status import MACHINE_COLUMNS, TIER_COLUMNS, headline, notes, tables
from tiercluster.cli.connections import open_admin, read_view
from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.invocation import AdminLike, invocation_of
from tiercluster.cli.options import Seconds, json_flag, reach_cluster
from tiercluster.cli.rendering import console, has_full_screen, print_json, table
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.node.health.view import View

from .rows import lookups_per_s

MAX_INTERVAL_S = 86_400


@click.command()
@click.option(
    "--interval",
    type=Seconds(0.1, MAX_INTERVAL_S),
    default=1.0,
    show_default=True,
    metavar="S",
    help="Seconds between refreshes.",
)
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Stop after N refreshes.")
@reach_cluster
@json_flag
@click.pass_context
def top(ctx: click.Context, interval: float, count: int | None, as_json: bool) -> None:
    """Show a live view of the cluster, in which you can drain, restore and probe tiers.

    Select a tier with the arrow keys or j and k, press ? for all shortcuts, and press q to quit.
    Draining asks for confirmation. A large cluster is shown with one line per machine; press Enter
    to see its tiers.

    If the output is not a terminal, the last frame is printed. With --json, each line is one status
    document.

    \b
    Example:
      tiercluster top
      tiercluster top --interval 5 --count 12 --json >> status.jsonl
    """
    with open_admin(invocation_of(ctx)) as admin:
        try:
            if as_json:
                _stream(admin, interval, count)
            elif has_full_screen():
                from .screen import Top  # noqa: PLC0415 - Textual is slow to import

                admin.hello()  # an unreachable cluster is reported at once
                Top(admin, interval, count).show()
            else:
                _print_frames(admin, interval, count)
        except KeyboardInterrupt:
            return


def _stream(admin: AdminLike, interval: float, count: int | None) -> None:
    for view, problem in _refreshes(admin, interval, count):
        if problem:
            print_note(problem)
        else:
            print_json(cluster_document(view), one_line=True)
            sys.stdout.flush()


def _refreshes(admin: AdminLike, interval: float, count: int | None) -> Iterator[tuple[View, str]]:
    """Yield the view at each refresh, or the previous one and the error if no member answers."""
    view = read_view(admin)  # an unreachable cluster is reported at once
    yield view, ""
    refreshes = 1
    while refreshes != count:
        time.sleep(interval)
        refreshes += 1
        try:
            view = read_view(admin)
            yield view, ""
        except (Unavailable, DeadlineExceeded) as error:
            yield view, f"no member is responding: {error}"


def _print_frames(admin: AdminLike, interval: float, count: int | None) -> None:
    """Print every frame on a dumb terminal; without a terminal, only the last one."""
    out = console()
    last: Group | None = None
    before, before_at = None, 0.0
    try:
        for view, problem in _refreshes(admin, interval, count):
            now = monotonic()
            rates = lookups_per_s(before or view, view, now - before_at)
            last, before, before_at = frame(view, rates if before else {}, problem), view, now
            if out.is_terminal:
                out.print(last, "")
    finally:
        if last is not None and not out.is_terminal:
            out.print(last)


def frame(view: View, rates: dict[str, float], problem: str = "") -> Group:
    """One frame: headline, notes, machines and tiers."""
    shown = tables(view)
    lines = [Text(headline(view), style="bold")]
    lines += [Text(note, style="yellow") for note in notes(view)]
    if problem:
        lines.append(Text(problem, style="bold red"))
    parts: list[RenderableType] = []
    for columns, rows in ((MACHINE_COLUMNS, shown.machines), (TIER_COLUMNS, shown.tiers)):
        with_rates = [(*row, _rate(rates.get(str(row[0])))) for row in rows]
        parts += [Text(""), table((*columns, "#lookups/s"), with_rates)] if rows else []
    return Group(*lines, *parts)


def _rate(rate: float | None) -> str:
    return "-" if rate is None else f"{rate:.0f}"
