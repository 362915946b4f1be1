"""Adds up the nodes' usage reports by namespace, for the command line and the dashboard."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from tiercluster.cluster.protocol.usage import NodeUsage, Usage
from tiercluster.tiermap import Member, NodeState, TierMap, listed
from tiercluster.values.keys import decode_text
from tiercluster.values.labels import label_of

MAX_LISTED = 5  # nodes in one sentence


@dataclass(frozen=True, slots=True)
class Summary:
    """The usage of the whole cluster.

    Attributes:
        usages: The usage of each namespace, the largest first. The last item sums up all namespaces
            that are not named.
        is_sampled: Whether any node's figures are estimated from a sample.
        age_s: The age of the oldest count.
        read_gaps: Sentences about the nodes that have sent no report.
        count_gaps: Sentences about the nodes whose entries are not all counted.
        hot: The most read encoded keys with their reads per second, the highest first.
        big: The encoded keys of the largest values with their bytes, the highest first.
    """

    usages: tuple[Usage, ...]
    is_sampled: bool
    age_s: float
    read_gaps: tuple[str, ...]
    count_gaps: tuple[str, ...]
    hot: tuple[tuple[bytes, float], ...]
    big: tuple[tuple[bytes, int], ...]

    @property
    def gaps(self) -> tuple[str, ...]:
        return self.read_gaps + self.count_gaps


def summarize(
    tier_map: TierMap, reports: Mapping[str, NodeUsage], limit: int, unasked: Container[str] = ()
) -> Summary:
    """Add up the nodes' usage reports.

    Args:
        tier_map: The current map.
        reports: The reports of the nodes that answered, by id.
        limit: How many namespaces, hot keys and large keys to name. A namespace with a quota is
            always named.
        unasked: The nodes that have not been queried yet.
    """
    # If keys have moved since a node counted its entries, their new owner counts them too. So count
    # entries only in the reports that were made under the current placement of keys (the ring).
    current_reports = [
        report for report in reports.values() if report.ring_version == tier_map.ring_version
    ]
    usages: list[Usage] = []
    for report in current_reports:
        usages += report.held  # the stored entries, by namespace
    for report in reports.values():
        usages += report.read + report.denied + report.limited  # reads, refusals and quotas

    # Tell the reader which nodes' figures are missing or incomplete, and why.
    missing_reports = {
        member.id: _explain_missing_report(member, unasked)
        for member in tier_map.present
        if member.id not in reports
    }
    incomplete_counts = {
        node: _explain_incomplete_count(report, tier_map)
        for node, report in sorted(reports.items())
    }
    return Summary(
        usages=_rank_namespaces(usages, limit),
        is_sampled=any(report.is_sampled for report in current_reports),
        age_s=max((report.age_s or 0.0 for report in current_reports), default=0.0),
        read_gaps=_describe_gaps(missing_reports),
        count_gaps=_describe_gaps(incomplete_counts),
        hot=_hottest_keys(reports.values(), limit),
        big=_largest_values(current_reports, limit),
    )


def _rank_namespaces(usages: Iterable[Usage], limit: int) -> tuple[Usage, ...]:
    """Add up the usage by namespace, and return the totals, the largest first.

    Only the ``limit`` largest namespaces and those with a quota are listed individually. The last
    item is the sum of all other namespaces.
    """
    totals: dict[bytes | None, Usage] = {}
    for usage in usages:
        if usage.namespace in totals:
            totals[usage.namespace] += usage
        else:
            totals[usage.namespace] = usage

    remainder = totals.pop(None, Usage(None))  # The namespace None stands for "all others".
    ranked = sorted(
        totals.values(),
        key=lambda usage: (-usage.size_bytes, -(usage.hits + usage.misses), usage.namespace),
    )

    named = ranked[:limit]
    for usage in ranked[limit:]:
        if usage.limit_bytes:  # It has a quota.
            named.append(usage)
        else:
            remainder += usage
    return (*named, remainder)


def _hottest_keys(reports: Iterable[NodeUsage], limit: int) -> tuple[tuple[bytes, float], ...]:
    """Return the most frequently read keys, with their reads per second on all nodes together."""
    rate_by_key: dict[bytes, float] = {}
    for report in reports:
        for key, reads_per_s in report.hot:
            rate_by_key[key] = rate_by_key.get(key, 0.0) + reads_per_s
    return _top_keys(rate_by_key, limit)


def _largest_values(reports: Iterable[NodeUsage], limit: int) -> tuple[tuple[bytes, int], ...]:
    """Return the keys of the largest values, with their sizes in bytes."""
    # Each node with parts of a value reports it. Only the one with the last part knows its size.
    size_by_key: dict[bytes, int] = {}
    for report in reports:
        for key, size_bytes in report.big:
            size_by_key[key] = max(size_by_key.get(key, 0), size_bytes)
    return _top_keys(size_by_key, limit)


def _top_keys[Amount: (int, float)](
    amounts: Mapping[bytes, Amount], limit: int
) -> tuple[tuple[bytes, Amount], ...]:
    """Return the ``limit`` keys with the highest amounts, each with its amount."""
    ranked_keys = sorted(amounts, key=lambda key: (-amounts[key], key))
    return tuple((key, amounts[key]) for key in ranked_keys[:limit])


def _explain_missing_report(member: Member, unasked: Container[str]) -> str:
    """Say why a member has sent no usage report, and which figures are missing as a result."""
    if member.id in unasked:
        return "not queried yet, so these figures omit the entries and reads there"
    if member.state is NodeState.UP:
        return "no response, so these figures omit the entries and reads there"
    return "down, so these figures omit the reads served there"


def _explain_incomplete_count(report: NodeUsage, tier_map: TierMap) -> str | None:
    """Say why a report does not count all of its node's entries; None if it counts them all."""
    if report.age_s is None or report.ring_version != tier_map.ring_version:
        return "not counted yet, so these figures omit the entries there"
    if report.is_lacking:
        return "some entries are in a failed tier, or still being copied"
    return None


def _describe_gaps(reason_by_node: Mapping[str, str | None]) -> tuple[str, ...]:
    """Group the nodes by the reason why figures are missing, with one sentence for each reason."""
    nodes_by_reason: dict[str, list[str]] = {}
    for node, reason in reason_by_node.items():
        if reason is not None:
            nodes_by_reason.setdefault(reason, []).append(node)

    return tuple(
        f"{listed(nodes, MAX_LISTED)}: {reason}" for reason, nodes in nodes_by_reason.items()
    )


def namespaces_document(summary: Summary) -> dict[str, Any]:
    """Build the JSON for `tiercluster namespaces --json` and the dashboard, without cache keys."""
    *named, other = summary.usages
    return {
        "namespaces": [
            {"namespace": decode_text(usage.namespace or b""), **_figures(usage)} for usage in named
        ],
        "other": _figures(other),
        "sampled": summary.is_sampled,
        "age_s": round(summary.age_s, 1),
        "partial": list(summary.gaps),
    }


def _figures(usage: Usage) -> dict[str, Any]:
    """Return the JSON fields for the usage of one namespace, including its quota if it has one."""
    figures: dict[str, Any] = {
        "label": label_of(usage.namespace),
        "entries": usage.entries,
        "bytes": usage.size_bytes,
        "largest_bytes": usage.largest_bytes,
        "hits": usage.hits,
        "misses": usage.misses,
        "denied": usage.denied,
        "hottest_reads_per_s": round(usage.hottest_per_s, 2),
    }
    if usage.limit_bytes:
        figures["quota"] = {
            "limit_bytes": usage.limit_bytes,
            "charged_bytes": usage.charged_bytes,
            "evicted": usage.evicted,
            "refused": usage.refused,
        }
    return figures
