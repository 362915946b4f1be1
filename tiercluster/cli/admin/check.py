"""`tiercluster check`: one line and an exit code for Nagios, Icinga, Checkmk and the like."""

from __future__ import annotations

import os
import queue
import sys
import threading
from enum import IntEnum
from typing import NamedTuple

import click

from tiercluster.cli.connections import fetch_view
from tiercluster.cli.exit_codes import Stop, advice_on, one_line
from tiercluster.cli.invocation import Invocation, invocation_of
from tiercluster.cli.options import Seconds, reach_cluster
from tiercluster.errors import TierclusterError, Unauthorized
from tiercluster.node.monitoring.health import findings as health
from tiercluster.node.monitoring.health.findings import TIER_OUT, Finding, FindingKind, findings
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import AdminState, listed

MAX_LISTED = 5


class PluginLevel(IntEnum):
    """The exit codes that monitors expect."""

    OK = 0
    WARNING = 1
    CRITICAL = 2
    UNKNOWN = 3


class CheckResult(NamedTuple):
    """A severity level, with the message that explains it."""

    level: PluginLevel
    text: str


class Limits(NamedTuple):
    """How many tiers may be out of service before the check reports WARNING or CRITICAL."""

    warning: int
    critical: int

    def level(self, tiers_out: int) -> PluginLevel:
        if tiers_out > self.critical:
            return PluginLevel.CRITICAL
        return PluginLevel.WARNING if tiers_out > self.warning else PluginLevel.OK


class _Plugin(click.Command):
    """Reports usage errors as UNKNOWN on stdout, where monitors read them."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            click.echo(line(CheckResult(PluginLevel.UNKNOWN, error.format_message())))
            ctx.exit(PluginLevel.UNKNOWN)


@click.command(cls=_Plugin)
@click.option(
    "--warning",
    "-w",
    type=click.IntRange(0),
    default=0,
    show_default=True,
    metavar="N",
    help="Report WARNING if more than N tiers are out of service.",
)
@click.option(
    "--critical",
    "-c",
    type=click.IntRange(0),
    default=2,
    show_default=True,
    metavar="N",
    help="Report CRITICAL if more than N tiers are out of service.",
)
@click.option(
    "--timeout",
    "-t",
    type=Seconds(min=0, min_open=True),
    default=5.0,
    show_default=True,
    metavar="S",
    help="Report CRITICAL if the check takes longer than this.",
)
@reach_cluster
@click.pass_context
def check(ctx: click.Context, warning: int, critical: int, timeout: float) -> None:
    """Run a health check for Nagios and compatible monitoring systems.

    Prints one line and exits with 0 (OK), 1 (WARNING), 2 (CRITICAL) or 3 (UNKNOWN).

    A tier is out of service if it is down, failing or recovering; a node that is down counts as
    three tiers. Drained tiers are listed but not counted. Loss of quorum, no response and
    disagreement between members are CRITICAL. Unusable credentials are UNKNOWN. Any other problem
    is a WARNING, including missing replicas, and costly values with too few copies.

    \b
    Example:
      tiercluster check --cluster 10.0.0.1:7701,10.0.0.2:7701 --credentials /etc/nagios/tiercluster
      tiercluster check --warning 1 --critical 3 --timeout 10
    """
    limits = Limits(warning, critical)
    answers: queue.SimpleQueue[tuple[CheckResult, str]] = queue.SimpleQueue()
    invocation = invocation_of(ctx)
    thread = threading.Thread(
        target=lambda: answers.put(_check_cluster(invocation, limits)), daemon=True
    )
    thread.start()
    try:
        found, figures = answers.get(timeout=timeout)
    except queue.Empty:
        click.echo(line(CheckResult(PluginLevel.CRITICAL, f"no response within {timeout:g} s")))
        sys.stdout.flush()
        os._exit(PluginLevel.CRITICAL)  # a hung thread would block a normal exit
    click.echo(line(found, figures))
    ctx.exit(found.level)


def _check_cluster(invocation: Invocation, limits: Limits) -> tuple[CheckResult, str]:
    try:
        view = fetch_view(invocation)
        return judged(view, limits), performance(view, limits)
    except (Stop, Unauthorized) as error:
        return CheckResult(PluginLevel.UNKNOWN, str(error) + advice_on(error)), ""
    except TierclusterError as error:
        return CheckResult(PluginLevel.CRITICAL, str(error) + advice_on(error)), ""
    except Exception as error:  # noqa: BLE001 - the thread's last line
        return CheckResult(PluginLevel.UNKNOWN, f"{type(error).__name__}: {error}"), ""


def line(found: CheckResult, figures: str = "") -> str:
    """Format the line that Nagios reads: the status text, and then the performance data."""
    text = one_line(found.text.replace("|", "/"))
    return f"TIERCLUSTER {found.level.name} - {text}" + (f" | {figures}" if figures else "")


def judged(view: View, limits: Limits) -> CheckResult:
    """Summarize the cluster's problems as their worst level, and a list of them by severity."""
    of_tiers = limits.level(_out(view))
    levels = (CheckResult(_level(finding, of_tiers), finding.text) for finding in findings(view))
    found = sorted(levels, key=lambda result: -result.level)
    if not found:
        return CheckResult(
            PluginLevel.OK, f"{len(view.map.present)} nodes, {_tiers(view)} tiers up"
        )
    return CheckResult(found[0].level, listed((result.text for result in found), MAX_LISTED, "; "))


def _level(finding: Finding, of_tiers: PluginLevel) -> PluginLevel:
    if finding.kind in TIER_OUT or finding.kind is FindingKind.NODE_DOWN:
        return of_tiers
    if finding.level is health.Level.CRITICAL:
        return PluginLevel.CRITICAL
    return PluginLevel.OK if finding.level is health.Level.NOTE else PluginLevel.WARNING


def _out(view: View) -> int:
    """Count the tiers that are out of service, apart from those that an operator has drained."""
    found = findings(view)
    down = {
        node
        for finding in found
        if finding.kind is FindingKind.NODE_DOWN
        for node in finding.subjects
    }
    with_nodes = (ref for ref, record in view.map.refs() if record.admin is not AdminState.OUT)
    tiers = sum(len(finding.subjects) for finding in found if finding.kind in TIER_OUT)
    return tiers + sum(ref.node in down for ref in with_nodes)


def _tiers(view: View) -> int:
    return sum(len(member.tiers) for member in view.map.present)


def performance(view: View, limits: Limits) -> str:
    """Format the cluster's metrics for Nagios: ``name=value[unit];warning;critical;min;max``."""
    tiers = [tier for status in view.statuses.values() for tier in status.tiers]
    return (
        f"tiers_out={_out(view)};{limits.warning};{limits.critical};0;{_tiers(view)} "
        f"slots_to_backfill={sum(view.backfill(node).slots for node in view.statuses)} "
        f"values_at_risk={sum(map(view.values_at_risk, view.statuses))} "
        f"entries={sum(tier.entries for tier in tiers)} size={sum(tier.bytes for tier in tiers)}B "
        f"hits={sum(tier.hits for tier in tiers)}c "
        f"misses={sum(status.count('misses') for status in view.statuses.values())}c"
    )
