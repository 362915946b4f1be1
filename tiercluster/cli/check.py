"""`tiercluster check`: one line and an exit code for Nagios, Icinga, Checkmk and the like."""

from __future__ import annotations

import os
import queue
import sys
import threading
from collections.abc import Iterator
from enum import IntEnum
from typing import Any, NamedTuple

import click

from tiercluster.cluster.errors import TierclusterError, Unauthorized
from tiercluster.tiermap import NodeState, TierState

from .admin_connection import look
from .cluster_view import View, reason_of, state_of
from .exit_codes import Stop, advice_on, one_line
from .options import reach_cluster
from .parameters import Seconds
from .readiness import awaited_copies
from .session import Invocation, session_of

OUT = (TierState.DOWN, TierState.RECOVERING)
ASIDE = (TierState.DRAINING, TierState.DRAINED)  # by an operator
NEVER = ("copies_stale", "raft_failed_frames")  # counters that must stay 0
MOST_TOLD = 5


class Level(IntEnum):
    """The exit codes that monitors expect."""

    OK = 0
    WARNING = 1
    CRITICAL = 2
    UNKNOWN = 3


class CheckResult(NamedTuple):
    level: Level
    text: str


class Limits(NamedTuple):
    """The most tiers that may be out without a WARNING, and without a CRITICAL."""

    warning: int
    critical: int

    def level(self, tiers_out: int) -> Level:
        if tiers_out > self.critical:
            return Level.CRITICAL
        return Level.WARNING if tiers_out > self.warning else Level.OK


class _Plugin(click.Command):
    """Reports usage errors as UNKNOWN on stdout, where monitors read them."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            click.echo(line(CheckResult(Level.UNKNOWN, error.format_message())))
            ctx.exit(Level.UNKNOWN)


@click.command(cls=_Plugin)
@click.option("--warning", "-w", type=click.IntRange(0), default=0, show_default=True,
              metavar="N", help="WARNING if more than N tiers are out.")  # fmt: skip
@click.option("--critical", "-c", type=click.IntRange(0), default=2, show_default=True,
              metavar="N", help="CRITICAL if more than N tiers are out.")  # fmt: skip
@click.option("--timeout", "-t", type=Seconds(min=0, min_open=True), default=5.0,
              show_default=True, metavar="S",
              help="Overall timeout in seconds; then CRITICAL.")  # fmt: skip
@reach_cluster
@click.pass_context
def check(ctx: click.Context, warning: int, critical: int, timeout: float) -> None:
    """One line for monitors such as Nagios. Exit 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.

    A tier is out if it is down or recovering; a node that is down counts as three. Drained tiers
    are listed but not counted. No quorum or no answer is CRITICAL, slots that lack copies are a
    WARNING (also while a disk is drained), and unusable keys are UNKNOWN.

    \b
    Example:
      tiercluster check --cluster 10.0.0.1:7701,10.0.0.2:7701 --keys /etc/nagios/tiercluster
      tiercluster check --warning 1 --critical 3 --timeout 10
    """
    limits = Limits(warning, critical)
    answers: queue.SimpleQueue[tuple[CheckResult, str]] = queue.SimpleQueue()
    session = session_of(ctx)
    asking = threading.Thread(target=lambda: answers.put(_ask(session, limits)), daemon=True)
    asking.start()
    try:
        found, figures = answers.get(timeout=timeout)
    except queue.Empty:
        click.echo(line(CheckResult(Level.CRITICAL, f"no answer within {timeout:g} s")))
        sys.stdout.flush()
        os._exit(Level.CRITICAL)  # a hung thread would block a normal exit
    click.echo(line(found, figures))
    ctx.exit(found.level)


def _ask(session: Invocation, limits: Limits) -> tuple[CheckResult, str]:
    try:
        view = look(session)
        return judged(view, limits), performance(view, limits)
    except (Stop, Unauthorized) as error:
        return CheckResult(Level.UNKNOWN, str(error) + advice_on(error)), ""
    except TierclusterError as error:
        return CheckResult(Level.CRITICAL, str(error) + advice_on(error)), ""
    except Exception as error:  # noqa: BLE001 - the thread's last line
        return CheckResult(Level.UNKNOWN, f"{type(error).__name__}: {error}"), ""


def line(found: CheckResult, figures: str = "") -> str:
    """The plugin's output: status text, then performance data after a "|"."""
    text = one_line(found.text.replace("|", "/"))
    return f"TIERCLUSTER {found.level.name} - {text}" + (f" | {figures}" if figures else "")


def judged(view: View, limits: Limits) -> CheckResult:
    """The worst level, with the findings in order of severity."""
    found = sorted(_all(view, limits), key=lambda one: -one.level)
    if not found:
        return CheckResult(Level.OK, f"{len(view.map.members)} nodes, {_tiers(view)} tiers up")
    more = f"; {len(found) - MOST_TOLD} more" if len(found) > MOST_TOLD else ""
    return CheckResult(found[0].level, "; ".join(one.text for one in found[:MOST_TOLD]) + more)


def _all(view: View, limits: Limits) -> Iterator[CheckResult]:
    if not view.newest.get("quorum"):
        yield CheckResult(Level.CRITICAL, "no quorum: no failover can be decided")
    for node, said in view.said.items():
        counters = said.get("counters", {})
        if said.get("digest_mismatches") or any(counters.get(name) for name in NEVER):
            yield CheckResult(
                Level.CRITICAL, f"{node} finds that members disagree: `tiercluster doctor`"
            )
    level = limits.level(_out(view))
    for member in view.map.members:
        if member.state is not NodeState.UP:
            yield CheckResult(level, f"{member.id} is {member.state}: {member.reason}")
            continue
        for record in member.tiers:
            state, ref = state_of(member, record), f"{member.id}/{record.tier}"
            if state in OUT:
                yield CheckResult(level, f"{ref} is {state}: {reason_of(member, record)}")
            elif state in ASIDE:
                yield CheckResult(Level.OK, f"{ref} is {state}")
            elif record.suspect:
                yield CheckResult(
                    Level.WARNING, f"{ref} fails, but too little capacity would be left without it"
                )
    for text in awaited_copies(view):
        yield CheckResult(Level.WARNING, text)


def _out(view: View) -> int:
    members = view.map.members
    return sum(state_of(member, record) in OUT for member in members for record in member.tiers)


def _tiers(view: View) -> int:
    return sum(len(member.tiers) for member in view.map.members)


def performance(view: View, limits: Limits) -> str:
    """Performance data in the Nagios format: ``name=value[unit];warning;critical;min;max``."""
    tiers: list[dict[str, Any]] = [t for said in view.said.values() for t in said.get("tiers", ())]
    sums = {name: sum(int(tier[name]) for tier in tiers) for name in ("entries", "bytes", "hits")}
    misses = sum(int(said["counters"].get("misses", 0)) for said in view.said.values())
    return (
        f"tiers_out={_out(view)};{limits.warning};{limits.critical};0;{_tiers(view)} "
        f"slots_to_fill={sum(view.refill(node).slots for node in view.said)} "
        f"entries={sums['entries']} size={sums['bytes']}B hits={sums['hits']}c misses={misses}c"
    )
