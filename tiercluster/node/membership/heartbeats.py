"""The pings that members exchange, and everything that travels with them. Pure.

    A --Ping(its map, its clock)--> B       B's failure detector hears A
    A <--Pong(its map, a grant)---- B       A's serving lease grows, and A has contact with B

Both messages confirm a map, which lets a new owner's slots settle (`slots`). `Heartbeats` sends and
answers them. `Pulse` says when the next heartbeat is, `Renewals` who is pinged at it, and `Grants`
how long a lease this node grants. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from contextlib import suppress

from tiercluster.addresses import split
from tiercluster.cluster.protocol.messages import (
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
from tiercluster.node.effects import Outbox, ToControl, ToPeer
from tiercluster.node.latency import Pace
from tiercluster.node.map_view import MapView
from tiercluster.node.messages import Overruled, PeerLatency, PingReceived, RivalMet, ShardStats
from tiercluster.node.replication.replica_state import ReplicaState
from tiercluster.node.replication.sender import ReplicationSender
from tiercluster.node.settings import DetectorSettings, NodeSettings
from tiercluster.tiermap import TIERS, History, NodeState, Tier, are_strangers
from tiercluster.tiermap.types import LEAP

from .patience import LONGEST, MANY
from .serving_lease import ServingLease
from .slots import SlotOwnership

MOST_LONG_MS = 600_000  # that another member is believed; far above any lease
QUIET_S = 5.0
ROUNDED_S = 0.001  # leases travel as whole milliseconds
LATE_S = 0.05  # a heartbeat this late means a busy host, which ends the quiet pace


class Heartbeats:
    """Pings the other members and grants them leases. Their messages update the lease, the slot
    ownership and the control worker. ``withheld``: members that get no grant; if ``may_grant`` is
    False, none does."""

    def __init__(
        self,
        settings: NodeSettings,
        view: MapView,
        outbox: Outbox,
        lease: ServingLease,
        ownership: SlotOwnership,
        sender: ReplicationSender,
        replica_state: ReplicaState,
    ) -> None:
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
        self.may_grant = False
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

    def set_patience(self, factor: float) -> None:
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

    def broadcast(self, kind: Kind, fields: Fields) -> None:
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
                    self._announce_recovery(member.id)

    def _announce_recovery(self, node: str) -> None:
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
        ping = Ping(
            self._settings.id,
            me,
            int(now * 1000),
            version,
            self._view.map.digest,
            self.is_leaving,
            is_whole,
            self._long_ms(now),
            self.hands_over,
            self._replica_state.missing,
        )
        for node in nodes:
            self._outbox.append(ToPeer(node, Kind.PEER_PING, ping, b"", 0))
            self._renewals.pinged(node, now)

    def ping_not_sent(self, node: str) -> None:
        """The link did not take a ping: try again with the next heartbeat."""
        self._renewals.pinged(node, -math.inf)

    def send_latencies(self, stats: ShardStats) -> None:
        """Send our tiers' latencies to the other members, for comparison with theirs."""
        me = self._ownership.incarnation
        for paced in latency_messages(
            self._settings.id, me, stats, self._settings.slowness.samples
        ):
            self.broadcast(Kind.PEER_PACE, paced)

    # --- incoming -------------------------------------------------------------------------------

    def answer_ping(self, ping: Ping, now: float) -> Pong:
        member = self._view.map.member(ping.node)
        is_known = member is not None and member.incarnation == ping.incarnation
        is_up = member is not None and is_known and member.state is NodeState.UP
        is_granted = is_up and self.may_grant and ping.node not in self.withheld
        lease_s = self._grants.lease_s(self._view.others_up) if is_granted else 0.0
        self._grants.announced(ping.long_ms, now)
        long_ms = self._long_ms(now)
        if is_known:
            report = PingReceived(
                ping.node,
                ping.incarnation,
                now,
                ping.map_version,
                ping.digest,
                ping.leaving,
                ping.whole,
                now + lease_s,
                ping.lacking,
                ping.hands_over,
            )
            self._outbox.append(ToControl(report))
            whole_in = ping.map_version if ping.whole and not ping.leaving else 0
            self._sender.contact.ping_received(ping.node, whole_in, ping.hands_over)
            self._ownership.confirm(ping.node, ping.incarnation, ping.map_version, now)
        return Pong(
            self._settings.id,
            self._ownership.incarnation,
            ping.sent_ms,
            self._view.version,
            self._view.map.digest,
            int(lease_s * 1000),
            long_ms,
            self._view.map.founded,
        )

    def pong_received(self, node: str, pong: Pong, clock_ms: int, now: float) -> None:
        if are_strangers(pong.founded, self._view.map.founded):
            return
        if pong.map_version >= self._view.version + LEAP:
            # After a recovery our id may have another address, so nobody would tell us.
            self._outbox.append(ToPeer(node, Kind.PEER_RECOVERED, self.history(), b"", 0))
        elif self._view.map.recovered_in and pong.digest != self._view.map.digest:
            self._announce_recovery(node)
        trusted = node not in self.withheld
        sent_at = min(pong.sent_ms / 1000, now)  # a time in the future would extend the lease
        self._grants.answered(node, sent_at)
        self._grants.announced(pong.long_ms, now)
        self._long_ms(now)
        # No member grants a longer lease than this.
        lease_s = min(pong.lease_ms / 1000, LONGEST * self._settings.detector.lease_s)
        self._renewals.granted(node, lease_s)
        self._lease.pong(node, sent_at, lease_s, pong.map_version, now, trusted)
        self._ownership.confirm(node, pong.incarnation, pong.map_version, now)
        self._sender.contact.pong_received(node, now, pong.map_version)
        if self._sender.is_suspended and pong.digest == self._view.map.digest:
            self._sender.resume_to(node, pong.incarnation, now)
        self._sender.contact.note_clock(node, pong.incarnation, clock_ms / 1000, sent_at, now)

    def compare_history(self, other: Recovered) -> None:
        """Tell control if our history has to give way to that one, or to overrule it."""
        if are_strangers(other.founded, self._view.map.founded):
            return
        mine = self._view.map.history
        theirs = History(other.recovered_in, other.recovery, other.version)
        if mine.must_overrule(theirs):
            self._outbox.append(ToControl(RivalMet(mine.recovered_in, theirs.version)))
        elif mine.gives_way_to(theirs):
            with suppress(ValueError):
                split(other.address)
                self._outbox.append(ToControl(Overruled(other.address, theirs.recovered_in)))

    def latency_received(self, paced: Paced) -> tuple[Status, Result]:
        """Forward a peer's latency report to control, unless it is invalid."""
        try:
            self._outbox.append(ToControl(latency_report(paced)))
        except ValueError as error:
            return Status.BAD_REQUEST, Refusal(str(error))
        return Status.OK, Ack()


class Grants:
    """The length of the serving leases that this node grants: longer on a busy host.

        usual --patience rises, and every member that is UP knows--> long --it falls--> usual

    ``patience``: how much longer than usual this node waits for others, as a factor.
    ``long_until``: when every longer lease, of any member, has ended, in monotonic seconds."""

    def __init__(self, settings: DetectorSettings) -> None:
        self._usual_s = settings.lease_s
        self._announcing_since = 0.0  # that leases may be longer; 0: not announcing
        self._informed: set[str] = set()
        self.patience = 1.0
        self.long_until = 0.0

    def long_ms(self, now: float) -> int:
        """For how long longer leases may exist; sent with each ping and each answer to one."""
        if self.patience > 1.0:
            self._announcing_since = self._announcing_since or now
            self.long_until = max(self.long_until, now + LONGEST * self._usual_s)
        elif now > self.long_until:
            self._announcing_since = 0.0
            self._informed.clear()
        return max(0, int((self.long_until - now) * 1000) + 1) if self.long_until > now else 0

    def announced(self, long_ms: int, now: float) -> None:
        """Record the `long_ms` that another member has sent."""
        self.long_until = max(self.long_until, now + min(long_ms, MOST_LONG_MS) / 1000)

    def answered(self, node: str, sent_at: float) -> None:
        """Note that the node has received our ping of that time."""
        if self._announcing_since and sent_at >= self._announcing_since:
            self._informed.add(node)

    def use_members(self, others: Collection[str], joined: Collection[str]) -> None:
        """``others``: the other members that are UP; ``joined``: those with a new incarnation."""
        self._informed.intersection_update(others)
        self._informed.difference_update(joined)

    def lease_s(self, others: Collection[str]) -> float:
        """The length of a lease granted now."""
        # If we granted a long lease before every other member knew that there are such:
        # 1. We grant A eight times the usual lease.
        # 2. A is removed by force. B takes over, and cannot tell when A's lease ends.
        # 3. B waits out the usual length (`SlotOwnership`), and then serves beside A.
        are_all_informed = self.patience > 1.0 and self._informed.issuperset(others)
        return self._usual_s * (self.patience if are_all_informed else 1.0)


def _rarest(settings: DetectorSettings) -> int:
    """Every second heartbeat is enough for a ping if a lease survives one late ping."""
    return 2 if 4 * settings.heartbeat_s <= settings.lease_s else 1


class Pulse:
    """When this node's heartbeats are: half as often while nobody asks it for data.

        HURRIED --neither for QUIET_S--> QUIET --a data request, or a late heartbeat--> HURRIED

    ``due``: the next heartbeat; ``hurried_at``: the last data request or late heartbeat."""

    def __init__(self, settings: DetectorSettings, now: float) -> None:
        self._usual_s = settings.heartbeat_s
        self._quiet_s = settings.heartbeat_s * _rarest(settings)
        self._interval_s = self._usual_s
        self.due = 0.0
        self.hurried_at = now

    def beat(self, now: float) -> None:
        """Note a heartbeat and schedule the next one."""
        if now > self.due + LATE_S:
            self.hurried_at = now
        self._interval_s = self._quiet_s if now > self.hurried_at + QUIET_S else self._usual_s
        self.due = now + self._interval_s

    def join(self, now: float) -> None:
        """Another member pings: ping now too if our heartbeat is due soon. Members that ping at the
        same time wake up once for all messages of the others. Only while quiet: on a busy host they
        never fall into step, and would all ping twice as often."""
        if self._interval_s > self._usual_s and now > self.due - self._interval_s / 2:
            self.due = now


class Renewals:
    """Chooses the members to ping at each heartbeat. A lease four times the usual length is renewed
    a quarter as often, so the pings, quadratic in the number of members, back off on a busy host.
    With more than MANY peers, each is pinged at most every second heartbeat: a majority grants even
    if some pings are late."""

    def __init__(self, settings: DetectorSettings) -> None:
        self._settings = settings
        self._pinged_at: dict[str, float] = {}
        self._factors: dict[str, int] = {}  # each member's last grant, in multiples of lease_s

    def keep(self, nodes: set[str]) -> None:
        """Forget all other members."""
        self._pinged_at = {node: at for node, at in self._pinged_at.items() if node in nodes}
        self._factors = {node: factor for node, factor in self._factors.items() if node in nodes}

    def pinged(self, node: str, now: float) -> None:
        self._pinged_at[node] = now

    def granted(self, node: str, lease_s: float) -> None:
        self._factors[node] = int((lease_s + ROUNDED_S) / self._settings.lease_s)

    def due(self, nodes: list[str], patience: float, next_beat: float) -> list[str]:
        """The members that cannot wait for the next heartbeat. Our own ``patience`` also caps the
        interval, because we expect answers that often. Gaps between pings count as silences, so
        they must stay well below the timeout, or patience would never fall again."""
        quarter = self._settings.down_after_s / 4 / self._settings.heartbeat_s
        most = int(patience * min(1.0, quarter))
        least = _rarest(self._settings) if len(nodes) > MANY else 1
        return [node for node in nodes if next_beat > self._due_at(node, least, most)]

    def _due_at(self, node: str, least: int, most: int) -> float:
        factor = self._factors.get(node, 0)
        heartbeats = max(least, min(factor, most))
        if not factor or heartbeats == 1:
            return -math.inf
        return (
            self._pinged_at.get(node, -math.inf) + (heartbeats + 0.5) * self._settings.heartbeat_s
        )


def latency_messages(node: str, incarnation: str, stats: ShardStats, samples: int) -> list[Paced]:
    """One message for each tier with at least ``samples`` operations: an idle cluster is quiet."""
    return [
        Paced(
            node,
            incarnation,
            str(tier),
            int(read.p95_s * 1e6),
            read.operations,
            int(write.p95_s * 1e6),
            write.operations,
        )
        for tier, (read, write) in zip(TIERS, stats.paces, strict=True)
        if max(read.operations, write.operations) >= samples
    ]


def latency_report(paced: Paced) -> PeerLatency:
    """Decode a peer's message; ValueError if its tier is invalid."""
    read, write = Pace(paced.read_us / 1e6, paced.reads), Pace(paced.write_us / 1e6, paced.writes)
    return PeerLatency(paced.node, paced.incarnation, Tier(paced.tier), (read, write))
