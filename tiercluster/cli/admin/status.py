"""`tiercluster status`: the cluster at a glance."""

from __future__ import annotations

import click

from tiercluster.cli.connections import fetch_view, open_admin
from tiercluster.cli.exit_codes import Code
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import json_flag, reach_cluster, wait_flags
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.node.health.findings import IDLE, OF_LAYOUT, FindingKind, awaited, findings
from tiercluster.node.health.view import View
from tiercluster.units import short_size

from .documents import cluster_document, hit_ratio
from .proposals import wait_until_none

# The headline or the table says these.
SHOWN = (FindingKind.NO_QUORUM, FindingKind.DRAINING, FindingKind.TIER_DRAINED)
# With one more column they still fit into 80 characters.
TIER_COLUMNS = ("ref", "state", "#gen", "#entries", "#size", "#of", "#hit ratio")


@click.command()
@wait_flags
@reach_cluster
@json_flag
@click.pass_context
def status(ctx: click.Context, wait: bool, timeout: float, as_json: bool) -> None:
    """Nodes, tiers, states, sizes, hit ratios, leader, map version and quorum.

    The map comes from any member that answers, the numbers from each node that is UP. Nodes that do
    not answer show zeros. Unless a member sees a quorum, the last agreed map is shown, and the exit
    code is 3.

    With --wait it returns once the next node may be stopped or drained without loss: all members
    serve, all tiers work unless they are DRAINED, and no slot lacks a copy. Meanwhile it prints
    what it is waiting for.

    \b
    Example:
      tiercluster status
      tiercluster status --wait --timeout 300    # between two nodes of a rolling restart
      tiercluster status --json | jq -r '.nodes[].tiers[] | select(.state != "UP") | .ref'
    """
    invocation = invocation_of(ctx)
    if wait:
        with open_admin(invocation) as admin:
            view = wait_until_none(lambda view: [one.text for one in awaited(view)], admin, timeout)
    else:
        view = fetch_view(invocation)
    if as_json:
        print_json(cluster_document(view))
    else:
        click.echo(headline(view))
        found = notes(view)
        for note in found:
            click.echo(note)
        if found:
            click.echo("`tiercluster doctor` says what to do")
        click.echo()
        print_table(TIER_COLUMNS, tier_rows(view))
    if not view.has_quorum:
        ctx.exit(Code.UNREACHABLE)


def headline(view: View) -> str:
    """The first line of the status; it names nodes that serve no keys. A node that does not answer
    is not counted as UP: without a quorum, the map cannot record that it is down."""
    document = cluster_document(view)
    nodes = document["nodes"]
    up = sum(node["state"] == "UP" and node["id"] in view.statuses for node in nodes)
    return (
        f"cluster {document['cluster']}   map version {document['version']}   "
        f"leader {document['leader'] or 'none'}   quorum {'yes' if document['quorum'] else 'NO'}   "
        f"nodes {up}/{len(nodes)} UP{_idle(view)}"
    )


def _idle(view: View) -> str:
    idle = [one.subject for one in findings(view) if one.kind in IDLE]
    return f", {', '.join(idle)} not serving" if idle else ""


def notes(view: View) -> list[str]:
    """One line for each finding that the table does not show. `doctor` judges the layout."""
    return [one.text for one in findings(view) if one.kind not in (*SHOWN, *OF_LAYOUT)]


def tier_rows(view: View) -> list[tuple[object, ...]]:
    """The rows of TIER_COLUMNS; unknown numbers are dashes."""
    rows: list[tuple[object, ...]] = []
    for node in cluster_document(view)["nodes"]:
        for tier in node["tiers"]:
            numbers: tuple[object, ...] = ("-",) * 4
            if node["id"] in view.statuses:
                numbers = (
                    tier["entries"],
                    short_size(tier["bytes"]),
                    short_size(tier["capacity_bytes"]),
                    hit_ratio(tier["hits"], tier["misses"]),
                )
            rows.append((tier["ref"], tier["state"], tier["generation"], *numbers))
    return rows
