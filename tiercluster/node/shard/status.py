"""The shard's reports about itself and the map: HELLO, STATUS, EVENTS, and its counters."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from tiercluster.cluster.protocol.messages import (
    EventList,
    EventsQuery,
    Hello,
    Refusal,
    Request,
    Result,
    Status,
    Welcome,
)
from tiercluster.cluster.protocol.node_status import encode_brief_status, encode_status
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import ConsensusReport, ServingChanged, ShardStats
from tiercluster.node.monitoring.health.view import node_status
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import encode_event

MAX_CALL_S = 60.0  # how long a write without a deadline is remembered


class StatusReports:
    """Builds the responses to HELLO, STATUS and EVENTS requests, and keeps the shard's counters."""

    def __init__(self, settings: NodeSettings, process_id: str, view: MapView, now: float) -> None:
        self._settings = settings
        self._process_id = process_id
        self._view = view
        self._started = now
        self.leader_status = ConsensusReport(
            leader=None, quorum=False, voting=not settings.joins_through, note="starting"
        )
        self.counters: Counter[str] = Counter()
        if shortage := settings.memory.shortage:
            self.counters.update(shortage.counters())
        self.direct_port = 0  # 0: there is none

    def count(self, name: str) -> None:
        self.counters[name] += 1

    def count_refused(self, status: Status) -> None:
        self.counters[f"refused_{status.name.lower()}"] += 1

    def counted(self, stats: ShardStats) -> ShardStats:
        """Return ``stats`` with the counters of this object added."""
        return replace(stats, counters=(*stats.counters, *sorted(self.counters.items())))

    def answer(self, request: Request) -> tuple[Status, Result]:
        """Respond to a client's handshake (HELLO), or to a query for the cluster's event log."""
        match request.fields:
            case Hello():
                return Status.OK, self._welcome()
            case EventsQuery(since):
                events = (e for e in self._view.state.events if e.version > since)
                return Status.OK, EventList(tuple(map(encode_event, events)))
            case _:
                return Status.BAD_REQUEST, Refusal(f"no answer to {request.kind.name}")

    def _welcome(self) -> Welcome:
        incarnation = self._view.incarnation or self._process_id
        return Welcome(
            node=self._settings.id,
            incarnation=incarnation,
            map=self._view.encoded,
            direct_port=self.direct_port,
            unreserved_bytes=self._settings.memory.unreserved_bytes,
        )

    def report(
        self, stats: ShardStats, serving: ServingChanged, too_far: Mapping[str, int], now: float
    ) -> Result:
        """Build this node's full status report, as the response to a STATUS request."""
        view = self._view
        stats = self.counted(stats)
        status = replace(
            node_status(self._settings, view.map, self.leader_status, serving, stats),
            too_far=too_far,
            pid=os.getpid(),
            incarnation=self._process_id,
            uptime_s=round(now - self._started, 3),
            map_age_s=round(now - view.applied_at, 3),
        )
        return encode_status(status)

    def brief(self) -> Result:
        """Build a short status (node id, Raft leader, quorum) for a member that gets maps here."""
        consensus = self.leader_status
        return encode_brief_status(self._settings.id, consensus.leader, consensus.is_first_hand)
