"""Finds the members whose pings have stopped, and reports them as unreachable. Pure.

Only grantors, the nodes that grant the leases which members need to serve, watch other members.

    HEARD --silent for almost the timeout--> WITHHELD --for the whole timeout--> REPORTED
    HEARD --its ping says that it leaves--> STOPPED
    WITHHELD --a ping--> HEARD
    REPORTED --a ping, our report's outcome is known, our withdrawal is applied--> HEARD

The timeout is ``down_after_s``, and longer on a busy host (`membership.timeout_multiplier`). The
order keeps serving leases safe: the grantor first withholds new grants, then waits until its last
grant has ended, and only then reports. Grants resume only when no report by this node is in the map
or in flight.

Members that fall silent together, as those of one host do, are reported in one command.

Once the members keep ledgers, a grantor that hears no majority of the grantors reports nobody. No
member could get a lease afterwards, and the silent ones may return with disks that are current.

A member whose map stays behind this node's cannot serve, because grants under a newer map do not
count for it. After STUCK_S its pings are ignored, so it is reported like a silent member.

Whether *our* pings and writes reach a member is another question, which `membership.contact`
answers (docs/design/leases.md#silent-members).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from tiercluster.node.common.messages import PingReceived, ShardTurn
from tiercluster.node.common.proposals import Proposal
from tiercluster.node.peers.membership.timeout_multiplier import TimeoutMultiplier
from tiercluster.node.settings import DetectorSettings
from tiercluster.tiermap import (
    Member,
    NodeState,
    NodeStopped,
    ReportReachable,
    ReportUnreachable,
    TierMap,
    evidence,
)

LOST = 4.0  # after this many timeouts a member is reported as lost, which bypasses the guard
LEAD_S = 0.05  # how long grants are withheld before the report
STUCK_S = 5.0  # enough for a subscriber to give up on two members and get the map from a third
TOGETHER = 0.5  # silences that began within this fraction of the timeout are reported together
MAX_TOGETHER = 256  # members in one command; with the longest ids that is 50 of its 64 KiB

_Command = ReportUnreachable | ReportReachable | NodeStopped


@dataclass(slots=True)
class _Peer:
    """What the pings of one member's current incarnation have shown."""

    incarnation: str
    heard_at: float
    leased_until: float = 0.0  # when this node's last grant to the member ends
    is_leaving: bool = False
    is_silent: bool = False  # found silent, and not heard from since
    version: int = 0  # of the member's map
    behind_since: float = math.inf  # since when the member has been stuck at that version


class FailureDetector:
    """Decides which silent members get no more leases, and which are reported as unreachable.

    Each `tick` updates the attributes. ``node`` is this node's id. Times are monotonic seconds.

    Attributes:
        withheld: The members to which the shard must grant no lease.
        proposals: The reports, and withdrawals of reports, that the map lacks.
        timeout_multiplier: The current factor for all timeouts.
    """

    def __init__(self, settings: DetectorSettings, node: str) -> None:
        self._settings = settings
        self._node = node
        self._incarnation = ""  # of this node, while it is UP
        self._map: TierMap | None = None
        self._others: list[Member] = []  # the other UP members, if this node is a grantor
        self._peers: dict[str, _Peer] = {}
        self._timeout_multiplier = TimeoutMultiplier(settings)
        self._ticked_at: float | None = None
        self._shard_turned_at: float | None = None
        self._withheld_by_shard: frozenset[str] = frozenset()
        self.withheld: frozenset[str] = frozenset()
        self.proposals: list[Proposal] = []
        self.timeout_multiplier = 1.0

    @property
    def is_idle(self) -> bool:
        """Whether no member is silent, and the map needs no report or withdrawal."""
        return not (self.withheld or self.proposals)

    @property
    def _timeout_s(self) -> float:
        return self._settings.down_after_s * self.timeout_multiplier

    def next_silence(self) -> float:
        """Return when the first member would stop getting leases if no further ping arrived.

        An idle control worker wakes up by then, so that its rare ticks do not delay a failover.
        """
        heard_at = min((peer.heard_at for peer in self._peers.values()), default=math.inf)
        return heard_at + self._timeout_s - LEAD_S

    # --- the shard's reports --------------------------------------------------------------------

    def ping_received(self, ping: PingReceived, is_behind: bool = False) -> None:
        """Restart a member's timer, and record the lease that the shard granted in its answer.

        ``is_behind`` says that the member's map is older than this node's; the timer of a member
        that is stuck there keeps running. Pings from incarnations not in the map are ignored.
        """
        peer = self._peers.get(ping.node)
        at = ping.at
        if peer is None or peer.incarnation != ping.incarnation:
            return
        peer.is_leaving |= ping.leaving
        if not is_behind or ping.map_version != peer.version:
            peer.version = ping.map_version
            peer.behind_since = math.inf
        if is_behind:
            peer.behind_since = min(peer.behind_since, at)
        if at - peer.behind_since > STUCK_S * self._timeout_multiplier.factor(at):
            if ping.leased_until > at:  # a pong without a grant must not put off the report
                peer.leased_until = max(peer.leased_until, ping.leased_until)
            return
        self._timeout_multiplier.silence_ended(at - peer.heard_at, at)
        peer.heard_at = max(peer.heard_at, at)
        peer.leased_until = max(peer.leased_until, ping.leased_until)
        peer.is_silent = False

    def shard_turned(self, turn: ShardTurn) -> float:
        """Record an iteration of the shard's loop; return the seconds that it was stalled, or 0.

        Pings arrive through that loop, so a stalled shard makes all members look silent.
        """
        before, self._shard_turned_at = self._shard_turned_at, turn.at
        self._withheld_by_shard = turn.withheld
        return self._notice_stall(before, turn.at)

    def _notice_stall(self, before: float | None, now: float) -> float:
        """Return how long a loop that last ran at ``before`` was stalled, or 0.

        After a local stall the silence of other members proves nothing, so their timers restart.
        """
        late_s = now - before if before is not None else 0.0
        if late_s <= self._settings.longest_gap_s:
            return 0.0
        self._timeout_multiplier.stalled(late_s, now)
        for peer in self._peers.values():
            peer.heard_at = max(peer.heard_at, now)
            peer.behind_since = math.inf
        return late_s

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, now: float, tier_map: TierMap, in_flight: frozenset[str]) -> float:
        """Update which members get no leases (`withheld`), and what to report (`proposals`).

        Args:
            now: Monotonic seconds.
            tier_map: The current map.
            in_flight: The members for which a report by this node has no outcome yet.

        Returns:
            For how many seconds the control worker was stalled, or 0.
        """
        if tier_map is not self._map:
            self._use_map(tier_map, now)
        stalled_s = self._notice_stall(self._ticked_at, now)
        self._ticked_at = now
        self.timeout_multiplier = self._timeout_multiplier.factor(now)
        withheld = [m for m in self._others if self._is_withheld(m, now, in_flight)]
        self.withheld = frozenset(m.id for m in withheld)
        found = (self._command(m, now) for m in withheld if m.id not in in_flight)
        commands = [command for command in found if command is not None]
        if commands and self._awaits_disks(tier_map, now):
            commands = [c for c in commands if not isinstance(c, ReportUnreachable)]
        if commands and self._awaits_more_reports(commands, now):
            commands = [c for c in commands if not isinstance(c, ReportUnreachable) or c.lost]
        self.proposals = [self._proposal(command) for command in _merged(commands)]
        return stalled_s

    def _use_map(self, tier_map: TierMap, now: float) -> None:
        """Start monitoring the live members of a new tier map, if this node grants leases.

        A member that has rejoined gets a fresh silence timer. All members get one if this node has
        just joined or begun to grant leases, because they had no reason to ping it before.
        """
        me = tier_map.member(self._node)
        incarnation = me.incarnation if me is not None and me.state is NodeState.UP else ""
        if incarnation != self._incarnation:
            self._incarnation = incarnation
            self._peers = {}
        members = tier_map.members if self._node in tier_map.grantors else ()
        self._map = tier_map
        known = self._peers
        self._others = [m for m in members if m.state is NodeState.UP and m is not me]
        self._peers = {m.id: _Peer(m.incarnation, now) for m in self._others}
        for node, peer in known.items():
            if node in self._peers and self._peers[node].incarnation == peer.incarnation:
                self._peers[node] = peer

    def _awaits_disks(self, tier_map: TierMap, now: float) -> bool:
        """Return whether to leave silent members unreported, so that their disks stay valid.

        That is so if the running cluster has persistent values, and this node hears no majority of
        the lease-granting nodes. Two of four could vote the others out, which invalidates their
        persistent values, but still could not serve without them.
        """
        grantors = tier_map.grantors
        heard = [m for m in self._others if m.id in grantors and not self._is_overdue(m, now)]
        is_majority = 2 * (len(heard) + 1) > len(grantors)
        return tier_map.has_ledgers and not (is_majority or tier_map.is_stopped)

    def _awaits_more_reports(self, commands: list[_Command], now: float) -> bool:
        """Whether to delay new reports briefly, because another member is about to time out.

        The members of a dead host were last heard at slightly different times. One command for all
        of them saves map versions, each of which costs every node work.
        """
        first = [c.node for c in commands if isinstance(c, ReportUnreachable) and not c.lost]
        if not first:
            return False
        since = min(self._peers[n].heard_at for n in first)
        span_s = TOGETHER * self._timeout_s
        return now < since + self._timeout_s + span_s and any(
            since <= peer.heard_at < since + span_s and not peer.is_silent
            for peer in self._peers.values()
        )

    def _is_overdue(self, member: Member, now: float) -> bool:
        """Return whether a member may be declared gone.

        It must have timed out with its last lease ended, or announced its exit without a handover.
        """
        peer = self._peers[member.id]
        # Silence alone is not enough: the timeout multiplier may have fallen since this node
        # granted a long lease.
        is_silent = now - peer.heard_at > self._timeout_s and now > peer.leased_until + LEAD_S
        return is_silent or (peer.is_leaving and not member.handed_over)

    def _is_withheld(self, member: Member, now: float, in_flight: frozenset[str]) -> bool:
        """Return whether to deny a member leases, as it is or soon will be reported unreachable."""
        # A ping does not end the withholding while a report of ours is in flight or in the map:
        # 1. We report A. The proposal is delayed, or it is committed and is no majority yet.
        # 2. A's pings reach us again, and we grant it a lease.
        # 3. Our report and those of others make a majority. A is DOWN, and its successor serves.
        # 4. A has not got that map, and serves the same slots on our grant.
        return (
            self._is_overdue(member, now)
            or now - self._peers[member.id].heard_at > self._timeout_s - LEAD_S
            or member.id in in_flight
            or self._node in member.unreachable_by
        )

    def _command(self, member: Member, now: float) -> _Command | None:
        """Return the command to propose about a member that gets no leases, if any.

        The command records the member's stop, reports it as unreachable, or withdraws that report.
        """
        peer = self._peers[member.id]
        node = member.id
        incarnation = member.incarnation
        is_overdue = self._is_overdue(member, now)
        is_reported = self._node in member.unreachable_by
        if is_overdue and peer.is_leaving:  # proposed by every grantor that got the last ping
            return NodeStopped(id="", by=node, node=node, incarnation=incarnation)
        silent_s = now - peer.heard_at
        is_lost = silent_s > LOST * self._timeout_s
        is_new = not is_reported or (is_lost and self._node not in member.lost_by)
        # The shard, another thread, gives the grants. Without waiting for its confirmation:
        # 1. We send it Withhold for A, and propose the report.
        # 2. The shard is behind with its inbox. It reads a ping of A first, and grants a lease.
        # 3. The report is committed, and A is DOWN with most of that lease still to run.
        # The shard reports each grant before the turn that confirms Withhold, so by now
        # `leased_until` covers them all.
        if is_overdue and is_new and node in self._withheld_by_shard:
            peer.is_silent = True
            return ReportUnreachable(
                id="",
                by=self._node,
                node=node,
                incarnation=incarnation,
                by_incarnation=self._incarnation,
                lost=is_lost,
                evidence=evidence(silent_s=round(silent_s, 3)),
            )
        # Neither our own stall nor a longer timeout shows that the member is alive: only a ping.
        if is_reported and not is_overdue and not peer.is_silent:
            return ReportReachable(id="", by=self._node, node=node, incarnation=incarnation)
        return None

    def _proposal(self, command: _Command) -> Proposal:
        """Wrap a command for the `Proposer`, with the member as its subject."""
        is_lost = isinstance(command, ReportUnreachable) and command.lost
        key = type(command).__name__, command.incarnation, self._incarnation, is_lost
        return Proposal(f"peer:{command.node}", key, command)


def _merged(commands: list[_Command]) -> list[_Command]:
    """Batch the commands that report members as unreachable, as lost, or as reachable again.

    One command for many members creates fewer tier map versions.
    """
    merged: list[_Command] = [c for c in commands if isinstance(c, NodeStopped)]
    kinds: dict[bool | None, list[ReportUnreachable | ReportReachable]] = {}
    for command in commands:
        if not isinstance(command, NodeStopped):
            lost = command.lost if isinstance(command, ReportUnreachable) else None
            kinds.setdefault(lost, []).append(command)
    for kind in kinds.values():
        for start in range(0, len(kind), MAX_TOGETHER):
            first, *rest = kind[start : start + MAX_TOGETHER]
            merged.append(replace(first, also=tuple((c.node, c.incarnation) for c in rest)))
    return merged
