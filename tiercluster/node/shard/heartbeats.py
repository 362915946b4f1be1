"""Communication with the other members: pings, lease grants, latency reports, broadcasts."""

from __future__ import annotations

import math
from contextlib import suppress

from tiercluster.addresses import split
from tiercluster.cluster.wire import (
    Ack,
    Fields,
    Kind,
    Paced,
    Ping,
    Pong,
    Recovered,
    Refusal,
    Result,
    Status,
)
from tiercluster.node.control.patience import LONGEST
from tiercluster.node.effects import (
    Effect,
    ToControl,
    ToPeer,
)
from tiercluster.node.map_view import MapView
from tiercluster.node.messages import Overruled, PeerHeard, RivalMet, ShardStats
from tiercluster.node.ownership.serving_lease import ServingLease
from tiercluster.node.ownership.slots import SlotOwnership
from tiercluster.node.replication.replica_state import ReplicaState
from tiercluster.node.replication.sender import ReplicationSender
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import History, NodeState, are_strangers
from tiercluster.tiermap.types import LEAP

from .grants import Grants
from .pace_talk import heard, told
from .pulse import Renewals


class Heartbeats:
    """Pings the other members and grants them leases. Their messages update the lease, the slot
    ownership and the control worker. ``withheld``: members that get no grant; if ``grants`` is
    False, none does."""

    def __init__(self, settings: NodeSettings, view: MapView, outbox: list[Effect],
                 lease: ServingLease, ownership: SlotOwnership,
                 sender: ReplicationSender, replica_state: ReplicaState) -> None:  # fmt: skip
        self._settings = settings
        self._outbox = outbox
        self._lease = lease
        self._ownership = ownership
        self._sender = sender
        self._replica_state = replica_state
        self._view = view
        self._grants = Grants(settings.detector)
        self._renewals = Renewals(settings.detector)
        self.withheld: frozenset[str] = frozenset()
        self.grants = False
        self.is_leaving = self.hands_over = False

    def update_members(self, now: float) -> None:
        """Forget the grants of members that have left or restarted with the newest map."""
        new, others = self._view.map, self._view.others_up
        before = {m.id: m.incarnation for m in self._view.previous.members}
        joined = [m for m in new.members if before.get(m.id) != m.incarnation]
        self._grants.use_members(others, [m.id for m in joined])
        self._renewals.keep(set(others).difference(m.id for m in joined))
        for member in joined:
            self._lease.joined(member.id, member.since_version)
        if voters := new.raft_voters:
            self._lease.is_voter = self._settings.id in dict(voters)
        self._lease.use_map(new.version, others, now, self._other_voters(), new.is_on_etcd)

    def be_patient(self, factor: float) -> None:
        """Set the patience with silent members and late answers."""
        self._grants.patience = self._lease.patience = factor

    def _long_ms(self, now: float) -> int:
        """Return `Grants.long_ms`, and tell the slot ownership how long leases may last."""
        long_ms = self._grants.long_ms(now)
        self._ownership.leases_until = self._grants.long_until
        return long_ms

    def _other_voters(self) -> list[str]:
        if self._view.map.is_on_etcd:
            return [m.id for m in self._view.map.present if m.id != self._settings.id]
        # Members that LEFT are still voters: Raft counts them.
        voters = self._view.map.raft_voters or self._settings.voters
        ids = [node for node, _ in voters] or [m.id for m in self._view.map.voters]
        return [node for node in ids if node != self._settings.id]

    # --- outgoing -------------------------------------------------------------------------------

    def tell_all(self, kind: Kind, fields: Fields) -> None:
        for node in self._view.others_up:
            self._outbox.append(ToPeer(node, kind, fields, b"", 0))

    def ping_all(self, now: float, is_whole: bool = False) -> None:
        self._ping(self._view.others_up, now, is_whole)

    def ping_due(self, now: float, next_beat: float, is_whole: bool) -> None:
        """Ping the members whose grants are due for renewal."""
        due = self._renewals.due(self._view.others_up, self._lease.patience, next_beat)
        self._ping(due, now, is_whole)
        if self._view.map.recovered_in:
            for member in self._view.map.members:
                if member.state is not NodeState.UP:
                    self._tell_recovered(member.id)

    def _tell_recovered(self, node: str) -> None:
        """Voters that were given up may come back with their log, and elect a leader in it. They
        may never ask us, so we tell them."""
        if self._view.me is not None and self._view.me.votes:
            self._outbox.append(ToPeer(node, Kind.PEER_RECOVERED, self.history(), b"", 0))

    def history(self) -> Recovered:
        mine, address = self._view.map, self._settings.address
        return Recovered(address, mine.founded, mine.recovered_in, mine.recovery, mine.version)

    def _ping(self, nodes: list[str], now: float, is_whole: bool) -> None:
        me = self._ownership.incarnation
        if not me:
            return
        self._lease.pinged(now)
        version = self._view.version
        ping = Ping(self._settings.id, me, int(now * 1000), version, self._view.map.digest,
                    self.is_leaving, is_whole, self._long_ms(now), self.hands_over,
                    self._replica_state.missing)  # fmt: skip
        for node in nodes:
            self._outbox.append(ToPeer(node, Kind.PEER_PING, ping, b"", 0))
            self._renewals.asked(node, now)

    def not_pinged(self, node: str) -> None:
        """The link did not take a ping: try again with the next heartbeat."""
        self._renewals.asked(node, -math.inf)

    def tell_paces(self, stats: ShardStats) -> None:
        """Send our tiers' latencies to the other members, for comparison with theirs."""
        me = self._ownership.incarnation
        for paced in told(self._settings.id, me, stats, self._settings.slowness.samples):
            self.tell_all(Kind.PEER_PACE, paced)

    # --- incoming -------------------------------------------------------------------------------

    def pinged(self, ping: Ping, now: float) -> Pong:
        member = self._view.map.member(ping.node)
        known = member is not None and member.incarnation == ping.incarnation
        is_up = member is not None and known and member.state is NodeState.UP
        is_granted = is_up and self.grants and ping.node not in self.withheld
        lease_s = self._grants.lease_s(self._view.others_up) if is_granted else 0.0
        self._grants.heard(ping.long_ms, now)
        long_ms = self._long_ms(now)
        if known:
            report = PeerHeard(ping.node, ping.incarnation, now, ping.map_version, ping.digest,
                               ping.leaving, ping.whole, now + lease_s, ping.lacking)  # fmt: skip
            self._outbox.append(ToControl(report))
            whole_in = ping.map_version if ping.whole and not ping.leaving else 0
            self._sender.contact.pinged(ping.node, whole_in, ping.hands_over)
            self._ownership.confirm(ping.node, ping.incarnation, ping.map_version, now)
        return Pong(self._settings.id, self._ownership.incarnation, ping.sent_ms,
                    self._view.version, self._view.map.digest, int(lease_s * 1000),
                    long_ms, self._view.map.founded)  # fmt: skip

    def ponged(self, node: str, pong: Pong, clock_ms: int, now: float) -> None:
        if are_strangers(pong.founded, self._view.map.founded):
            return
        if pong.map_version >= self._view.version + LEAP:
            # After a recovery our id may have another address, so nobody would tell us.
            self._outbox.append(ToPeer(node, Kind.PEER_RECOVERED, self.history(), b"", 0))
        elif self._view.map.recovered_in and pong.digest != self._view.map.digest:
            self._tell_recovered(node)
        trusted = node not in self.withheld
        sent_at = min(pong.sent_ms / 1000, now)  # a time in the future would extend the lease
        self._grants.answered(node, sent_at)
        self._grants.heard(pong.long_ms, now)
        self._long_ms(now)
        # No member grants a longer lease than this.
        lease_s = min(pong.lease_ms / 1000, LONGEST * self._settings.detector.lease_s)
        self._renewals.granted(node, lease_s)
        self._lease.pong(node, sent_at, lease_s, pong.map_version, now, trusted)
        self._ownership.confirm(node, pong.incarnation, pong.map_version, now)
        self._sender.contact.heard(node, now, pong.map_version)
        if self._sender.is_suspended and pong.digest == self._view.map.digest:
            self._sender.resume_to(node, pong.incarnation, now)
        self._sender.contact.note_clock(node, pong.incarnation, clock_ms / 1000, sent_at, now)

    def compare(self, told: Recovered) -> None:
        """Tell control if our history has to give way to that one, or to overrule it."""
        mine, theirs = (
            self._view.map.history,
            History(told.recovered_in, told.recovery, told.version),
        )
        if are_strangers(told.founded, self._view.map.founded):
            return
        if mine.must_overrule(theirs):
            self._outbox.append(ToControl(RivalMet(mine.recovered_in, theirs.version)))
        elif mine.gives_way_to(theirs):
            with suppress(ValueError):
                split(told.address)
                self._outbox.append(ToControl(Overruled(told.address, theirs.recovered_in)))

    def paced(self, paced: Paced) -> tuple[Status, Result]:
        """Forward a peer's latency report to control, unless it is invalid."""
        try:
            self._outbox.append(ToControl(heard(paced)))
        except ValueError as error:
            return Status.BAD_REQUEST, Refusal(str(error))
        return Status.OK, Ack()
