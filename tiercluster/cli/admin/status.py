"""`tiercluster status`: the cluster at a glance."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import click

from tiercluster.cli.connections import fetch_view, open_admin
from tiercluster.cli.exit_codes import Code, print_note
from tiercluster.cli.invocation import Invocation, invocation_of
from tiercluster.cli.options import json_flag, reach_cache, wait_flags
from tiercluster.cli.rendering import print_json, print_table, styled
from tiercluster.common.units import short_size
from tiercluster.node.monitoring.health.findings import (
    IDLE,
    OF_LAYOUT,
    SINGLE_POINTS,
    FindingKind,
    awaited,
    causes,
    findings,
)
from tiercluster.node.monitoring.health.machines import FEW_MEMBERS, Machine, is_grouped, machines
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import TIERS, Member, NodeState, listed

from .copies import describe_copies, open_copies
from .documents import (
    Sums,
    cluster_document,
    hit_ratio,
    is_listed_separately,
    sum_statistics,
    tier_document,
)
from .proposals import find_members, poll_until_ready

# These findings need no note, because the headline or the table already shows them.
SHOWN = (FindingKind.NO_QUORUM, FindingKind.DRAINING, FindingKind.TIER_DRAINED)
# Even with the column that `top` adds, the tables fit into 80 characters.
TIER_COLUMNS = ("ref", "state", "#entries", "#size", "#capacity", "#hit ratio")
MACHINE_COLUMNS = (
    "machine",
    "zone",
    "state",
    "#up",
    "#tiers",
    "#entries",
    "#size",
    "#capacity",
    "#hits",
)
MAX_NOTES = 12
MAX_EXCEPTIONS = 24  # tiers that are listed below the machines


class Tables(NamedTuple):
    """The contents of the two tables that `status` prints. Either table may be empty.

    Attributes:
        machines: The rows for MACHINE_COLUMNS.
        tiers: The rows for TIER_COLUMNS.
        hint: Tells the user how to see the tiers that were left out.
    """

    machines: list[tuple[object, ...]]
    tiers: list[tuple[object, ...]]
    hint: str = ""


@click.command()
@click.argument("name", required=False)
@wait_flags
@click.option(
    "--redundant",
    is_flag=True,
    help=(
        "Like --wait, but also wait until the cluster can survive the loss of any one host or zone."
    ),
)
@reach_cache
@json_flag
@click.pass_context
def status(
    ctx: click.Context, name: str | None, wait: bool, redundant: bool, timeout: float, as_json: bool
) -> None:
    """Show the state of the cluster: nodes, tiers, sizes, hit ratios, leader and quorum.

    The tier map comes from any member that responds, and the statistics from each node that is UP.
    Unresponsive nodes show zeros. If no member has a quorum, the last committed map is shown and
    the exit code is 3.

    With shards or zones, each machine gets one line of totals. For a large cluster, only tiers that
    are out of service are listed. Pass NAME, a node or a host, to list all tiers of that machine.

    With --wait, the command returns once it is safe to stop or drain the next node: all members are
    serving and none is stopping, no replicas are missing, no expensive or frequently read value has
    too few copies, and every tier is working, DRAINED, or a failed disk whose values other nodes
    now store. Until then, it prints what it is waiting for. A machine may still be a single point
    of failure, or a disk may be too small for its copies. The command reports these problems, but
    waits for them to be fixed only with --redundant.

    With --local, it shows the number of entries in the local cache, its size and its limit.

    \b
    Example:
      tiercluster status
      tiercluster status n2
      tiercluster status --wait --timeout 300    # between two nodes of a rolling restart
      tiercluster status --json | jq -r '.nodes[].tiers[] | select(.state != "UP") | .ref'
    """
    invocation = invocation_of(ctx)
    if wait or redundant:
        with open_admin(invocation) as admin:
            view = poll_until_ready(partial(_reasons_to_wait, redundant=redundant), admin, timeout)
        for note in _findings_with_advice(view, OF_LAYOUT):
            print_note(f"note: {note}")
    else:
        view = fetch_view(invocation)

    only = find_members(view.map, name) if name else None
    if as_json:
        print_json(cluster_document(view, only))
    else:
        _print_status(view, only)
        _print_copies(invocation)

    if not view.has_quorum:
        ctx.exit(Code.UNREACHABLE)


def _print_status(view: View, only: Sequence[Member] | None) -> None:
    """Print the headline, any problems, and the tables, for the members in ``only`` or for all."""
    click.echo(headline(view))
    problems = notes(view)
    for problem in problems:
        click.echo(problem)
    if problems:
        click.echo("`tiercluster doctor` says what to do")

    content = Tables(machines=[], tiers=tier_rows(view, only)) if only else tables(view)
    for columns, rows in ((MACHINE_COLUMNS, content.machines), (TIER_COLUMNS, content.tiers)):
        if rows:
            click.echo()
            print_table(columns, rows)
    if content.hint:
        click.echo(content.hint)


def _print_copies(invocation: Invocation) -> None:
    """Mention this machine's copies of large values, if it has any and they can be counted."""
    with suppress(OSError, ValueError, ImportError), open_copies(invocation) as store:
        usage = None if store is None else store.measure()
        if usage is not None and usage.number:
            click.echo()
            click.echo(describe_copies(usage.number, usage.size_bytes))


def _reasons_to_wait(view: View, *, redundant: bool = False) -> list[str]:
    """Return the reasons why `status --wait` must keep waiting.

    The nodes' map versions differ briefly after every change, so that reason is given only if there
    is no other.
    """
    # Just after a change of the Raft voters, the quorum is missing until they elect a leader.
    tier_map = view.map
    voters_just_changed = tier_map.voters_since == tier_map.version
    all_voters_respond = all(voter.id in view.statuses for voter in tier_map.voters)
    if not view.has_quorum and voters_just_changed and all_voters_respond:
        return ["the new voters have not elected a leader yet"]

    pending = causes(awaited(view))
    significant = [finding for finding in pending if finding.kind is not FindingKind.OTHER_VERSION]
    if significant:
        return [finding.text for finding in significant]
    if pending:
        return [finding.text for finding in pending]
    return _single_points_of_failure(view) if redundant else []


def _single_points_of_failure(view: View) -> list[str]:
    """Return the reasons why losing one host or zone would end the quorum, or lose values."""
    reasons = _findings_with_advice(view, (*SINGLE_POINTS, FindingKind.TIER_LIMITED))
    if not reasons and view.map.copies == 1:
        return [
            (
                "values have no replicas: replication needs at least three nodes and "
                "--replicas 2 or more"
            )
        ]
    return reasons


def _findings_with_advice(view: View, kinds: Sequence[FindingKind]) -> list[str]:
    return [
        f"{finding.text}; {finding.advice}" for finding in findings(view) if finding.kind in kinds
    ]


def headline(view: View) -> str:
    """Format the first line of the status: name, map version, leader, quorum and nodes.

    A node that does not answer is not counted as UP, because without a quorum the tier map cannot
    record that the node is down. Nodes that serve no keys are named.
    """
    nodes = view.map.present
    up = sum(node.state is NodeState.UP and node.id in view.statuses for node in nodes)
    idle = [finding.who for finding in findings(view) if finding.kind in IDLE]
    idle_note = f", {listed(idle)} not serving" if idle else ""
    return (
        f"cluster {view.map.cluster}   map version {view.version}   "
        f"leader {view.leader or 'none'}   quorum {'yes' if view.has_quorum else 'NO'}   "
        f"nodes {up}/{len(nodes)} UP{idle_note}"
    )


def notes(view: View) -> list[str]:
    """Return a line for each problem that the status tables do not show.

    Advice on the spread over hosts and zones is left to `doctor`.
    """
    texts = [
        styled(finding.text).plain
        for finding in causes(findings(view))
        if finding.kind not in (*SHOWN, *OF_LAYOUT)
    ]
    lines = listed(texts, MAX_NOTES, "\n").splitlines()

    repair = view.repair if lines else None
    if repair:
        lines.append(f"repair: {repair.text}")
    return lines


def tables(view: View) -> Tables:
    """Build the rows of the status tables, with less detail for a larger cluster."""
    all_machines = machines(view.map)
    if not is_grouped(all_machines):
        return Tables(machines=[], tiers=tier_rows(view, view.map.present))

    machine_rows = []
    all_tier_rows = []
    problem_rows = []
    for machine in all_machines:
        sums = sum_statistics(view, machine)
        machine_rows.append(_machine_row(machine, sums))
        for row in tier_rows(view, machine.members):
            all_tier_rows.append(row)
            _, state, *_ = row
            if is_listed_separately(str(state), sums):
                problem_rows.append(row)

    if len(view.map.present) <= FEW_MEMBERS:
        return Tables(machine_rows, all_tier_rows)

    # In a large cluster, list only the tiers that are out of service.
    hint = f"`tiercluster status {all_machines[0].name}` lists all tiers of that machine"
    if len(problem_rows) > MAX_EXCEPTIONS:
        hint = f"and {len(problem_rows) - MAX_EXCEPTIONS} more; {hint}"
    return Tables(machine_rows, problem_rows[:MAX_EXCEPTIONS], hint)


def _machine_row(machine: Machine, sums: Sums) -> tuple[object, ...]:
    """Return a machine's row for MACHINE_COLUMNS, with dashes if no member has answered."""
    member_count = len(machine.members)
    members_up = f"{sums.up}/{member_count}"
    tiers_up = f"{sums.tiers_up}/{len(TIERS) * member_count}"

    statistics: tuple[object, ...] = ("-",) * 4
    if sums.up:
        statistics = (
            sums.entries,
            short_size(sums.bytes),
            short_size(sums.capacity_bytes),
            hit_ratio(sums.hits, sums.misses),
        )
    return machine.name, machine.zone or "-", sums.state, members_up, tiers_up, *statistics


def tier_rows(view: View, members: Sequence[Member]) -> list[tuple[object, ...]]:
    """Return a table row for each tier of these members, with dashes for unknown figures."""
    rows: list[tuple[object, ...]] = []
    for member in members:
        for record in member.tiers:
            tier = tier_document(view, member, record)
            numbers: tuple[object, ...] = ("-",) * 4
            if member.id in view.statuses:
                numbers = (
                    tier["entries"],
                    short_size(tier["bytes"]),
                    short_size(tier["capacity_bytes"]),
                    hit_ratio(tier["hits"], tier["misses"]),
                )
            rows.append((tier["ref"], tier["state"], *numbers))
    return rows
