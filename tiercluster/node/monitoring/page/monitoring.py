"""What a node tells monitors: whether it is alive and ready, and its metrics for Prometheus."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from tiercluster import __version__
from tiercluster.cluster.protocol.usage import NodeUsage
from tiercluster.node.monitoring.health.findings import IDLE, FindingKind
from tiercluster.node.monitoring.health.view import WAITS, BackfillStatus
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
        if view.node in finding.subjects and (
            finding.kind in IDLE or finding.kind is FindingKind.NODE_DOWN
        ):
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
    return generate_latest(_Scrape(view, own, with_states))


@dataclass(frozen=True)
class _Scrape(Collector):
    view: NodeView
    own: Counter[str]
    with_states: bool

    def collect(self) -> Iterator[Metric]:
        view = self.view
        yield _findings(view)
        yield from _map_metrics(view)
        if self.with_states:
            yield from _states(view)
        if view.stats is not None:
            yield from _tier_metrics(view)
            yield from _levels(dict(view.stats.counters))
            yield from _counters(view, self.own)
            yield from _namespace_metrics(view.stats.usage or NodeUsage())


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"tiercluster_{name}", text, value=value)


def _findings(view: NodeView) -> Metric:
    found = GaugeMetricFamily(
        "tiercluster_finding",
        "1 for each health problem that this node knows of",
        labels=("kind", "subject", "level"),
    )
    for labels in dict.fromkeys((f.kind, f.subject, f.level.name.lower()) for f in view.findings()):
        found.add_metric(labels, 1)
    return found


def _map_metrics(view: NodeView) -> Iterator[Metric]:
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


def _states(view: NodeView) -> Iterator[Metric]:
    state = GaugeMetricFamily(
        "tiercluster_tier_state",
        "1 for the current state of each tier, otherwise 0",
        labels=("ref", "state"),
    )
    for member, record in ((m, record) for m in view.map.present for record in m.tiers):
        for tier_state in TierState:
            ref = str(TierRef(member.id, record.tier))
            state.add_metric((ref, str(tier_state)), record.state is tier_state)
    yield state
    nodes = GaugeMetricFamily(
        "tiercluster_node_state",
        "1 for the current state of each node, otherwise 0",
        labels=("node", "state"),
    )
    for member in view.map.present:
        for node_state in NodeState:
            nodes.add_metric((member.id, str(node_state)), member.state is node_state)
    yield nodes


_TIER_GAUGES = (
    ("entries", "Number of entries in the tier"),
    ("bytes", "Bytes used by the tier, including overhead"),
    ("capacity_bytes", "Capacity of the tier in bytes"),
)
_TIER_COUNTERS = (("hits", "Reads served by this tier"), ("misses", "Reads that missed this tier"))


def _tier_metrics(view: NodeView) -> Iterator[Metric]:
    assert view.stats is not None
    rows = list(zip(TIERS, view.stats.tiers, strict=True))
    for name, text in _TIER_GAUGES:
        gauge = GaugeMetricFamily(f"tiercluster_tier_{name}", text, labels=("tier",))
        for tier, stats in rows:
            gauge.add_metric((str(tier),), getattr(stats, name))
        yield gauge
    for name, text in _TIER_COUNTERS:
        counter = CounterMetricFamily(f"tiercluster_tier_{name}", text, labels=("tier",))
        for tier, stats in rows:
            counter.add_metric((str(tier),), getattr(stats, name))
        yield counter
    yield _gauge(
        "disk_waiting_ratio",
        "Share of the last few seconds in which the disk has kept work waiting",
        view.stats.tiers[TIERS.index(Tier.COLD)].waiting_share or 0.0,
    )
    yield _gauge(
        "disk_slow",
        "1 while the disk is in service and slow, although it has little to do",
        view.stats.slow_disk is not None,
    )
    note = GaugeMetricFamily(
        "tiercluster_tier_remedied",
        "1 while a tier is read-only or shrunk",
        labels=("tier", "note"),
    )
    for tier, stats in rows:
        if stats.note:
            note.add_metric((str(tier), stats.note), 1)
    yield note
    breaker = GaugeMetricFamily(
        "tiercluster_breaker",
        "1 for the current state of each tier's circuit breaker",
        labels=("tier", "state"),
    )
    for tier, state in zip(TIERS, view.stats.breakers, strict=True):
        breaker.add_metric((str(tier), state), 1)
    yield breaker


def _namespace_metrics(usage: NodeUsage) -> Iterator[Metric]:
    """Yield the usage and quota metrics of each namespace.

    The label is ``name``, because Prometheus sets ``namespace`` itself on Kubernetes.
    """
    limited = usage.limited
    for kind, name, field, usages, text in (
        (GaugeMetricFamily, "entries", "entries", usage.held, "Entries that this node owns"),
        (
            GaugeMetricFamily,
            "bytes",
            "size_bytes",
            usage.held,
            "Uncompressed size of the keys and values that this node owns",
        ),
        (CounterMetricFamily, "hits", "hits", usage.read, "Reads that found an entry"),
        (CounterMetricFamily, "misses", "misses", usage.read, "Reads that found no entry"),
        (CounterMetricFamily, "denied", "denied", usage.denied, "Requests that lacked the right"),
        (GaugeMetricFamily, "limit_bytes", "limit_bytes", limited, "The quota in the cluster"),
        (GaugeMetricFamily, "charged_bytes", "charged_bytes", limited, "Use of the quota here"),
        (CounterMetricFamily, "quota_evictions", "evicted", limited, "Evictions by the quota"),
        (CounterMetricFamily, "quota_refusals", "refused", limited, "Writes refused by the quota"),
    ):
        family = kind(f"tiercluster_namespace_{name}", text, labels=("name",))
        for figures in usages:
            family.add_metric((label_of(figures.namespace),), getattr(figures, field))
        yield family
    largest = max((figures.largest_bytes for figures in usage.held), default=0)
    yield _gauge(
        "largest_entry_bytes", "Size of the largest entry, including all its parts", largest
    )
    hottest = max((figures.hottest_per_s for figures in usage.read), default=0.0)
    yield _gauge(
        "hottest_key_reads_per_second", "Recent reads per second of the hottest key", hottest
    )


# Among a shard's counters, but they fall as well as rise.
_DISK_LEVELS = {
    "disk_saturated": "1 while work keeps waiting for a disk that is working at its limit",
    "disk_bytes_per_second": "Recent rate of the disk's reads and writes, while this node uses it",
    "disk_stuck": "1 while work waits for a disk that does not answer",
    "parts_held": "Parts of large values stored on this node",
    "values_unreachable": "Costly values lost here that only an absent node or disk may have",
    "scrub_hurries": "1 while this node searches its disk for missing or damaged copies",
    "parts_to_copy": "Parts whose other copies this node has yet to find or make",
    "part_bytes_to_copy": "Estimated size of the copies of parts that this node has yet to send",
    "copied_bytes_per_second": "Recent rate of the copies that this node sends or fetches",
    "parts_without_room": "Parts that lack a copy because its node is full",
    "rows_to_copy": "Costly or much-read persistent entries whose new holders are being asked",
    "values_at_risk": "Costly or much-read values on this node that have too few copies",
    "last_copies": "Costly or much-read values that no other node is known to have",
    "last_copy_bytes": "Room that those take",
    "disk_limit_bytes": "Size of the cold tier, or what its file system leaves it if that is less",
    "persistent_bytes": "Room on the disk that persistent entries and large values take",
    "valuable_bytes": "Room on the disk that costly or much-read values take",
    "spare_bytes": "Room on the disk that is free, or taken by cheap values",
    "rows_too_large": "Costly or much-read persistent entries too large for another holder",
    "persistent_entries": "Entries in this node's ledger",
    "persistent_entries_waiting": "Persistent entries that have not reached the ledger yet",
    "ledger_bytes": "Size of the ledger",
    "ledger_void": "1 while a crash of all nodes would lose the persistent entries of this one",
}
_LEVELS = {"slots_to_backfill", "prefix_marks", *_DISK_LEVELS}
_LEVELS |= {"complete_slot_bytes", "incomplete_slot_bytes"}  # only for `View.repair`
_LEVELS |= {"old_credentials", "credentials_not_reloaded"}  # shown as findings
_LEVELS |= {f"backfill_waits_for_{reason}" for reason in WAITS}


def _levels(counters: dict[str, int]) -> Iterator[Metric]:
    backfill = BackfillStatus.of(counters)
    yield _gauge("slots_to_backfill", "Slots that are missing entries on this node", backfill.slots)
    waits = GaugeMetricFamily(
        "tiercluster_backfill_waits",
        "1 for the reason why copying replicas is waiting, otherwise 0",
        labels=("reason",),
    )
    for reason in WAITS:
        waits.add_metric((reason,), backfill.waits_for == reason)
    yield waits
    marks = counters.get("prefix_marks", 0)
    yield _gauge("prefix_marks", "Deleted prefixes whose entries are not yet removed", marks)
    for name, text in _DISK_LEVELS.items():
        yield _gauge(name, text, counters.get(name, 0))


def _counters(view: NodeView, own: Counter[str]) -> Iterator[Metric]:
    assert view.stats is not None
    events = CounterMetricFamily(
        "tiercluster_node_events", "Events on this node, by kind", labels=("kind",)
    )
    for name, value in (*view.stats.counters, *view.counters, *own.items()):
        if name not in _LEVELS:
            events.add_metric((name,), value)
    yield events
