"""Builds a node's answers to handshakes and to queries for its status or the cluster's events."""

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


class StatusReports:
    """Builds the responses to HELLO, STATUS and EVENTS requests, and keeps the shard's counters."""

    def __init__(self, settings: NodeSettings, process_id: str, view: MapView, now: float) -> None:
        self._settings = settings
        self._process_id = process_id
        self._view = view
        self._started_at = now

        self.leader_status = ConsensusReport(
            leader=None, quorum=False, voting=not settings.joins_through, note="starting"
        )
        self.direct_port = 0  # as on the wire, 0 means that there is none

        self.counters: Counter[str] = Counter()
        # If the node was given less memory than it needs, its counters say so from the start.
        memory_shortage = settings.memory.shortage
        if memory_shortage:
            self.counters.update(memory_shortage.counters())

    def count(self, name: str) -> None:
        self.counters[name] += 1

    def count_refused(self, status: Status) -> None:
        self.counters[f"refused_{status.name.lower()}"] += 1

    def add_counters_to(self, stats: ShardStats) -> ShardStats:
        """Return ``stats`` with the counters of this object added."""
        return replace(stats, counters=(*stats.counters, *sorted(self.counters.items())))

    def answer(self, request: Request) -> tuple[Status, Result]:
        """Respond to a client's handshake (HELLO), or to a query for the cluster's event log."""
        match request.fields:
            case Hello():
                return Status.OK, self._build_welcome()
            case EventsQuery(since):
                newer_events = [event for event in self._view.state.events if event.version > since]
                return Status.OK, EventList(tuple(encode_event(event) for event in newer_events))
            case _:
                return Status.BAD_REQUEST, Refusal(f"no answer to {request.kind.name}")

    def _build_welcome(self) -> Welcome:
        """Build the answer to a handshake, which identifies this node and carries the tier map."""
        # A process that is not a node at present has no incarnation, so its own id stands in.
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
        """Build this node's full status report, as the response to a STATUS request.

        ``too_far`` has the round trips, in ms, to nodes that are too distant for the lease.
        """
        view = self._view
        stats = self.add_counters_to(stats)
        status = node_status(self._settings, view.map, self.leader_status, serving, stats)

        # Add what only the shard knows.
        status = replace(
            status,
            too_far=too_far,
            pid=os.getpid(),
            incarnation=self._process_id,
            uptime_s=round(now - self._started_at, 3),
            map_age_s=round(now - view.applied_at, 3),
        )
        return encode_status(status)

    def brief(self) -> Result:
        """Build a short status (node id, Raft leader, quorum) for a node that gets maps here."""
        consensus = self.leader_status
        return encode_brief_status(self._settings.id, consensus.leader, consensus.is_first_hand)
