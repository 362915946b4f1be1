"""`tiercluster events`: the committed changes of the tier map, past and live."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from datetime import datetime

import click
from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.text import Text

from tiercluster.cli.connections import open_admin
from tiercluster.cli.exit_codes import print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import json_flag, reach_cluster
from tiercluster.cli.rendering import console, print_json, print_table, styled
from tiercluster.client.admin import Admin
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.node.monitoring.health.findings import explain_reason
from tiercluster.tiermap import Event, NodeState, event_to_json

FOLLOW_S = 5.0  # longest wait for a newer map in one request
RETRY_S = 0.5  # pause before the next request if no member answered

MAX_VERSION = 10**15
INDENT = 7  # of the lines below an event
EVENT_COLUMNS = ("#version", "time", "ref", "from", "to", "by", "reason", "evidence")


def print_events(history: Iterable[Event]) -> None:
    """Print events as they arrive on a terminal (see `event_blocks`), elsewhere in one table."""
    out = console()
    if out.is_terminal:
        for block in event_blocks(history):
            out.print(block)
    else:
        print_table(EVENT_COLUMNS, [event_row(event) for event in history])


def event_blocks(history: Iterable[Event]) -> Iterator[Group]:
    """Format each event as a block of text that fits any terminal width.

    Each day has a heading. Each change has its time, with the reason and the evidence below.
    """
    last_day = ""
    for event in history:
        day, _, time_of_day = _format_local_time(event.time).partition(" ")
        lines: list[RenderableType] = []
        if day != last_day:
            lines.append(Text(day, style="bold"))
            last_day = day
        change = Text.assemble(
            f"{event.version:>5}  {time_of_day}  {event.ref}  {_previous_state(event)} -> ",
            styled(event.to_state),
            f"  by {escape_unprintable(event.by)}",
        )
        lines.append(change)

        for detail in (explain_reason(event.reason), _format_evidence(event)):
            if detail:
                lines.append(Padding(styled(detail), (0, 0, 0, INDENT)))
        yield Group(*lines)


def _previous_state(event: Event) -> str:
    """Return the state before an event, or "(new)" if a node has joined.

    The tier map records a join as a change from LEFT, even if the node was never a member.
    """
    if event.from_state == NodeState.LEFT:
        return "(new)"
    return event.from_state or "-"


def _format_evidence(event: Event) -> str:
    return " ".join(f"{name}={value}" for name, value in event.evidence)


def event_row(event: Event) -> tuple[object, ...]:
    """Convert an event to a table row for EVENT_COLUMNS, in local time."""
    named = (event.version, _format_local_time(event.time), event.ref, _previous_state(event))
    return (*named, event.to_state, event.by, explain_reason(event.reason), _format_evidence(event))


def _format_local_time(seconds: float) -> str:
    try:
        return datetime.fromtimestamp(seconds).isoformat(" ", "milliseconds")
    except ValueError, OverflowError, OSError:  # another machine's clock may be far off
        return "?"


@click.command()
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until interrupted.")
@click.option(
    "--since",
    type=click.IntRange(0, MAX_VERSION),
    default=0,
    metavar="VERSION",
    help="Show only events after this map version (the number at the start of each line).",
)
@reach_cluster
@json_flag
@click.pass_context
def events(ctx: click.Context, follow: bool, since: int, as_json: bool) -> None:
    """Show the history of the tier map, oldest change first.

    The cluster keeps the last 1000 events. With --json, each line is one object. To resume in a
    script, pass the last version it saw to --since.

    Gaps between versions are normal: bookkeeping, such as a finished copy, raises the version
    without an event.

    \b
    Example:
      tiercluster events --since 40
      tiercluster events --follow --json | jq -c '[.ref, .from, .to, .reason]'
    """
    invocation = invocation_of(ctx)
    with open_admin(invocation) as admin:
        history = admin.events(since)
        if not follow:
            if as_json:
                _print_lines(history, as_json)
            else:
                print_events(history)
            return

        stream = follow_events(admin, history, since)
        try:
            if as_json or not console().is_terminal:
                _print_lines(stream, as_json)
            else:
                print_events(stream)
        except KeyboardInterrupt:
            return


def follow_events(admin: Admin, history: list[Event], since: int) -> Iterator[Event]:
    """Yield the tier map events in ``history``, and then each new event as it happens, forever.

    While no member of the cluster answers, this says so on stderr and keeps trying.
    """
    new_events = history
    last_event_version = since
    map_version = since  # This can be higher, because not every version has an event.
    while True:
        for event in new_events:
            last_event_version = max(last_event_version, event.version)
            yield event

        map_version = max(last_event_version, _wait_for_map(admin, map_version))
        try:
            new_events = admin.events(last_event_version)
        except Unavailable, DeadlineExceeded:  # the next wait reports it
            new_events = []


def _wait_for_map(admin: Admin, version: int) -> int:
    """Wait up to FOLLOW_S for a newer tier map, and return the latest known version.

    Not every version has an event, so the result may be higher than the last event's version.
    """
    try:
        return admin.watch(version, FOLLOW_S).version
    except (Unavailable, DeadlineExceeded) as error:
        print_note(f"waiting for the cluster: {error}")
        time.sleep(RETRY_S)
        return version


def _print_lines(history: Iterable[Event], as_json: bool) -> None:
    """Print each event as it arrives."""
    for event in history:
        if as_json:
            print_json(event_to_json(event), one_line=True)
        else:
            click.echo("  ".join(styled(cell).plain for cell in event_row(event)))
