"""`tiercluster namespaces` and `tiercluster keys`: who fills the cache, and who reads it."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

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

    Each entry is counted once, regardless of its tier and number of replicas. Sizes include keys,
    and values as clients have compressed them. Hits and misses are counted since each node started.
    Keys without a namespace are listed under (default). A namespace with a quota also shows its
    limit, how much of it is used, and the evictions and refusals it caused.

    A note on stderr tells you if the figures are sampled, or incomplete because a node is down.

    \b
    Example:
      tiercluster namespaces
      tiercluster namespaces --json | jq -r '.namespaces[0].namespace'
    """
    summary = fetch_usage_summary(ctx, UsageQuery(recount=True), limit, timeout)
    if as_json:
        print_json(namespaces_document(summary))
    else:
        _print_namespaces(summary)
    if summary.is_sampled:
        print_note("entries and sizes are estimated from a sample")


def _print_namespaces(summary: Summary) -> None:
    """Print a table of the namespaces, with columns for quotas only if some namespace has one."""
    empty_remainder = Usage(None)  # the row "(other)", if it has nothing to show
    usages = [usage for usage in summary.usages if usage != empty_remainder]
    if any(usage.limit_bytes for usage in usages):
        rows = [_usage_row(usage) + _quota_cells(usage) for usage in usages]
        print_table(COLUMNS + QUOTA_COLUMNS, rows)
    else:
        print_table(COLUMNS, [_usage_row(usage) for usage in usages])

    for usage in summary.usages:
        if usage.denied:
            click.echo(f"requests denied in {label_of(usage.namespace)}: {usage.denied:,}")


def _quota_cells(usage: Usage) -> tuple[object, ...]:
    """Return a namespace's cells for QUOTA_COLUMNS, or dashes if it has no quota."""
    limit = usage.limit_bytes
    if not limit:
        return ("-",) * len(QUOTA_COLUMNS)
    return short_size(limit), f"{usage.charged_bytes / limit:.0%}", usage.evicted, usage.refused


def _usage_row(usage: Usage) -> tuple[object, ...]:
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
    the operator's credentials.

    \b
    Example:
      tiercluster keys --hot
      tiercluster keys --big --limit 5 --json | jq -r '.keys[].key'
    """
    if hot == big:
        raise click.UsageError(
            "pass either --hot or --big; to list all keys, use `tiercluster scan`"
        )

    summary = fetch_usage_summary(ctx, TopKeysQuery(recount=big), limit, timeout)
    ranking = summary.hot if hot else summary.big
    if as_json:
        metric = "reads_per_s" if hot else "bytes"
        documents = [
            {
                "namespace": decode_text(namespace_of(encoded_key)),
                "key": decode_text(_strip_namespace(encoded_key)),
                metric: round(amount, 2),
            }
            for encoded_key, amount in ranking
        ]
        print_json({"keys": documents, "partial": list(summary.gaps)})
        return

    rows = []
    for encoded_key, amount in ranking:
        amount_text = f"{amount:.2f}" if hot else short_size(amount)
        namespace = label_of(namespace_of(encoded_key))
        rows.append((amount_text, namespace, printable(_strip_namespace(encoded_key))))
    heading = "#reads/s" if hot else "#size"
    print_table((heading, "namespace", "key"), rows)


def _strip_namespace(encoded_key: bytes) -> bytes:
    """Remove the namespace, and the leading byte that gives its length, from an encoded key."""
    namespace_length = encoded_key[0]
    return encoded_key[1 + namespace_length :]


def fetch_usage_summary(ctx: click.Context, query: Query, limit: int, timeout_s: float) -> Summary:
    """Combine the usage statistics of all nodes, and warn on stderr if they are incomplete."""
    deadline = monotonic() + timeout_s
    with open_admin(invocation_of(ctx)) as admin:
        tier_map = admin.hello()
        # A failover changes the hash ring and invalidates all counts, so ask again after one.
        while True:
            nodes = [member.id for member in up_members(tier_map)]
            reports = _collect_reports(admin, nodes, query, deadline)
            previous_ring_version = tier_map.ring_version
            tier_map = admin.hello()
            if tier_map.ring_version == previous_ring_version or monotonic() >= deadline:
                break

    if not reports:
        raise Stop(Code.UNREACHABLE, "no node responded; run `tiercluster doctor` to find out why")

    summary = summarize(tier_map, reports, limit)
    if not query.recount:  # Only read rates are wanted, so missing counts do not matter.
        summary = replace(summary, count_gaps=())
    elif any(report.is_counting for report in reports.values()):
        warning = (
            "some nodes are still counting, so their figures are old or missing: increase --timeout"
        )
        summary = replace(summary, count_gaps=(*summary.count_gaps, warning))

    for gap in summary.gaps:
        print_note(f"partial figures: {gap}")
    return summary


def _collect_reports(
    admin: Admin, nodes: list[str], query: Query, deadline: float
) -> dict[str, NodeUsage]:
    """Return the latest usage report of each node that answers, by node ID.

    If the query starts a recount, the nodes are polled until they finish, or until the deadline.
    """
    answers: dict[str, NodeUsage | None] = {}
    waits_for_recount = query.recount
    pending_nodes = nodes
    with ThreadPoolExecutor(MAX_CONCURRENT) as pool:
        while True:
            new_answers = pool.map(partial(admin.usage_of, query=query), pending_nodes)
            answers.update(zip(pending_nodes, new_answers, strict=True))
            reports = {node: report for node, report in answers.items() if report is not None}

            pending_nodes = [node for node, report in reports.items() if report.is_counting]
            if not waits_for_recount or not pending_nodes or monotonic() >= deadline:
                return reports

            query = type(query)(recount=False)  # Further polls must not start another recount.
            time.sleep(POLL_S)
