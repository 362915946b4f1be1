"""What a node tells monitors: whether it is alive and ready, and its metrics for Prometheus."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from tiercluster import __version__
from tiercluster.cluster.protocol.usage import NodeUsage, Usage
from tiercluster.node.common.messages import ShardStats
from tiercluster.node.monitoring.health.findings import IDLE, FindingKind
from tiercluster.node.monitoring.health.view import BackfillStatus, WaitReason
from tiercluster.node.monitoring.node_view import NodeView
from tiercluster.tiermap import TIERS, NodeState, Tier, TierRef, TierState
from tiercluster.values.labels import label_of

OWN_ONLY = "own"  # the query of /metrics that leaves out the states of all members and tiers

# --- /healthz and /readyz -------------------------------------------------------------------------


def liveness(is_alive: bool) -> tuple[int, bytes]:
    """Return the HTTP status and body of /healthz."""
    return (200, b"alive\n") if is_alive else (503, b"a worker hangs\n")


def readiness(view: NodeView) -> tuple[int, bytes]:
    """Return the HTTP status and body of /readyz.

    Only whether this node serves keys matters: one failed tier must not take the node's other tiers
    out of service.
    """
    for finding in view.findings():
        prevents_serving = finding.kind in IDLE or finding.kind is FindingKind.NODE_DOWN
        if prevents_serving and view.node in finding.subjects:
            return 503, f"{finding.text}\n".encode()

    return 200, f"{view.serving_reason}\n".encode()


# --- /metrics -------------------------------------------------------------------------------------


def metrics_text(view: NodeView, own: Counter[str], with_states: bool = True) -> bytes:
    """Render the body of /metrics in Prometheus's text format.

    Args:
        view: This node's state.
        own: The counters of the HTTP port itself.
        with_states: Whether to include the states of all members and their tiers.
    """
    return generate_latest(_Scrape(view, http_counters=own, with_states=with_states))


@dataclass(frozen=True)
class _Scrape(Collector):
    """The metrics for one request to /metrics, in the form that prometheus_client renders."""

    view: NodeView
    http_counters: Counter[str]
    with_states: bool

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. Those about stored data are left out until the shard has reported."""
        view = self.view
        yield _finding_metric(view)
        yield from _node_metrics(view)
        if self.with_states:
            yield _tier_state_metric(view)
            yield _node_state_metric(view)

        stats = view.stats
        if stats is not None:
            yield from _tier_usage_metrics(stats)
            yield from _tier_health_metrics(stats)
            yield from _shard_gauges(dict(stats.counters))
            yield _event_metric([*stats.counters, *view.counters, *self.http_counters.items()])
            yield from _namespace_metrics(stats.usage or NodeUsage())
            yield from _extreme_key_metrics(stats.usage or NodeUsage())


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"tiercluster_{name}", text, value=value)


def _finding_metric(view: NodeView) -> Metric:
    """Build a gauge with a sample for each health problem that this node can detect by itself."""
    gauge = GaugeMetricFamily(
        "tiercluster_finding",
        "1 for each health problem that this node knows of",
        labels=("kind", "subject", "level"),
    )

    all_labels = [
        (finding.kind, finding.subject, finding.level.name.lower()) for finding in view.findings()
    ]
    for labels in dict.fromkeys(all_labels):  # Several findings may have the same labels.
        gauge.add_metric(labels, 1)
    return gauge


def _node_metrics(view: NodeView) -> Iterator[Metric]:
    """Yield the metrics that identify this node and describe its role in the cluster."""
    info = GaugeMetricFamily(
        "tiercluster_info",
        "Node ID, cluster and software version, as labels; always 1",
        labels=("node", "cluster", "program"),
    )
    info.add_metric((view.node, view.map.cluster, __version__), 1)
    yield info

    yield _gauge("map_version", "Version of the tier map this node has applied", view.map.version)
    yield _gauge("quorum", "Whether this node sees a quorum of voters", view.leader_status.quorum)
    yield _gauge(
        "leader", "Whether this node is the leader", view.leader_status.leader == view.node
    )
    yield _gauge("serving", "Whether this node is serving data requests", view.serving)


def _tier_state_metric(view: NodeView) -> Metric:
    """Build a gauge that shows the state of every member's tiers, according to the tier map."""
    gauge = GaugeMetricFamily(
        "tiercluster_tier_state",
        "1 for the current state of each tier, otherwise 0",
        labels=("ref", "state"),
    )
    for member in view.map.present:
        for record in member.tiers:
            ref = TierRef(member.id, record.tier)
            for state in TierState:
                gauge.add_metric((str(ref), str(state)), record.state is state)
    return gauge


def _node_state_metric(view: NodeView) -> Metric:
    """Build a gauge that shows the state of every member, according to the tier map."""
    gauge = GaugeMetricFamily(
        "tiercluster_node_state",
        "1 for the current state of each node, otherwise 0",
        labels=("node", "state"),
    )
    for member in view.map.present:
        for state in NodeState:
            gauge.add_metric((member.id, str(state)), member.state is state)
    return gauge


_TIER_GAUGES = (
    ("entries", "Number of entries in the tier"),
    ("bytes", "Bytes used by the tier, including overhead"),
    ("capacity_bytes", "Capacity of the tier in bytes"),
)
_TIER_COUNTERS = (("hits", "Reads served by this tier"), ("misses", "Reads that missed this tier"))


def _tier_usage_metrics(stats: ShardStats) -> Iterator[Metric]:
    """Yield the size, capacity, hits and misses of each of this node's tiers."""
    stats_by_tier = dict(zip(TIERS, stats.tiers, strict=True))

    for name, help_text in _TIER_GAUGES:
        gauge = GaugeMetricFamily(f"tiercluster_tier_{name}", help_text, labels=("tier",))
        for tier, tier_stats in stats_by_tier.items():
            gauge.add_metric((str(tier),), getattr(tier_stats, name))
        yield gauge

    for name, help_text in _TIER_COUNTERS:
        counter = CounterMetricFamily(f"tiercluster_tier_{name}", help_text, labels=("tier",))
        for tier, tier_stats in stats_by_tier.items():
            counter.add_metric((str(tier),), getattr(tier_stats, name))
        yield counter


def _tier_health_metrics(stats: ShardStats) -> Iterator[Metric]:
    """Yield the metrics that show whether this node's tiers are slow, restricted or failing."""
    stats_by_tier = dict(zip(TIERS, stats.tiers, strict=True))
    yield _gauge(
        "disk_waiting_ratio",
        "Share of the last few seconds in which work was waiting for the disk",
        stats_by_tier[Tier.COLD].waiting_share or 0.0,
    )
    yield _gauge(
        "disk_slow",
        "1 while the disk is in service and slow, although it has little to do",
        stats.slow_disk is not None,
    )

    restrictions = GaugeMetricFamily(
        "tiercluster_tier_remedied",
        "1 while a tier is read-only, or its capacity is lowered for lack of space",
        labels=("tier", "note"),
    )
    for tier, tier_stats in stats_by_tier.items():
        if tier_stats.note:
            restrictions.add_metric((str(tier), tier_stats.note), 1)
    yield restrictions

    breakers = GaugeMetricFamily(
        "tiercluster_breaker",
        "1 for the current state of each tier's circuit breaker",
        labels=("tier", "state"),
    )
    for tier, state in zip(TIERS, stats.breakers, strict=True):
        breakers.add_metric((str(tier), state), 1)
    yield breakers


class _NamespaceMetric(NamedTuple):
    """A metric with a sample for each namespace, taken from the attribute ``field`` of `Usage`."""

    family_type: type[GaugeMetricFamily | CounterMetricFamily]
    name: str
    field: str
    help_text: str

    def build(self, usages: Sequence[Usage]) -> Metric:
        # The label is "name", because Prometheus sets "namespace" itself on Kubernetes.
        full_name = f"tiercluster_namespace_{self.name}"
        family = self.family_type(full_name, self.help_text, labels=("name",))
        for usage in usages:
            family.add_metric((label_of(usage.namespace),), getattr(usage, self.field))
        return family


_STORAGE_METRICS = (
    _NamespaceMetric(GaugeMetricFamily, "entries", "entries", "Entries that this node owns"),
    _NamespaceMetric(
        GaugeMetricFamily,
        "bytes",
        "size_bytes",
        "Size of the keys and values that this node owns, as clients have sent them",
    ),
)
_READ_METRICS = (
    _NamespaceMetric(CounterMetricFamily, "hits", "hits", "Reads that found an entry"),
    _NamespaceMetric(CounterMetricFamily, "misses", "misses", "Reads that found no entry"),
)
_DENIAL_METRIC = _NamespaceMetric(
    CounterMetricFamily, "denied", "denied", "Requests denied for lack of permission"
)
_QUOTA_METRICS = (
    _NamespaceMetric(
        GaugeMetricFamily,
        "limit_bytes",
        "limit_bytes",
        "Quota of the namespace in the whole cluster",
    ),
    _NamespaceMetric(
        GaugeMetricFamily,
        "charged_bytes",
        "charged_bytes",
        "Bytes on this node that count toward the quota",
    ),
    _NamespaceMetric(
        CounterMetricFamily,
        "quota_evictions",
        "evicted",
        "Entries evicted to stay within the quota",
    ),
    _NamespaceMetric(
        CounterMetricFamily, "quota_refusals", "refused", "Writes refused by the quota"
    ),
)


def _namespace_metrics(usage: NodeUsage) -> Iterator[Metric]:
    """Yield the usage and quota metrics of each namespace."""
    for metric in _STORAGE_METRICS:
        yield metric.build(usage.held)
    for metric in _READ_METRICS:
        yield metric.build(usage.read)
    yield _DENIAL_METRIC.build(usage.denied)
    for metric in _QUOTA_METRICS:
        yield metric.build(usage.limited)


def _extreme_key_metrics(usage: NodeUsage) -> Iterator[Metric]:
    """Yield the size of this node's largest entry, and the read rate of its hottest key."""
    largest_bytes = max((namespace.largest_bytes for namespace in usage.held), default=0)
    yield _gauge(
        "largest_entry_bytes", "Size of the largest entry, including all its parts", largest_bytes
    )

    highest_rate = max((namespace.hottest_per_s for namespace in usage.read), default=0.0)
    yield _gauge(
        "hottest_key_reads_per_second", "Recent reads per second of the hottest key", highest_rate
    )


# A shard reports these among its counters, but they are gauges: they fall as well as rise.
_DISK_GAUGES = {
    "disk_saturated": "1 while work keeps waiting for a disk that is working at its limit",
    "disk_bytes_per_second": "Recent rate of the disk's reads and writes, while this node uses it",
    "disk_stuck": "1 while work waits for a disk that does not answer",
    "parts_held": "Parts of large values stored on this node",
    "values_unreachable": (
        "Expensive or frequently read values lost here that only an unavailable node or disk may "
        "have"
    ),
    "scrub_hurries": "1 while this node searches its disk for missing or damaged copies",
    "parts_to_copy": "Parts whose other copies this node has yet to find or make",
    "part_bytes_to_copy": "Estimated size of the copies of parts that this node has yet to send",
    "copied_bytes_per_second": "Recent rate of the copies that this node sends or fetches",
    "parts_without_room": "Parts that lack a copy because its node is full",
    "rows_to_copy": (
        "Expensive or frequently read persistent entries whose replicas are being checked or made"
    ),
    "values_at_risk": "Expensive or frequently read values on this node that have too few copies",
    "last_copies": "Expensive or frequently read values that no other node is known to have",
    "last_copy_bytes": (
        "Size of the expensive or frequently read values that no other node is known to have"
    ),
    "disk_limit_bytes": (
        "Size of the cold tier, or the space available to it on its file system if that is less"
    ),
    "persistent_bytes": "Disk space used by persistent entries and large values",
    "valuable_bytes": "Disk space used by expensive or frequently read values",
    "spare_bytes": (
        "Disk space that is free, or used by values that are cheap to compute and rarely read"
    ),
    "rows_too_large": (
        "Expensive or frequently read persistent entries too large for the disk of a replica"
    ),
    "persistent_entries": "Entries in this node's database of persistent entries",
    "persistent_entries_waiting": "Persistent entries that have not been written to the disk yet",
    "persistent_database_bytes": "Size of the database of persistent entries",
    "persistence_at_risk": "1 while a crash of all nodes would lose this node's persistent entries",
}
_GAUGE_NAMES = {"slots_to_backfill", "prefix_marks", *_DISK_GAUGES}
_GAUGE_NAMES |= {"complete_slot_bytes", "incomplete_slot_bytes"}  # only for `View.repair`
_GAUGE_NAMES |= {"old_credentials", "credentials_not_reloaded"}  # shown as findings
_GAUGE_NAMES |= {reason.counter_name for reason in WaitReason}


def _shard_gauges(counters: dict[str, int]) -> Iterator[Metric]:
    """Yield a gauge for each of the shard's counters that can fall as well as rise."""
    backfill = BackfillStatus.of(counters)
    yield _gauge("slots_to_backfill", "Slots that are missing entries on this node", backfill.slots)

    wait_reasons = GaugeMetricFamily(
        "tiercluster_backfill_waits",
        "1 while the copying of replicas is waiting for this reason, otherwise 0",
        labels=("reason",),
    )
    for reason in WaitReason:
        wait_reasons.add_metric((str(reason),), backfill.waits_for is reason)
    yield wait_reasons

    deleted_prefixes = counters.get("prefix_marks", 0)
    yield _gauge(
        "prefix_marks", "Deleted prefixes whose entries are not yet removed", deleted_prefixes
    )

    for name, help_text in _DISK_GAUGES.items():
        yield _gauge(name, help_text, counters.get(name, 0))


def _event_metric(counters: Sequence[tuple[str, int]]) -> Metric:
    """Combine named counters into one metric, leaving out those that are really gauges."""
    events = CounterMetricFamily(
        "tiercluster_node_events", "Events on this node, by kind", labels=("kind",)
    )
    for name, value in counters:
        if name not in _GAUGE_NAMES:
            events.add_metric((name,), value)
    return events
