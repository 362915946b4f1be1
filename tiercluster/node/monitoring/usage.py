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
_QUOTA = "limit_bytes", "charged_bytes", "evicted", "refused"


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
    # Under another ring a node has counted slots that others have counted, too.
    counts = [report for report in reports.values() if report.ring_version == tier_map.ring_version]
    by_name = {None: Usage(None)} | _sums(
        *(report.held for report in counts),
        *(report.read + report.denied + report.limited for report in reports.values()),
    )
    other = by_name.pop(None)
    ranked = sorted(
        by_name.values(), key=lambda u: (-u.size_bytes, -u.hits - u.misses, u.namespace)
    )
    named = ranked[:limit] + [usage for usage in ranked[limit:] if usage.limit_bytes]
    other = sum([usage for usage in ranked[limit:] if not usage.limit_bytes], other)
    hot: dict[bytes, float] = {}
    for key, rate in (pair for report in reports.values() for pair in report.hot):
        hot[key] = hot.get(key, 0.0) + rate
    # Each node that has parts of a value names it; the one with the last part knows its size.
    big = dict(sorted((pair for report in counts for pair in report.big), key=lambda pair: pair[1]))
    return Summary(
        usages=(*named, other),
        is_sampled=any(report.is_sampled for report in counts),
        age_s=max((report.age_s or 0.0 for report in counts), default=0.0),
        read_gaps=_in_words(
            {m.id: _silence(m, unasked) for m in tier_map.present if m.id not in reports}
        ),
        count_gaps=_in_words({n: _gap(report, tier_map) for n, report in sorted(reports.items())}),
        hot=tuple(sorted(hot.items(), key=lambda pair: (-pair[1], pair[0]))[:limit]),
        big=tuple(sorted(big.items(), key=lambda pair: (-pair[1], pair[0]))[:limit]),
    )


def _sums(*lists: Iterable[Usage]) -> dict[bytes | None, Usage]:
    sums: dict[bytes | None, Usage] = {}
    for usage in (usage for usages in lists for usage in usages):
        name = usage.namespace
        sums[name] = sums[name] + usage if name in sums else usage
    return sums


def _silence(member: Member, unasked: Container[str]) -> str:
    if member.id in unasked:
        return "not queried yet, so the entries and reads there are missing"
    if member.state is NodeState.UP:
        return "no response, so the entries and reads there are missing"
    return "down, so the reads served there are missing"


def _gap(report: NodeUsage, tier_map: TierMap) -> str:
    if report.age_s is None or report.ring_version != tier_map.ring_version:
        return "not counted yet, so the entries there are missing"
    return "some entries are in a failed tier, or still being copied" if report.is_lacking else ""


def _in_words(gaps: Mapping[str, str]) -> tuple[str, ...]:
    """Group the nodes by the reason why figures are missing, with one sentence for each reason."""
    nodes: dict[str, list[str]] = {}
    for node, gap in gaps.items():
        nodes.setdefault(gap, []).append(node)
    return tuple(f"{listed(ids, MAX_LISTED)}: {gap}" for gap, ids in nodes.items() if gap)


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
    return {
        "label": label_of(usage.namespace),
        "entries": usage.entries,
        "bytes": usage.size_bytes,
        "largest_bytes": usage.largest_bytes,
        "hits": usage.hits,
        "misses": usage.misses,
        "denied": usage.denied,
        "hottest_reads_per_s": round(usage.hottest_per_s, 2),
    } | ({"quota": {name: getattr(usage, name) for name in _QUOTA}} if usage.limit_bytes else {})
