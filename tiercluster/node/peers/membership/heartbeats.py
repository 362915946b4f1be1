"""Sends and answers the pings that show which members are alive, and renew their leases to serve.

The grantors are the few members that monitor all others, and grant a lease in each answer (pong).

    A --Ping(its map, its clock)--> B       if B is a grantor, its failure detector hears A
    A <--Pong(its map, a grant)---- B       A's serving lease grows, and A has contact with B

A member regularly pings the grantors, and the members that it is waiting for. It pings all others
in turn, a few at a time, so that its cost does not grow with the cluster
(docs/design/leases.md#grantors).

A grantor's pings and pongs also confirm a map, which completes a new owner's lease handoff
(`grants`, `slots`). `heartbeat_schedule.py` says when the next heartbeat is, and whom to ping then.
Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections import defaultdict
from heapq import nsmallest
from itertools import islice
from typing import NamedTuple
from zlib import crc32

from tiercluster.cluster.protocol.messages import (
    Kind,
    Ping,
    Pong,
)
from tiercluster.cluster.protocol.round_trip import RoundTrip
from tiercluster.node.common.effects import Outbox, ToControl, ToPeer
from tiercluster.node.common.invariants import require
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import (
    PingReceived,
    ShardTurn,
)
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    AdminState,
    Member,
    NodeState,
    TierMap,
    are_different_clusters,
)

from .cluster_info import ClusterInfoExchange
from .grants import Grants
from .heartbeat_schedule import Renewals
from .serving_lease import ServingLease, grants_needed
from .slots import SlotOwnership
from .timeout_multiplier import MAX_MULTIPLIER, MAX_SMALL_CLUSTER_PEERS

# The most members that one heartbeat pings because this node waits to hear from them.
MAX_AWAITED_PER_BEAT = 16
# The most missing members that one heartbeat contacts. If there are more, they take turns.
MAX_MISSING_PER_BEAT = 16
ROTATION_INTERVAL_S = 1.0  # between two pings to members that nothing waits for: their clocks drift
MAX_ROUND_TRIP_SHARE = 0.25  # of a lease: with a longer round trip, one late answer ends the lease


class _Rotation(NamedTuple):
    """The extra pings of one heartbeat, which go to all members in rotation.

    Attributes:
        members: The members to ping.
        wants_ping_back: Whether they should ping back, to say if they have all their entries.
    """

    members: list[str]
    wants_ping_back: bool


class Heartbeats:
    """Sends and answers pings. On a grantor, it also grants serving leases.

    The contents of pings and pongs are passed to the lease, the slot ownership and the control
    worker.

    - ``suspected_members``: members that get no grant, because the failure detector suspects them.
    - ``may_grant``: False until this node has joined and caught up with the map.
    - ``is_control_hung``: no pings are sent, so that the lease ends and the others take over.
    - ``are_extra_pings_due``: `send_extra_pings` is due at the end of this turn.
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
        self.cluster_info = ClusterInfoExchange(settings, view, outbox, lease)

        # Whom to ping, from the current tier map.
        self._grantors: list[str] = []  # the running members that renew this node's lease
        self._out_of_sync: list[str] = []  # replicas that have missed writes of this node
        self._neighbours: list[str] = []  # all other running members, the nearest first
        self._absent_members: list[str] = []  # members that are down, but may come back
        self._next_missing_index = 0  # members that do not answer are contacted in turns
        self._is_leading_planned_work = False  # a drain or a rebalance

        # Pings outside the regular ones.
        self.are_extra_pings_due = False
        self._must_ping_all = False  # whether they go to all members, or only to the grantors
        self._next_rotation_at = now + ROTATION_INTERVAL_S

        # Timeouts and leases are lengthened by a multiplier when the host is busy.
        self._round_trips = defaultdict[str, RoundTrip](RoundTrip)
        self._timeout_multiplier = 1.0
        self._timeout_multiplier_of: dict[str, float] = {}  # by grantor, from its last grant

        # Reasons to withhold leases and pings, as told by the node's control thread.
        self.suspected_members: frozenset[str] = frozenset()
        self.may_grant = False
        self.is_control_hung = False

        # What each ping reports about this node.
        self.is_leaving = False  # It has stopped serving.
        self.hands_over = False  # It wants to stop, once the others have its entries.
        self._sole_parts = 0  # how many of its values may have no other copy
        self._progress = 0  # a counter that rises while it is copying entries
        self._keeps_last_copies = False  # It is stopping with values that no peer had room for.
        self._has_suspended = False  # It has hidden entries that it may be able to restore.

    def withhold(self, nodes: frozenset[str], *, may_grant: bool) -> None:
        """Grant no leases to these members from now on, and none at all unless ``may_grant``."""
        self.suspected_members = nodes
        self.may_grant = may_grant

    def note_control(self, *, is_hung: bool) -> None:
        """Send no pings while the control thread hangs."""
        self.is_control_hung = is_hung

    def hand_over(self) -> None:
        """Say in each ping that this node wants to stop."""
        self.hands_over = True

    def leave(self) -> None:
        """Say in each ping that this node has stopped serving, if others are to take over."""
        self.is_leaving = not self._view.map.is_stopped

    def report(self, report: ShardTurn, *, has_suspended: bool) -> None:
        """Say in each ping how far this node's copying is, and what only its disk may have."""
        self._sole_parts = report.sole_parts
        self._progress = report.progress
        self._keeps_last_copies = report.keeps_last_copies
        self._has_suspended = has_suspended

    def update_members(self, now: float) -> None:
        """Update whom to ping, and who must renew this node's lease, for a new tier map.

        A few members, the grantors, renew the leases of all others. They also tell a slot's new
        owner when the old owner has stopped serving, which is called confirming the map.
        """
        view = self._view

        # Find the members that have joined, or joined again, since the previous tier map.
        old_incarnations = {member.id: member.incarnation for member in view.previous.members}
        rejoined = [
            member
            for member in view.map.members
            if member.incarnation != old_incarnations.get(member.id)
        ]

        # Recompute the lists of members that this node contacts.
        own_id = self._settings.id
        self._grantors = [node for node in view.others_up if node in view.lease_grantors]
        self._out_of_sync = [
            node for node in view.others_up if own_id in view.members[node].out_of_sync
        ]
        self._absent_members = [
            member.id
            for member in view.map.members
            if member.id != own_id and _is_worth_contacting(member, view.map)
        ]
        self._neighbours = neighbours(own_id, view.others_up)
        self._is_leading_planned_work = self._leads_planned_work()
        self.cluster_info.use_map()

        # Drop the timings that were recorded for members which have left or restarted.
        present_ids = {member.id for member in view.map.present}
        for node in self._round_trips.keys() - present_ids:
            del self._round_trips[node]

        self._timeout_multiplier_of = {
            node: multiplier
            for node, multiplier in self._timeout_multiplier_of.items()
            if node in self._grantors
        }

        rejoined_ids = {member.id for member in rejoined}
        self._renewals.forget_all_except(set(view.others_up) - rejoined_ids)

        # A member that has rejoined has forgotten the leases that it granted, so they are void.
        for member in rejoined:
            self._lease.joined(member.id, member.since_version)
        needed_count = self._count_grants_needed()
        self._lease.use_map(view.version, self._grantors, needed_count, now, view.map.is_on_etcd)

        # If this node is a grantor itself, it may be able to confirm the new map at once.
        self._grants.use_map(now)
        self._confirm_map_if_safe(now)

        # The grantors may be waiting to hear that we have applied the new map.
        have_slots_moved = view.map.ring_version != view.previous.ring_version
        has_grantor_rejoined = any(member.id in self._grantors for member in rejoined)
        if have_slots_moved or view.has_new_grantors or has_grantor_rejoined:
            self.are_extra_pings_due = True  # Do not make them wait for the next heartbeat.

    def _count_grants_needed(self) -> int:
        """Return how many other nodes must grant this node's lease before it may serve."""
        grantors = self._view.lease_grantors
        if self._settings.joins_through and not self._view.map.voters:
            # None of the voters has joined yet, so require more grants than there can be.
            return len(grantors) + 1

        return grants_needed(len(grantors), is_grantor=self._settings.id in grantors)

    def _leads_planned_work(self) -> bool:
        """Return whether this node is in charge of a drain or a rebalance.

        Both give up copies of entries. So the node in charge must first hear from all other members
        that they have their copies.
        """
        me = self._view.me
        if me is None or not me.serves:
            return False

        if any(record.admin is AdminState.DRAINING for record in me.tiers):
            return True

        # The first serving member is in charge of a rebalance.
        tier_map = self._view.map
        is_rebalancing = bool(tier_map.old_ring)
        return is_rebalancing and tier_map.serving[0] is me

    def set_timeout_multiplier(self, factor: float) -> None:
        """Set the factor by which timeouts and granted leases are lengthened on a busy host.

        Only the grantors receive enough pings to measure the delays. Any other node therefore uses
        the largest of its own factor and theirs for its lease.
        """
        self._timeout_multiplier = factor

        factors = [factor]
        if not self._grants.is_grantor:
            factors.extend(self._timeout_multiplier_of.values())
        self._lease.use_timeout_multiplier(max(factors))

    def reportable_members(self, now: float) -> frozenset[str]:
        """Return the suspected members that may be reported as unreachable.

        A member is left out if it may hold a lease unknown to the control worker. Otherwise it
        could be voted out while it still serves.
        """
        return frozenset(
            node
            for node in self.suspected_members
            if not self._grants.may_have_unknown_lease(node, now)
        )

    def _confirm_map_if_safe(self, now: float) -> None:
        """As a grantor, confirm the tier map once no previous owner can still be serving.

        This node's `SlotOwnership` is told at once, and the other members with the next pings.
        """
        if self._grants.confirm_if_safe():
            self.are_extra_pings_due = True
            self._must_ping_all = True

        if self._grants.is_map_confirmed:
            view = self._view
            self._ownership.confirm(view.node, view.incarnation, view.version, now)

    # --- outgoing -------------------------------------------------------------------------------

    def ping_all(self, now: float, is_fully_synced: bool = False) -> None:
        """Ping all UP members now, so that they learn of this node's handover or exit at once."""
        self._ping(self._view.others_up, now, is_fully_synced)

    def send_extra_pings(self, now: float, is_fully_synced: bool) -> None:
        """Send extra pings between heartbeats, so that new slot owners can start serving sooner.

        The pings tell the grantors that this node has applied the new tier map. If this node is a
        grantor and has just confirmed that map, they tell all members so.
        """
        recipients = self._view.others_up if self._must_ping_all else self._grantors
        self._ping(recipients, now, is_fully_synced)

        self.are_extra_pings_due = False
        self._must_ping_all = False

    def ping_due(self, now: float, next_beat: float, is_fully_synced: bool) -> None:
        """Send the pings of one heartbeat.

        They go to the nodes that must soon renew this node's lease, and to members that this node
        is waiting for. A few other members are pinged in rotation.

        Args:
            now: Monotonic seconds.
            next_beat: The time of the next heartbeat. Pings that can wait until then are not sent.
            is_fully_synced: Whether this node has all entries of its slots.
        """
        self._grants.tick(now)
        self._confirm_map_if_safe(now)

        due_members = self._renewals.members_due_for_ping(
            self._members_to_watch(now),
            self._lease.timeout_multiplier,
            next_beat,
            is_large=len(self._view.others_up) > MAX_SMALL_CLUSTER_PEERS,
        )
        rotation = self._choose_rotation(now)

        regular_members = [node for node in due_members if node not in rotation.members]
        self._ping(regular_members, now, is_fully_synced)
        self._ping(rotation.members, now, is_fully_synced, wants_ping_back=rotation.wants_ping_back)
        self._contact_missing_members(now)

    def _members_to_watch(self, now: float) -> list[str]:
        """Return the members to ping regularly.

        These are the grantors, which renew this node's lease, and the members from which this node
        is waiting to hear.
        """
        heartbeat_s = self._settings.detector.heartbeat_s * self._lease.timeout_multiplier
        late_replicas = self._sender.late_replicas(now - heartbeat_s)
        members = [
            *self._grantors,
            *self._out_of_sync,  # replicas that have missed writes
            *late_replicas,  # replicas that are slow to confirm writes
            *self._grants.awaited_members,  # members that have not applied the newest tier map
        ]

        # A member that seems dead may be starting, and must learn that the cluster is running.
        if self.suspected_members:
            members.extend(sorted(self.suspected_members.intersection(self._view.others_up)))

        # A new replica knows that it gets all writes of a slot only once it has heard from the
        # owner. An idle owner sends nothing by itself, so ask it.
        owners_not_heard_from = self._replica_state.dedup_window.unheard_slots_by_owner()
        members.extend(islice(owners_not_heard_from, MAX_AWAITED_PER_BEAT))

        return self._sender.contact.update_watched_members(members)

    @property
    def _waits_for_others_to_sync(self) -> bool:
        """Whether this node needs to know if all other members have all their entries.

        It does before it hands over its slots, drains a tier or completes a rebalance. So does a
        member that is still receiving its entries: once the others are complete, it may serve even
        without room for all of its own.
        """
        me = self._view.me
        is_backfilling = me is not None and me.is_backfilling
        return self.hands_over or self._is_leading_planned_work or is_backfilling

    def _choose_rotation(self, now: float) -> _Rotation:
        """Choose the extra members to ping at this heartbeat, so that all are pinged in turn.

        Regular pings go mainly to the grantors. The other members need a ping now and then, to keep
        the estimates of their clocks fresh.
        """
        # A member reports in its own pings whether it has all its entries, but it pings mainly
        # the grantors. So any other node that needs these reports has to ask for a ping back.
        must_ask_for_pings = self._waits_for_others_to_sync and not self._grants.is_grantor
        if must_ask_for_pings:
            is_urgent = self.hands_over or self._is_leading_planned_work
            count = MAX_AWAITED_PER_BEAT if is_urgent else 1
            return _Rotation(self._members_to_ask_for_sync(count), wants_ping_back=True)

        # If too few grantors answer, ping an extra member at every heartbeat: any member may have a
        # newer tier map, with other grantors.
        is_due = now >= self._next_rotation_at or self._lease.is_missing_grantors(now)
        if not is_due:
            return _Rotation(members=[], wants_ping_back=False)

        self._next_rotation_at = now + ROTATION_INTERVAL_S
        candidates = [node for node in self._neighbours if node not in self._grantors]
        least_recently_pinged = nsmallest(1, candidates, key=self._last_pinged_at)
        return _Rotation(least_recently_pinged, wants_ping_back=False)

    def _members_to_ask_for_sync(self, count: int) -> list[str]:
        """Choose ``count`` members to ask whether they have all their entries (are fully synced).

        Members that have not said so under the current tier map come first. Among equals, the
        member that was pinged the longest ago comes first.
        """
        synced_version_by_member = self._sender.contact.fully_synced_version

        def priority(node: str) -> tuple[bool, float]:
            is_known_to_be_synced = synced_version_by_member.get(node) == self._view.version
            return is_known_to_be_synced, self._last_pinged_at(node)

        return nsmallest(count, self._neighbours, key=priority)

    def _last_pinged_at(self, node: str) -> float:
        return self._renewals.pinged_at.get(node, -math.inf)

    def _contact_missing_members(self, now: float) -> None:
        """Send a description of this cluster to the addresses of members that do not answer.

        A missing member may be running a cluster of its own, and would then never contact us. That
        can happen if its data directory was emptied or restored from an old copy, or if an operator
        has recovered our cluster by force without it.
        """
        missing: list[str] = []
        # This is normally the job of the grantors, the few nodes that monitor all others.
        if self._grants.is_grantor:
            missing += self._absent_members
            missing += sorted(self.suspected_members)

        # If the grantors themselves do not answer, this node has to contact them.
        if self._lease.is_missing_grantors(now):
            missing += [node for node in self._view.lease_grantors if node != self._settings.id]

        # If too many are missing, they take turns.
        if len(missing) > MAX_MISSING_PER_BEAT:
            start = self._next_missing_index % len(missing)
            self._next_missing_index += MAX_MISSING_PER_BEAT
            rotated = missing[start:] + missing[:start]
            missing = rotated[:MAX_MISSING_PER_BEAT]

        for node in dict.fromkeys(missing):  # without duplicates
            self.cluster_info.send(node, now)

    def _ping(
        self, nodes: list[str], now: float, is_fully_synced: bool, wants_ping_back: bool = False
    ) -> None:
        """Ping these members, unless this process has not joined the cluster yet."""
        has_joined = bool(self._ownership.incarnation)
        if not has_joined or self.is_control_hung:
            return

        # Even with nobody to ping, this shows that our own heartbeat is not late.
        self._lease.pinged(now)
        if not nodes:
            return

        self._sender.contact.start_silence_timers(nodes, now)
        ping = Ping(
            node=self._settings.id,
            incarnation=self._ownership.incarnation,
            sent_ms=int(now * 1000),
            map_version=self._view.version,
            digest=self._view.map.digest,
            leaving=self.is_leaving,
            fully_synced=is_fully_synced,
            withholds_confirmation=not self._grants.is_map_confirmed,
            hands_over=self.hands_over,
            lacking=self._replica_state.incomplete_slot_count,
            wants_ping_back=wants_ping_back,
            sole_parts=self._sole_parts,
            commit=self._sender.last_durable_commit,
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
        member = self._known_sender(ping)
        lease_s = self._grant_lease(member, now) if member is not None else 0.0

        self._note_peer_map(ping, now)
        if member is not None:
            self._record_ping(ping, now, leased_until=now + lease_s)

        return Pong(
            node=self._settings.id,
            incarnation=self._ownership.incarnation,
            sent_ms=ping.sent_ms,
            map_version=self._view.version,
            digest=self._view.map.digest,
            lease_ms=int(lease_s * 1000),
            withholds_confirmation=not self._grants.is_map_confirmed,
            cluster_id=self._view.map.cluster_id,
        )

    def _known_sender(self, message: Ping | Pong) -> Member | None:
        """Return the member that sent a message; None if our map does not have its incarnation."""
        member = self._view.members.get(message.node)
        if member is None or member.incarnation != message.incarnation:
            return None
        return member

    def _record_ping(self, ping: Ping, now: float, *, leased_until: float) -> None:
        """Pass the contents of a member's ping to the failure detector and to replication.

        ``leased_until`` is the end of the lease that this node has just granted to the member.
        """
        # The sender may report that it has all its entries. Record that only if more pings will
        # keep the report up to date: all members ping a grantor, and a node that is waiting for
        # such reports asks the members to ping it.
        is_pinged_regularly = self._grants.is_grantor or self._waits_for_others_to_sync
        is_fully_synced = ping.fully_synced and is_pinged_regularly

        report = PingReceived(
            node=ping.node,
            incarnation=ping.incarnation,
            at=now,
            map_version=ping.map_version,
            digest=ping.digest,
            leaving=ping.leaving,
            fully_synced=is_fully_synced,
            leased_until=leased_until,
            lacking=ping.lacking,
            sole_parts=ping.sole_parts,
            progress=ping.progress,
            keeps_last_copies=ping.keeps_last_copies,
        )
        self._outbox.append(ToControl(report))

        # A member's copies can be relied on if it has all its entries, and is not about to stop.
        can_be_relied_on = is_fully_synced and not ping.leaving
        fully_synced_version = ping.map_version if can_be_relied_on else 0  # 0 for no map

        contact = self._sender.contact
        contact.ping_received(ping.node, fully_synced_version, ping.hands_over)
        contact.note_commit(ping.node, ping.commit)
        contact.has_suspended[ping.node] = ping.has_suspended

    def _grant_lease(self, member: Member, now: float) -> float:
        """Grant the member a lease if it may have one. Return its length in seconds, 0 for none."""
        if not (self.may_grant and self._grants.is_grantor):
            return 0.0

        is_suspected = member.id in self.suspected_members
        if member.state is not NodeState.UP or is_suspected:
            return 0.0

        require(self._timeout_multiplier <= MAX_MULTIPLIER, "no grant exceeds the maximum lease")
        lease_s = self._settings.detector.lease_s * self._timeout_multiplier
        self._grants.record_grant(member, until=now + lease_s)
        return lease_s

    def _note_peer_map(self, message: Ping | Pong, now: float) -> None:
        """Record which version of the tier map the sender of a ping or pong has applied.

        Nodes apply a new map at different times, so this node may have been waiting for the sender
        to catch up, for three reasons.
        """
        # 1. Once the sender has the same replicas in its map, it sends us all its writes. From then
        #    on, we can recognize retries of those writes.
        is_known = self._known_sender(message) is not None
        if is_known and self._replica_state.has_same_holders_as(message.map_version):
            self._replica_state.dedup_window.note_message_from(message.node, now)

        # 2. If we grant leases, we must tell new owners when all old owners have applied the map.
        self._grants.note_applied_map(message.node, message.incarnation, message.map_version, now)
        self._confirm_map_if_safe(now)

        # 3. If the sender grants leases, it may be confirming that all old owners have applied the
        #    map. We need that confirmation before we serve the slots that we have gained.
        confirms_map = not message.withholds_confirmation
        if confirms_map and message.node in self._view.members:
            self._ownership.confirm(message.node, message.incarnation, message.map_version, now)

    def slow_round_trips_ms(self) -> dict[str, int]:
        """Return the members whose round trip is too long for the leases, with that time in ms."""
        limit_s = MAX_ROUND_TRIP_SHARE * self._settings.detector.lease_s
        return {
            node: int(1000 * round_trip.smoothed_s)
            for node, round_trip in self._round_trips.items()
            if round_trip.smoothed_s > limit_s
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
        if are_different_clusters(pong.cluster_id, self._view.map.cluster_id):
            return

        self.cluster_info.check_for_forced_reconfiguration(node, pong, now)

        sent_at = min(pong.sent_ms / 1000, now)  # A time in the future would extend the lease.
        self._round_trips[node].measure(now - sent_at)
        self._use_grant(node, pong, sent_at, now)
        self._note_peer_map(pong, now)

        contact = self._sender.contact
        contact.pong_received(node, now, pong.map_version)
        contact.note_clock(node, pong.incarnation, clock_ms / 1000, sent_at, now)

    def _use_grant(self, node: str, pong: Pong, sent_at: float, now: float) -> None:
        """Extend this node's lease by the time that a pong grants, and pace the next pings.

        Only a few nodes, the grantors, renew leases. The longer a grant is, the less often its
        grantor needs to be pinged. The grant counts from ``sent_at``, when the ping was sent.
        """
        usual_lease_s = self._settings.detector.lease_s
        granted_s = min(pong.lease_ms / 1000, MAX_MULTIPLIER * usual_lease_s)
        is_trusted = node not in self.suspected_members
        self._lease.pong(node, sent_at, granted_s, pong.map_version, now, is_trusted)

        if node not in self._grantors:
            # This member grants nothing. Ping it as often as if it granted our current lease.
            self._renewals.record_grant(node, usual_lease_s * self._lease.timeout_multiplier)
            return

        self._renewals.record_grant(node, granted_s)
        if granted_s != 0:
            # A grantor on a busy host lengthens its grants and timeouts. Lengthen ours to match.
            self._timeout_multiplier_of[node] = round(granted_s / usual_lease_s, 1)
            # Our own multiplier is unchanged, but setting it also takes in those of the grantors.
            self.set_timeout_multiplier(self._timeout_multiplier)


def _is_worth_contacting(member: Member, tier_map: TierMap) -> bool:
    """Return whether to keep contacting the address of a member that is down or removed.

    A removed member is contacted only after a forced reconfiguration, because it may be one of the
    lost voters, and return with its old log.
    """
    if member.state is NodeState.LEFT:
        return tier_map.recovery_version > 0
    return member.state is NodeState.DOWN


def neighbours(node: str, others: list[str]) -> list[str]:
    """Order the other members so that pings and latency reports spread evenly over the cluster.

    All ids are hashed onto a circle, and the members that follow ``node`` most closely come first.
    Sorting by name instead would make the nodes of one machine each other's neighbours.
    """
    own_position = crc32(node.encode())

    def distance(other: str) -> int:
        return (crc32(other.encode()) - own_position) % 2**32

    return sorted(others, key=distance)
