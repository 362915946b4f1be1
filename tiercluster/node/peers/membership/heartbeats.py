"""The pings that members exchange, and everything that travels with them. Pure.

    A --Ping(its map, its clock)--> B       if B is a grantor, its failure detector hears A
    A <--Pong(its map, a grant)---- B       A's serving lease grows, and A has contact with B

A member regularly pings the grantors, and the members that it is waiting for. It pings all others
in turn, a few at a time, so that its cost does not grow with the cluster
(docs/design/leases.md#grantors).

A grantor's pings and pongs also confirm a map, which completes a new owner's lease handoff
(`grants`, `slots`). `Heartbeats` sends and answers the messages, `HeartbeatSchedule` says when the
next heartbeat is, and `Renewals` says whom to ping then. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections import defaultdict
from contextlib import suppress
from heapq import nsmallest
from itertools import islice
from zlib import crc32

from tiercluster.cluster.protocol.messages import (
    ClusterInfo,
    Kind,
    Ping,
    Pong,
)
from tiercluster.cluster.protocol.round_trip import RoundTrip
from tiercluster.common.addresses import split
from tiercluster.node.common.effects import Outbox, ToControl, ToPeer
from tiercluster.node.common.invariants import require
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import (
    ClusterHeard,
    PingReceived,
    ShardTurn,
    SplitBrainDetected,
    SplitBrainLost,
)
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.settings import DetectorSettings, NodeSettings
from tiercluster.tiermap import (
    AdminState,
    History,
    Member,
    NodeState,
    TierMap,
    are_different_clusters,
)
from tiercluster.tiermap.types import FORCED_RECONFIGURATION_GAP

from .grants import Grants
from .serving_lease import ServingLease, grants_needed
from .slots import SlotOwnership
from .timeout_multiplier import MANY, MAX_MULTIPLIER

# The most members that one heartbeat pings because this node waits to hear from them.
MAX_ASKED = 16
# The most missing members that one heartbeat contacts. If there are more, they take turns.
MAX_CALLED = 16
IN_TURN_S = 1.0  # between two pings to members that nothing waits for: their clocks drift
QUIET_S = 5.0  # without data requests of clients; then the heartbeats slow down
ROUNDED_S = 0.001  # leases travel as whole milliseconds
FAR_SHARE = 0.25  # of a lease: with a longer round trip, one late answer ends the lease
LATE_S = 0.05  # a heartbeat this late means a busy host, which ends the quiet pace


class Heartbeats:
    """Sends and answers pings. On a grantor, it also grants serving leases.

    The contents of pings and pongs are passed to the lease, the slot ownership and the control
    worker.

    - ``withheld``: members that get no grant, because the failure detector suspects them.
    - ``may_grant``: False until this node has joined and caught up with the map.
    - ``has_news``: `send_news` is due at the end of this turn.
    - ``is_leaving``: this node has stopped serving, and is about to exit.
    - ``hands_over``: this node wants to stop, as soon as the others are fully synced.
    """

    def __init__(
        self,
        settings: NodeSettings,
        view: MapView,
        outbox: Outbox,
        lease: ServingLease,
        ownership: SlotOwnership,
        sender: ReplicationSender,
        replica_state: ReplicaState,
        now: float,
    ) -> None:
        self._settings = settings
        self._outbox = outbox
        self._lease = lease
        self._ownership = ownership
        self._sender = sender
        self._replica_state = replica_state
        self._view = view
        self._grants = Grants(settings.detector, view, now)
        self._renewals = Renewals(settings.detector)
        self._grantors: list[str] = []  # the other grantors that are UP
        self._out_of_sync: list[str] = []  # members that are out of sync with this node
        self._neighbours: list[str] = []  # all others that are UP, the nearest first
        self._out: list[str] = []  # the others that are not UP, but may come back
        self._called = 0  # rotates through the missing members, if they are too many
        self._before_move: set[str] = set()  # incarnations from before this node changed address
        self._is_waiting_for_all = self._tells_all = self.has_news = False
        self._in_turn_at = now + IN_TURN_S
        self._round_trips = defaultdict[str, RoundTrip](RoundTrip)
        self._timeout_multiplier = 1.0
        self._timeout_multiplier_of: dict[str, float] = {}  # by grantor, from its last grant
        self.withheld: frozenset[str] = frozenset()
        self.may_grant = False
        self.is_leaving = self.hands_over = False
        # Each ping has these four in the `Ping` fields of that name.
        self._sole_parts = 0
        self._progress = 0
        self._keeps_last_copies = False
        self._has_suspended = False

    def withhold(self, nodes: frozenset[str], *, may_grant: bool) -> None:
        """Grant no leases to these members from now on, and none at all unless ``may_grant``."""
        self.withheld = nodes
        self.may_grant = may_grant

    def hand_over(self) -> None:
        """Say in each ping that this node wants to stop."""
        self.hands_over = True

    def leave(self) -> None:
        """Say in each ping that this node has stopped serving, if others are to take over."""
        self.is_leaving = not self._view.map.is_stopped

    def report(self, turn: ShardTurn, *, has_suspended: bool) -> None:
        """Say in each ping how far this node's copying is, and what only its disk may have."""
        self._sole_parts = turn.sole_parts
        self._progress = turn.progress
        self._keeps_last_copies = turn.keeps_last_copies
        self._has_suspended = has_suspended

    def update_members(self, now: float) -> None:
        """Update, from the view's new map, whom to ping and whose grants the lease needs.

        See `MapSteps.in_order` for the order of the calls.
        """
        view = self._view
        new = self._view.map
        node = self._settings.id
        before = {m.id: m.incarnation for m in view.previous.members}
        for gone in self._round_trips.keys() - {m.id for m in new.present}:
            del self._round_trips[gone]
        joined = [m for m in new.members if before.get(m.id) != m.incarnation]
        self._grantors = [other for other in view.others_up if other in view.grantors]
        self._out_of_sync = [
            other for other in view.others_up if node in view.members[other].out_of_sync
        ]
        self._out = [m.id for m in new.members if m.id != node and _is_missed(m, new)]
        if view.me is not None and view.me.address != self._settings.address:
            # The whole cluster may have moved, and another cluster may now use its old addresses.
            self._before_move = {m.incarnation for m in new.members}
        self._neighbours = neighbours(node, view.others_up)
        self._is_waiting_for_all = self._waits_for_all()
        self._timeout_multiplier_of = {
            n: f for n, f in self._timeout_multiplier_of.items() if n in self._grantors
        }
        self._renewals.keep(set(view.others_up).difference(m.id for m in joined))
        for member in joined:
            self._lease.joined(member.id, member.since_version)
        self._lease.use_map(new.version, self._grantors, self._needed(), now, new.is_on_etcd)
        self._grants.use_map(now)
        self._confirm(now)
        self.has_news |= view.has_new_grantors or new.ring_version != view.previous.ring_version
        self.has_news |= any(member.id in self._grantors for member in joined)

    def _needed(self) -> int:
        """Return how many other nodes must grant this node's lease before it may serve."""
        view = self._view
        if self._settings.joins_through and not view.map.voters:
            return len(view.grantors) + 1  # none of the voters has joined yet
        return grants_needed(len(view.grantors), self._settings.id in view.grantors)

    def _waits_for_all(self) -> bool:
        """Return whether this node leads planned work that needs all other members fully synced.

        Such work is a drain of one of its tiers, or the move to a new ring.
        """
        me = self._view.me
        tier_map = self._view.map
        if me is None or not me.serves:
            return False
        is_draining = any(record.admin is AdminState.DRAINING for record in me.tiers)
        return is_draining or (bool(tier_map.old_ring) and tier_map.serving[0] is me)

    def set_timeout_multiplier(self, factor: float) -> None:
        """Set the factor by which timeouts and granted leases are lengthened on a busy host.

        Only the nodes that grant leases receive enough pings to measure the delays. Any other node
        therefore uses the largest of its own factor and theirs for its lease.
        """
        self._timeout_multiplier = factor
        lent = () if self._grants.is_grantor else self._timeout_multiplier_of.values()
        self._lease.use_timeout_multiplier(max([factor, *lent]))

    def reportable(self, now: float) -> frozenset[str]:
        """Return the suspected members that may be reported as unreachable.

        A member is left out if it may hold a lease unknown to the control worker. Otherwise it
        could be voted out while it still serves.
        """
        return frozenset(node for node in self.withheld if not self._grants.is_doubted(node, now))

    def _confirm(self, now: float) -> None:
        """As a lease grantor, approve the new slot owners once no previous owner can still serve.

        This node's `SlotOwnership` is told at once, and the other members with the next pings.
        """
        if self._grants.begins_to_confirm():
            self._tells_all = self.has_news = True
        if self._grants.confirms:
            view = self._view
            self._ownership.confirm(view.node, view.incarnation, view.version, now)

    # --- outgoing -------------------------------------------------------------------------------

    def ping_all(self, now: float, is_fully_synced: bool = False) -> None:
        """Ping all UP members now, so that they learn of this node's handover or exit at once."""
        self._ping(self._view.others_up, now, is_fully_synced)

    def send_news(self, now: float, is_fully_synced: bool) -> None:
        """Send extra pings between heartbeats, so that new slot owners can start serving sooner.

        The pings tell the lease-granting nodes that this node has applied the new tier map. If this
        node grants leases itself, they may tell all members that the previous owners have stopped.
        """
        self._ping(
            self._view.others_up if self._tells_all else self._grantors, now, is_fully_synced
        )
        self.has_news = self._tells_all = False

    def ping_due(self, now: float, next_beat: float, is_fully_synced: bool) -> None:
        """Send the pings of one heartbeat.

        They go to the grantors whose grants need renewal, to the members that this node is waiting
        for, and to a few others in rotation.

        Args:
            now: Monotonic seconds.
            next_beat: The time of the next heartbeat. Pings that can wait until then are not sent.
            is_fully_synced: Whether this node has all entries of its slots.
        """
        self._grants.tick(now)
        self._confirm(now)
        timeout_multiplier = self._lease.timeout_multiplier
        late = self._sender.awaited(now - self._settings.detector.heartbeat_s * timeout_multiplier)
        # A silent member may be starting, and must learn that the cluster runs (`resumption`).
        silent = sorted(self.withheld.intersection(self._view.others_up)) if self.withheld else ()
        needed = [*self._grantors, *self._out_of_sync, *late, *self._grants.awaited, *silent]
        # An owner without writes sends its replicas nothing else that would open their windows.
        needed += islice(self._replica_state.dedup_window.closed(), MAX_ASKED)
        watched = self._sender.contact.watched(needed)
        is_large = len(self._view.others_up) > MANY
        due = self._renewals.due(watched, timeout_multiplier, next_beat, is_large)
        count, asks = self._in_turn(now)
        asked = self._least_known(count, asks) if count else []
        self._ping([node for node in due if node not in asked], now, is_fully_synced)
        self._ping(asked, now, is_fully_synced, asks)
        self._call_the_missing(now)

    @property
    def _asks(self) -> bool:
        """Whether this node needs to know if all other members have all their entries.

        It does before it hands over its slots, drains a tier or completes a rebalance. So does a
        member that is still receiving its entries: once the others are complete, it may serve even
        without room for all of its own.
        """
        me = self._view.me
        return self.hands_over or self._is_waiting_for_all or (me is not None and me.is_backfilling)

    def _in_turn(self, now: float) -> tuple[int, bool]:
        """Return how many extra members to ping in rotation, and whether they should ping back.

        These pings keep the estimates of the members' clocks fresh, and a ping back says whether
        its sender is fully synced. A grantor need not ask, because all members ping it anyway.
        """
        if self._asks and not self._grants.is_grantor:
            return MAX_ASKED if self.hands_over or self._is_waiting_for_all else 1, True
        # Without grants our list of grantors may be outdated, and any other member may know that.
        if now >= self._in_turn_at or self._lease.is_missing_grantors(now):
            self._in_turn_at = now + IN_TURN_S
            return 1, False
        return 0, False

    def _least_known(self, count: int, asks: bool) -> list[str]:
        """Return the ``count`` members that were pinged the longest ago.

        If this node ``asks`` for pings back, members that have not reported themselves fully synced
        come first.
        """
        fully_synced_in = self._sender.contact.fully_synced_in
        version = self._view.version
        pinged_at = self._renewals.pinged_at

        def rank(node: str) -> tuple[bool, float]:
            return asks and fully_synced_in.get(node) == version, pinged_at.get(node, -math.inf)

        others = (node for node in self._neighbours if asks or node not in self._grantors)
        return nsmallest(count, others, key=rank)

    def _call_the_missing(self, now: float) -> None:
        """Tell whoever listens at the address of a missing member which cluster expects it there.

        Such a node may run a cluster of its own, and would then never contact us
        (`control/identity.py`). That can happen if its data directory is empty or an old copy, or
        if the Raft voters were replaced by force without it.

        The lease-granting nodes contact the members that are down, removed or silent. A node whose
        lease is not being renewed contacts the lease-granting nodes, because none of them may be
        left to do so.
        """
        missing = [*self._out, *sorted(self.withheld)] if self._grants.is_grantor else []
        if self._lease.is_missing_grantors(now):
            missing += (node for node in self._view.grantors if node != self._settings.id)
        if len(missing) > MAX_CALLED:
            first = self._called % len(missing)
            missing = [*missing[first:], *missing[:first]][:MAX_CALLED]
            self._called += MAX_CALLED
        for node in dict.fromkeys(missing):
            self._send_info(node, now)

    def _send_info(self, node: str, now: float) -> None:
        """Send the description of this cluster (`info`) to a member's address.

        No particular node is expected there if the member was removed, or if its address dates from
        before this node moved.
        """
        if member := self._view.members.get(node):
            is_gone = member.state is NodeState.LEFT or member.incarnation in self._before_move
            info = self.info(now, expects="" if is_gone else node)
            self._outbox.append(ToPeer(node, Kind.PEER_CLUSTER, info, b"", 0))

    def info(self, now: float, expects: str = "") -> ClusterInfo:
        """Describe this node's cluster and the history of its map.

        The receiver uses this to detect a foreign cluster, a split brain or an outdated map
        (`info_received`).

        Args:
            now: Monotonic seconds.
            expects: The id of the member that should be at the receiver's address, if any.
        """
        mine = self._view.map
        is_member = bool(self._view.incarnation)
        return ClusterInfo(
            address=self._settings.address,
            founded=mine.founded,
            recovered_in=mine.recovered_in,
            recovery=mine.recovery,
            version=mine.version,
            voters_since=mine.voters_since,
            is_member=is_member,
            has_quorum=is_member and self._lease.has_quorum and now < self._lease.held_until,
            cluster=mine.cluster,
            expects=expects,
        )

    def _ping(
        self, nodes: list[str], now: float, is_fully_synced: bool, asks: bool = False
    ) -> None:
        """Ping these members, unless this process has not joined the cluster yet."""
        me = self._ownership.incarnation
        if not me:
            return
        self._lease.pinged(now)
        if not nodes:
            return
        self._sender.contact.expect(nodes, now)
        version = self._view.version
        ping = Ping(
            node=self._settings.id,
            incarnation=me,
            sent_ms=int(now * 1000),
            map_version=version,
            digest=self._view.map.digest,
            leaving=self.is_leaving,
            fully_synced=is_fully_synced,
            awaits=not self._grants.confirms,
            hands_over=self.hands_over,
            lacking=self._replica_state.missing,
            asks=asks,
            sole_parts=self._sole_parts,
            commit=self._sender.durable,
            has_suspended=self._has_suspended,
            progress=self._progress,
            keeps_last_copies=self._keeps_last_copies,
        )
        for node in nodes:
            self._outbox.append(ToPeer(node, Kind.PEER_PING, ping, b"", 0))
            self._renewals.pinged(node, now)

    def ping_back(self, node: str, now: float, is_fully_synced: bool) -> None:
        """Send the ping that a member has asked for."""
        if node in self._view.members:
            self._ping([node], now, is_fully_synced)

    def ping_not_sent(self, node: str) -> None:
        """Schedule another ping for the next heartbeat, because this one could not be sent."""
        self._renewals.pinged(node, -math.inf)

    # --- incoming -------------------------------------------------------------------------------

    def answer_ping(self, ping: Ping, now: float) -> Pong:
        """Answer a ping, with a lease if its sender may have one, and tell the failure detector.

        A sender whose incarnation is not in this node's map gets no lease, and the failure detector
        is not told of it.
        """
        member = self._view.members.get(ping.node)
        is_known = member is not None and member.incarnation == ping.incarnation
        lease_s = self._grant(member, now) if member is not None and is_known else 0.0
        self._heard(ping, now)
        # Only a node that hears from all members regularly may rely on `fully_synced`:
        # 1. A rare ping of B says that it is fully synced. Then B loses entries, under the same
        #    map.
        # 2. A minute later we are asked to stop, and would hand over before B is heard again.
        is_fully_synced = ping.fully_synced and (self._grants.is_grantor or self._asks)
        if is_known:
            report = PingReceived(
                node=ping.node,
                incarnation=ping.incarnation,
                at=now,
                map_version=ping.map_version,
                digest=ping.digest,
                leaving=ping.leaving,
                fully_synced=is_fully_synced,
                leased_until=now + lease_s,
                lacking=ping.lacking,
                sole_parts=ping.sole_parts,
                progress=ping.progress,
                keeps_last_copies=ping.keeps_last_copies,
            )
            self._outbox.append(ToControl(report))
            fully_synced_in = ping.map_version if is_fully_synced and not ping.leaving else 0
            self._sender.contact.ping_received(ping.node, fully_synced_in, ping.hands_over)
            self._sender.contact.note_commit(ping.node, ping.commit)
            self._sender.contact.has_suspended[ping.node] = ping.has_suspended
        return Pong(
            node=self._settings.id,
            incarnation=self._ownership.incarnation,
            sent_ms=ping.sent_ms,
            map_version=self._view.version,
            digest=self._view.map.digest,
            lease_ms=int(lease_s * 1000),
            awaits=not self._grants.confirms,
            founded=self._view.map.founded,
        )

    def _grant(self, member: Member, now: float) -> float:
        """Grant the member a lease if it may have one. Return its length in seconds, 0 for none."""
        may_grant = self.may_grant and self._grants.is_grantor
        if not may_grant or member.state is not NodeState.UP or member.id in self.withheld:
            return 0.0
        require(self._timeout_multiplier <= MAX_MULTIPLIER, "no grant exceeds the maximum lease")
        lease_s = self._settings.detector.lease_s * self._timeout_multiplier
        self._grants.granted(member, now + lease_s)
        return lease_s

    def _heard(self, message: Ping | Pong, now: float) -> None:
        """Process what a ping or pong says about the tier map that its sender has applied.

        The message may show that previous owners have stopped, so that new ones can serve. It may
        also show that the sender now replicates every write to this node, which can then recognize
        retries.
        """
        member = self._view.members.get(message.node)
        is_known = member is not None and member.incarnation == message.incarnation
        if is_known and self._replica_state.has_table_of(message.map_version):
            self._replica_state.dedup_window.message_from(message.node, now)
        self._grants.heard(message.node, message.incarnation, message.map_version, now)
        self._confirm(now)
        if not message.awaits and message.node in self._view.members:
            self._ownership.confirm(message.node, message.incarnation, message.map_version, now)

    def too_far(self) -> dict[str, int]:
        """Return the members whose round trip is too long for the leases, with that time in ms."""
        limit_s = FAR_SHARE * self._settings.detector.lease_s
        trips = self._round_trips.items()
        return {
            node: int(1000 * trip.smoothed_s) for node, trip in trips if trip.smoothed_s > limit_s
        }

    def pong_received(self, node: str, pong: Pong, clock_ms: int, now: float) -> None:
        """Handle the answer to a ping: extend the lease, and record that the member is alive.

        A pong from another cluster is ignored.

        Args:
            node: The member that was pinged.
            pong: Its answer.
            clock_ms: The member's clock when it answered.
            now: Monotonic seconds.
        """
        if are_different_clusters(pong.founded, self._view.map.founded):
            return
        if pong.map_version >= self._view.version + FORCED_RECONFIGURATION_GAP:
            # After a forced reconfiguration our id may have another address: nobody would tell us.
            self._send_info(node, now)
        elif self._view.map.recovered_in and pong.digest != self._view.map.digest:
            self._announce_recovery(node, now)
        trusted = node not in self.withheld
        sent_at = min(pong.sent_ms / 1000, now)  # a time in the future would extend the lease
        self._round_trips[node].measure(now - sent_at)
        # No member grants a longer lease than this.
        lease_s = min(pong.lease_ms / 1000, MAX_MULTIPLIER * self._settings.detector.lease_s)
        # A member that is no grantor grants nothing. Ping it as if it granted our usual lease.
        usual_s = self._settings.detector.lease_s * self._lease.timeout_multiplier
        self._renewals.granted(node, lease_s if node in self._grantors else usual_s)
        self._lease.pong(node, sent_at, lease_s, pong.map_version, now, trusted)
        if lease_s and node in self._grantors:
            self._timeout_multiplier_of[node] = round(lease_s / self._settings.detector.lease_s, 1)
            self.set_timeout_multiplier(self._timeout_multiplier)
        self._heard(pong, now)
        self._sender.contact.pong_received(node, now, pong.map_version)
        self._sender.contact.note_clock(node, pong.incarnation, clock_ms / 1000, sent_at, now)

    def _announce_recovery(self, node: str, now: float) -> None:
        """Tell a member with a different tier map that the Raft voters were replaced by force.

        Abandoned voters may come back with their old log, elect a leader in it, and never contact
        us.
        """
        if self._view.me is not None and self._view.me.votes:
            self._send_info(node, now)

    def info_received(self, other: ClusterInfo, member: str = "") -> None:
        """Compare another node's description of its cluster with this node's own.

        Tell the control worker if there is a split brain, if the node belongs to another cluster,
        or if its map is newer.

        Args:
            other: The other node's `info`.
            member: The member over whose link it came as an answer; empty if it came as a request.
        """
        ours = self._view.map
        mine = ours.history
        theirs = History(other.recovered_in, other.recovery, other.version)
        is_foreign = are_different_clusters(other.founded, ours.founded)
        # A node without a map may be meant for a new cluster: if it has another id, or no flags.
        is_meant = other.expects == self._settings.id and not self._settings.is_sole_voter()
        is_ours = not is_foreign and (bool(ours.founded) or is_meant)
        if is_ours and mine.must_resolve_split_brain(theirs):
            self._outbox.append(ToControl(SplitBrainDetected(mine.recovered_in, theirs.version)))
        elif is_ours and mine.gives_way_to(theirs):
            with suppress(ValueError):
                split(other.address)
                self._outbox.append(ToControl(SplitBrainLost(other.address, theirs.recovered_in)))
        elif is_foreign or (other.voters_since, other.version) > (ours.voters_since, ours.version):
            self._outbox.append(ToControl(ClusterHeard(other, member)))


def _is_missed(member: Member, tier_map: TierMap) -> bool:
    """Return whether to keep contacting the address of a member that is down or removed.

    A removed member is contacted only after a forced reconfiguration, because it may be one of the
    lost voters, and return with its old log.
    """
    is_removed = member.state is NodeState.LEFT
    return member.state is NodeState.DOWN or (is_removed and tier_map.recovered_in > 0)


def neighbours(node: str, others: list[str]) -> list[str]:
    """Order the other members so that pings and latency reports spread evenly over the cluster.

    The order is by how closely a member follows ``node`` on a circle of hashes. Every member is
    then among the first few of equally many others, and the shards of one machine are not all each
    other's neighbours, as they would be by name.
    """
    start = crc32(node.encode())
    return sorted(others, key=lambda other: (crc32(other.encode()) - start) % 2**32)


class HeartbeatSchedule:
    """The schedule of this node's heartbeats, which are half as frequent on an idle node.

    The node counts as idle after QUIET_S without a data request or a late heartbeat. Either of
    those restores the usual pace.

    - ``due``: the time of the next heartbeat.
    - ``hurried_at``: the time of the last data request or late heartbeat.
    """

    def __init__(self, settings: DetectorSettings, now: float) -> None:
        self._usual_s = settings.heartbeat_s
        self._quiet_s = settings.heartbeat_s * settings.rarest_beats
        self._interval_s = self._usual_s
        self.due = 0.0
        self.hurried_at = now

    def note_request(self, now: float) -> None:
        self.hurried_at = now

    def beat(self, now: float) -> None:
        """Note a heartbeat and schedule the next one."""
        if now > self.due + LATE_S:
            self.hurried_at = now
        self._interval_s = self._quiet_s if now > self.hurried_at + QUIET_S else self._usual_s
        self.due = now + self._interval_s

    def join(self, now: float) -> None:
        """Send the next heartbeat now if it is due soon, because a ping has woken this node up.

        Idle members thus fall into step, and wake up once for all messages. Busy ones never would,
        and would only ping twice as often, so this applies at the quiet pace only.
        """
        if self._interval_s > self._usual_s and now > self.due - self._interval_s / 2:
            self.due = now


class Renewals:
    """Chooses which members to ping at each heartbeat, so that leases are renewed in time.

    A lease four times the usual length is renewed a quarter as often, so the pings back off on a
    busy host. In a large cluster each grantor is pinged at most every second heartbeat, because it
    has to answer all members.
    """

    def __init__(self, settings: DetectorSettings) -> None:
        self._settings = settings
        self.pinged_at: dict[str, float] = {}
        self._factors: dict[str, int] = {}  # each member's last grant, in multiples of lease_s

    def keep(self, nodes: set[str]) -> None:
        """Forget the ping schedule of all members except ``nodes``.

        A restarted member must not be pinged at the slower pace of its previous incarnation.
        """
        self.pinged_at = {node: at for node, at in self.pinged_at.items() if node in nodes}
        self._factors = {node: factor for node, factor in self._factors.items() if node in nodes}

    def pinged(self, node: str, now: float) -> None:
        self.pinged_at[node] = now

    def granted(self, node: str, lease_s: float) -> None:
        """Record the length of the member's last grant, which sets the interval between pings."""
        self._factors[node] = int((lease_s + ROUNDED_S) / self._settings.lease_s)

    def due(
        self, nodes: list[str], timeout_multiplier: float, next_beat: float, is_large: bool
    ) -> list[str]:
        """Return the members whose ping cannot wait until ``next_beat``.

        Our own ``timeout_multiplier`` caps the interval, because we expect answers that often. The
        receiver counts the gaps between pings as silences, so they must stay well below its
        timeout, or its multiplier would never fall again.
        """
        quarter = self._settings.down_after_s / 4 / self._settings.heartbeat_s
        most = int(timeout_multiplier * min(1.0, quarter))
        least = self._settings.rarest_beats if is_large else 1
        return [node for node in nodes if next_beat > self._due_at(node, least, most)]

    def _due_at(self, node: str, least: int, most: int) -> float:
        """Return when the member needs its next ping.

        If its last grant was n times the usual lease, the interval is n heartbeats, limited to the
        range from ``least`` to ``most``.
        """
        factor = self._factors.get(node, 0)
        heartbeats = max(least, min(factor, most))
        if not factor or heartbeats == 1:
            return -math.inf
        return self.pinged_at.get(node, -math.inf) + (heartbeats + 0.5) * self._settings.heartbeat_s
