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
            click.echo(format_status_line(CheckResult(PluginLevel.UNKNOWN, error.format_message())))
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

    Prints one line and exits with code 0 (OK), 1 (WARNING), 2 (CRITICAL) or 3 (UNKNOWN).

    A tier is out of service if it is down, failing or recovering; a node that is down counts as
    three tiers. Drained tiers are listed but not counted. Loss of quorum, no response and
    disagreement between members are CRITICAL. Unusable credentials are UNKNOWN. Any other problem
    is a WARNING, including missing replicas, and expensive or frequently read values with too few
    copies.

    \b
    Example:
      tiercluster check --cluster 10.0.0.1:7701,10.0.0.2:7701 --credentials /etc/nagios/tiercluster
      tiercluster check --warning 1 --critical 3 --timeout 10
    """
    limits = Limits(warning, critical)
    invocation = invocation_of(ctx)

    # Query the cluster in a thread, so that the timeout applies even if a request hangs.
    answers: queue.SimpleQueue[tuple[CheckResult, str]] = queue.SimpleQueue()
    thread = threading.Thread(
        target=lambda: answers.put(_check_cluster(invocation, limits)), daemon=True
    )
    thread.start()

    try:
        result, performance_data = answers.get(timeout=timeout)
    except queue.Empty:
        click.echo(
            format_status_line(
                CheckResult(PluginLevel.CRITICAL, f"no response within {timeout:g} s")
            )
        )
        sys.stdout.flush()
        os._exit(PluginLevel.CRITICAL)  # a hung thread would block a normal exit

    click.echo(format_status_line(result, performance_data))
    ctx.exit(result.level)


def _check_cluster(invocation: Invocation, limits: Limits) -> tuple[CheckResult, str]:
    """Return the check's result and its performance data. An error becomes a result, too."""
    try:
        view = fetch_view(invocation)
        return assess_cluster(view, limits), format_performance_data(view, limits)
    except (Stop, Unauthorized) as error:
        return CheckResult(PluginLevel.UNKNOWN, str(error) + advice_on(error)), ""
    except TierclusterError as error:
        return CheckResult(PluginLevel.CRITICAL, str(error) + advice_on(error)), ""
    except Exception as error:  # noqa: BLE001 - the outermost handler of this thread
        return CheckResult(PluginLevel.UNKNOWN, f"{type(error).__name__}: {error}"), ""


def format_status_line(result: CheckResult, performance_data: str = "") -> str:
    """Format the line that Nagios reads: the status text, and then the performance data."""
    text = one_line(result.text.replace("|", "/"))  # "|" would start the performance data.
    status = f"TIERCLUSTER {result.level.name} - {text}"
    return f"{status} | {performance_data}" if performance_data else status


def assess_cluster(view: View, limits: Limits) -> CheckResult:
    """Summarize the cluster's problems as their worst level, and a list of them by severity."""
    tier_outage_level = limits.level(_count_tiers_out(view))
    results = [
        CheckResult(_plugin_level(finding, tier_outage_level), finding.text)
        for finding in findings(view)
    ]
    if not results:
        summary = f"{len(view.map.present)} nodes, {_count_tiers(view)} tiers up"
        return CheckResult(PluginLevel.OK, summary)

    results.sort(key=lambda result: result.level, reverse=True)
    worst_level = results[0].level
    messages = [result.text for result in results]
    return CheckResult(worst_level, listed(messages, MAX_LISTED, "; "))


def _plugin_level(finding: Finding, tier_outage_level: PluginLevel) -> PluginLevel:
    """Map a finding to a Nagios level. All outages of tiers and nodes share the given level."""
    if finding.kind in TIER_OUT or finding.kind is FindingKind.NODE_DOWN:
        return tier_outage_level
    if finding.level is health.Level.CRITICAL:
        return PluginLevel.CRITICAL
    return PluginLevel.OK if finding.level is health.Level.NOTE else PluginLevel.WARNING


def _count_tiers_out(view: View) -> int:
    """Count the tiers that are out of service, apart from those that an operator has drained."""
    count = 0
    down_nodes: set[str] = set()
    for finding in findings(view):
        if finding.kind in TIER_OUT:
            count += len(finding.subjects)
        if finding.kind is FindingKind.NODE_DOWN:
            down_nodes.update(finding.subjects)

    # When a node is down, so are all of its tiers.
    for ref, record in view.map.refs():
        if ref.node in down_nodes and record.admin is not AdminState.OUT:
            count += 1
    return count


def _count_tiers(view: View) -> int:
    return sum(len(member.tiers) for member in view.map.present)


def format_performance_data(view: View, limits: Limits) -> str:
    """Format the cluster's metrics for Nagios: ``name=value[unit];warning;critical;min;max``."""
    tiers = [tier for status in view.statuses.values() for tier in status.tiers]
    slots_to_backfill = sum(view.backfill(node).slots for node in view.statuses)
    values_at_risk = sum(view.values_at_risk(node) for node in view.statuses)
    tier_count = _count_tiers(view)
    misses = sum(status.count("misses") for status in view.statuses.values())

    return (
        f"tiers_out={_count_tiers_out(view)};{limits.warning};{limits.critical};0;{tier_count} "
        f"slots_to_backfill={slots_to_backfill} "
        f"values_at_risk={values_at_risk} "
        f"entries={sum(tier.entries for tier in tiers)} size={sum(tier.bytes for tier in tiers)}B "
        f"hits={sum(tier.hits for tier in tiers)}c "
        f"misses={misses}c"
    )
