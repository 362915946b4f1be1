"""`tiercluster top`: the tables of `status`, refreshed in the terminal."""

from __future__ import annotations

import itertools
import signal
import sys
import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, suppress

import click
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from tiercluster.cli.connections import open_admin, read_view
from tiercluster.cli.exit_codes import one_line, print_note
from tiercluster.cli.invocation import Invocation, invocation_of
from tiercluster.cli.options import Seconds, json_flag, reach_cluster
from tiercluster.cli.rendering import console, print_json, print_lines, table
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.node.monitoring.health.machines import is_grouped, machines
from tiercluster.node.monitoring.health.view import View

from .documents import cluster_document
from .status import MACHINE_COLUMNS, TIER_COLUMNS, headline, notes, tables

MAX_INTERVAL_S = 86_400

Reading = View | TierclusterError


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
    """Show the tables of `status` with lookups per second, and refresh them until Ctrl-C.

    If the cluster stops responding, the command says so and keeps trying. If the output is not a
    terminal, each refresh is printed below the last. With --json, each line is one status document.

    \b
    Example:
      tiercluster top
      tiercluster top --interval 5 --count 12 --json >> status.jsonl
    """
    with (
        suppress(KeyboardInterrupt),
        closing(_poll_cluster(invocation_of(ctx), interval)) as endless,
    ):
        readings = itertools.islice(endless, count)
        if as_json:
            for reading in readings:
                if isinstance(reading, View):
                    print_json(cluster_document(reading), one_line=True)
                else:
                    print_note(_describe_error(reading))
        elif sys.stdout.isatty() and not console().is_dumb_terminal:
            _show_full_screen(_render_frames(readings))
        else:
            for screen in _render_frames(readings):
                print_lines(Group(screen, ""))


def _poll_cluster(invocation: Invocation, interval: float) -> Generator[Reading]:
    """Yield the cluster's state at each refresh, or the error if it cannot be read.

    An error in the very first reading is raised instead.
    """
    with open_admin(invocation) as admin:
        yield read_view(admin)
        while True:
            time.sleep(interval)
            try:
                yield read_view(admin)
            except TierclusterError as error:
                yield error


def _show_full_screen(frames: Iterator[RenderableType]) -> None:
    """Display the frames in full-screen mode. If they run out, the last frame stays visible."""
    # Fetch a frame first, so that an unreachable cluster is reported before the screen changes.
    current_frame = next(frames)
    # Treat SIGTERM like Ctrl-C, so that it restores the screen too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    # `with live:` would not restore the screen after a signal during the first frame.
    live = Live(current_frame, console=console(), screen=True, auto_refresh=False)
    try:
        live.start(refresh=True)
        for current_frame in frames:
            live.update(current_frame, refresh=True)
    finally:
        live.stop()

    console().print(current_frame)


def _render_frames(readings: Iterable[Reading]) -> Iterator[RenderableType]:
    """Render each reading of the cluster as the contents of the screen.

    An error replaces the tables, which would otherwise show a dead cluster as UP.
    """
    previous: View | None = None
    previous_at = 0.0
    for reading in readings:
        if not isinstance(reading, View):
            yield Text(_describe_error(reading), style="bold red")
            continue

        now = monotonic()
        rates = lookups_per_s(previous, reading, now - previous_at) if previous else {}
        yield frame(reading, rates)
        previous = reading
        previous_at = now


def _describe_error(error: TierclusterError) -> str:
    return f"no member is responding: {one_line(str(error))}"


def frame(view: View, rates: dict[str, float]) -> Group:
    """Render one screen: the headline, the notes, and the tables of machines and tiers."""
    content = tables(view)
    parts: list[RenderableType] = [Text(headline(view), style="bold")]
    parts += [Text(note, style="yellow") for note in notes(view)]

    for columns, rows in ((MACHINE_COLUMNS, content.machines), (TIER_COLUMNS, content.tiers)):
        if rows:
            # The first cell of each row names the machine or the tier.
            with_rates = [(*row, _format_rate(rates.get(str(row[0])))) for row in rows]
            parts += [Text(""), table((*columns, "#lookups/s"), with_rates)]
    if content.hint:
        parts.append(Text(content.hint))
    return Group(*parts)


def _format_rate(rate: float | None) -> str:
    return "-" if rate is None else f"{rate:.0f}"


def lookups_per_s(before: View, after: View, seconds: float) -> dict[str, float]:
    """Compute the lookups per second of each tier and machine between two readings.

    A tier is omitted if its node did not answer, or if a restart has reset its counters.
    """
    old = _count_lookups(before)
    new = _count_lookups(after)
    rates = {
        ref: (count - old[ref]) / seconds
        for ref, count in new.items()
        if ref in old and count >= old[ref] and seconds > 0
    }

    all_machines = machines(after.map)
    if not is_grouped(all_machines):
        return rates

    # Every lookup begins in the hot tier, so a machine's rate is the sum over its hot tiers.
    for machine in all_machines:
        hot_refs = [f"{member.id}/hot" for member in machine.members]
        hot_rates = [rates[ref] for ref in hot_refs if ref in rates]
        if hot_rates:
            rates[machine.name] = sum(hot_rates)
    return rates


def _count_lookups(view: View) -> dict[str, int]:
    return {
        f"{node}/{report.tier}": report.hits + report.misses
        for node, status in view.statuses.items()
        for report in status.tiers
    }
