"""`tiercluster namespaces` and `tiercluster keys`: who fills the cache, and who reads it."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from operator import attrgetter

import click

from tiercluster.cli.connections import MAX_CONCURRENT, open_admin, up_members
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import Seconds, json_flag, reach_cluster
from tiercluster.cli.rendering import print_json, print_table
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.messages import TopKeysQuery, UsageQuery
from tiercluster.cluster.protocol.usage import MAX_REPORTED_KEYS, NodeUsage, Usage
from tiercluster.common.clock import monotonic
from tiercluster.common.units import short_size
from tiercluster.node.monitoring.usage import (
    Summary,
    namespaces_document,
    summarize,
)
from tiercluster.values.keys import decode_text, namespace_of
from tiercluster.values.labels import label_of, printable

from .documents import hit_ratio

POLL_S = 0.1
COLUMNS = ("namespace", "#entries", "#size", "#largest", "#hits", "#misses", "#hit ratio")
QUOTA_COLUMNS = ("#limit", "#used", "#evicted", "#refused")

Query = UsageQuery | TopKeysQuery

timeout_flag = click.option(
    "--timeout",
    type=Seconds(min=0),
    default=30.0,
    show_default=True,
    metavar="S",
    help="Seconds to wait for the nodes to finish counting before showing their last figures.",
)


@click.command()
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=50,
    show_default=True,
    metavar="N",
    help="Number of namespaces to list; the rest are combined as (other).",
)
@timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def namespaces(ctx: click.Context, limit: int, timeout: float, as_json: bool) -> None:
    """Show entries, bytes, hits and misses per namespace, largest first.

    Each entry is counted once, regardless of its tier and number of replicas. Sizes include keys
    and values before compression. Hits and misses are counted since each node started. Keys without
    a namespace are listed under (default). A namespace with a quota also shows its limit, how much
    of it is used, and the evictions and refusals it caused.

    A note on stderr tells you if the figures are sampled, or incomplete because a node is down.

    \b
    Example:
      tiercluster namespaces
      tiercluster namespaces --json | jq -r '.namespaces[0].namespace'
    """
    summary = summary_of(ctx, UsageQuery(recount=True), limit, timeout)
    if as_json:
        print_json(namespaces_document(summary))
    else:
        usages = [usage for usage in summary.usages if usage != Usage(None)]
        if any(usage.limit_bytes for usage in usages):
            rows = [_row(usage) + _quota_cells(usage) for usage in usages]
            print_table(COLUMNS + QUOTA_COLUMNS, rows)
        else:
            print_table(COLUMNS, [_row(usage) for usage in usages])
        for usage in filter(attrgetter("denied"), summary.usages):
            click.echo(f"requests denied in {label_of(usage.namespace)}: {usage.denied:,}")
    if summary.is_sampled:
        print_note("entries and sizes are estimated from a sample")


def _quota_cells(usage: Usage) -> tuple[object, ...]:
    if not (limit := usage.limit_bytes):
        return ("-",) * len(QUOTA_COLUMNS)
    return short_size(limit), f"{usage.charged_bytes / limit:.0%}", usage.evicted, usage.refused


def _row(usage: Usage) -> tuple[object, ...]:
    sizes = short_size(usage.size_bytes), short_size(usage.largest_bytes)
    reads = usage.hits, usage.misses, hit_ratio(usage.hits, usage.misses)
    return label_of(usage.namespace), usage.entries, *sizes, *reads


@click.command()
@click.option("--hot", is_flag=True, help="List the most frequently read keys of the last minute.")
@click.option("--big", is_flag=True, help="List the keys with the largest values.")
@click.option(
    "--limit",
    type=click.IntRange(1, MAX_REPORTED_KEYS),
    default=20,
    show_default=True,
    metavar="N",
    help="Number of keys to list.",
)
@timeout_flag
@reach_cluster
@json_flag
@click.pass_context
def keys(
    ctx: click.Context, hot: bool, big: bool, limit: int, timeout: float, as_json: bool
) -> None:
    """List the hottest or the largest keys across all namespaces.

    Reads are sampled and include misses. A value stored in parts is listed once, with its total
    size. Key names may contain secrets, so if the cluster uses credentials, this command requires
    the operator's.

    \b
    Example:
      tiercluster keys --hot
      tiercluster keys --big --limit 5 --json | jq -r '.keys[].key'
    """
    if hot == big:
        raise click.UsageError(
            "pass either --hot or --big; to list all keys, use `tiercluster scan`"
        )
    summary = summary_of(ctx, TopKeysQuery(recount=big), limit, timeout)
    ranked = summary.hot if hot else summary.big
    # An encoded key is the length of its namespace in one byte, the namespace, and the key.
    found = [(namespace_of(encoded), encoded[1 + encoded[0] :], n) for encoded, n in ranked]
    if as_json:
        figure = "reads_per_s" if hot else "bytes"
        listed = [
            {"namespace": decode_text(namespace), "key": decode_text(key), figure: round(n, 2)}
            for namespace, key, n in found
        ]
        print_json({"keys": listed, "partial": list(summary.gaps)})
        return
    heading, show = ("#reads/s", "{:.2f}".format) if hot else ("#size", short_size)
    rows = [(show(n), label_of(namespace), printable(key)) for namespace, key, n in found]
    print_table((heading, "namespace", "key"), rows)


def summary_of(ctx: click.Context, query: Query, limit: int, timeout_s: float) -> Summary:
    """Combine the usage statistics of all nodes, and warn on stderr if they are incomplete."""
    until = monotonic() + timeout_s
    with open_admin(invocation_of(ctx)) as admin:
        tier_map = admin.hello()
        while True:  # a failover meanwhile voids the counts of all nodes
            reports = _reports(admin, [m.id for m in up_members(tier_map)], query, until)
            ring_version = tier_map.ring_version
            tier_map = admin.hello()
            if tier_map.ring_version == ring_version or monotonic() >= until:
                break
    if not reports:
        raise Stop(Code.UNREACHABLE, "no node responded; run `tiercluster doctor` to find out why")
    summary = summarize(tier_map, reports, limit)
    if not query.recount:  # only reads are wanted
        summary = replace(summary, count_gaps=())
    elif any(report.is_counting for report in reports.values()):
        late = (
            "some nodes are still counting, so their figures are old or missing: increase --timeout"
        )
        summary = replace(summary, count_gaps=(*summary.count_gaps, late))
    for gap in summary.gaps:
        print_note(f"partial figures: {gap}")
    return summary


def _reports(admin: Admin, nodes: list[str], query: Query, until: float) -> dict[str, NodeUsage]:
    """Return the latest usage report of each node that answers, by node ID.

    If the query starts a recount, the nodes are polled until they finish, or until the deadline.
    """
    answers: dict[str, NodeUsage | None] = {}
    waits = query.recount
    with ThreadPoolExecutor(MAX_CONCURRENT) as pool:
        while True:
            ask = partial(admin.usage_of, query=query)
            answers.update(zip(nodes, pool.map(ask, nodes), strict=True))
            reports = {node: report for node, report in answers.items() if report is not None}
            nodes = [node for node, report in reports.items() if report.is_counting]
            if not (waits and nodes) or monotonic() >= until:
                return reports
            query = type(query)(recount=False)
            time.sleep(POLL_S)
