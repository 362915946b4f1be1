"""The shard's reports about itself and the map: HELLO, STATUS, EVENTS, and its counters."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import replace
from typing import Any

import cbor2

from tiercluster.cluster.wire import (
    EventList,
    EventsQuery,
    Hello,
    Refusal,
    Report,
    Request,
    Result,
    Status,
    Welcome,
)
from tiercluster.node.map_view import MapView
from tiercluster.node.messages import LeaderKnown, ShardStats
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import TIERS, encode_event

LONGEST_CALL_S = 60.0  # how long a write without a deadline is remembered


def tier_figures(stats: ShardStats) -> list[dict[str, Any]]:
    """The figures of this node's tiers as plain values. A pace is the 95th percentile of the last
    seconds, None if nothing was measured."""
    return [
        {"tier": str(tier), "entries": s.entries, "bytes": s.bytes,
         "capacity_bytes": s.capacity_bytes, "hits": s.hits, "misses": s.misses,
         "breaker": breaker, "note": s.note,
         **{f"{work}_p95_s": pace.p95_s if pace.operations else None
            for work, pace in zip(("reads", "writes"), paces, strict=True)}}
        for tier, s, breaker, paces in zip(
            TIERS, stats.tiers, stats.breakers, stats.paces, strict=True
        )
    ]  # fmt: skip


class StatusReports:
    """Answers to requests that touch no entry."""

    def __init__(self, settings: NodeSettings, token: str, view: MapView, now: float) -> None:
        self._settings = settings
        self._token = token
        self._view = view
        self._started = now
        self.leader_status = LeaderKnown(None, False, bool(not settings.follows), "starting")
        self.counters: Counter[str] = Counter()
        self.direct_port = 0  # 0: there is none

    def count(self, name: str) -> None:
        self.counters[name] += 1

    def count_refused(self, status: Status) -> None:
        self.counters[f"refused_{status.name.lower()}"] += 1

    def counted(self, stats: ShardStats) -> ShardStats:
        """Return ``stats`` with the counters of this object added."""
        return replace(stats, counters=(*stats.counters, *sorted(self.counters.items())))

    def answer(self, request: Request) -> tuple[Status, Result]:
        """Answer HELLO and EVENTS."""
        match request.fields:
            case Hello():
                return Status.OK, self._welcome()
            case EventsQuery(since):
                events = (e for e in self._view.state.events if e.version > since)
                return Status.OK, EventList(tuple(map(encode_event, events)))
            case _:
                return Status.BAD_REQUEST, Refusal(f"no answer to {request.kind.name}")

    def _welcome(self) -> Welcome:
        me = self._view.me
        incarnation = me.incarnation if me else self._token
        return Welcome(self._settings.id, incarnation, self._view.encoded, self.direct_port)

    def report(self, stats: ShardStats, serving: bool, reason: str, now: float) -> Result:
        """Answer STATUS with plain values, measured here."""
        leader_status, stats = self.leader_status, self.counted(stats)
        tiers = [
            {**figures, "latched": figures["tier"] in leader_status.latched}
            for figures in tier_figures(stats)
        ]
        settings, tier_map = self._settings, self._view.map
        return Report(cbor2.dumps({
            "id": settings.id, "pid": os.getpid(), "incarnation": self._token,
            "raft": settings.raft_address,
            "version": tier_map.version, "ring_version": tier_map.ring_version,
            "digest": tier_map.digest, "cluster": tier_map.cluster, "replicas": tier_map.replicas,
            "leader": leader_status.leader, "quorum": leader_status.quorum,
            "voting": leader_status.voting, "note": leader_status.note,
            "serving": serving, "serving_reason": reason,
            "map_age_s": round(now - self._view.applied_at, 3),
            "uptime_s": round(now - self._started, 3),
            "tiers": tiers, "counters": dict(stats.counters),
            "digest_mismatches": leader_status.digest_mismatches,
            "allows_faults": settings.allow_faults, "on_quorum_loss": settings.on_quorum_loss,
            "write_ack": settings.write_ack, "absent": self._absent(),
        }))  # fmt: skip

    def _absent(self) -> list[str]:
        """The initially configured voters that have never joined."""
        tier_map = self._view.map
        if not tier_map.members or tier_map.voters_since:
            return []
        return [node for node, _ in self._settings.peers if tier_map.member(node) is None]
