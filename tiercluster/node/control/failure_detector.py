"""Stops granting leases to members whose pings have stopped, then reports them as unreachable.

Only the *grantors*, a few members that every node pings, do this. A member that half of them report
is marked DOWN in the tier map. The *shard* is the thread that answers the pings.

A grantor renews a member's lease in reply to each ping. It stops doing so before it reports the
member, so that two nodes never serve the same keys.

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
count for it. After MAX_MAP_LAG_S its pings are ignored, so it is reported like a silent member.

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

# After this many timeouts a member is reported as lost, which bypasses the guard.
TIMEOUTS_UNTIL_LOST = 4.0
LEASE_MARGIN_S = 0.05  # how long grants are withheld before the report
# Enough for a subscriber to give up on two members and get the map from a third.
MAX_MAP_LAG_S = 5.0
# Silences that began within this fraction of the timeout are reported together.
BATCH_WINDOW_FRACTION = 0.5
MAX_BATCH_SIZE = 256  # members in one command; with the longest ids that is 50 of its 64 KiB

_Report = ReportUnreachable | ReportReachable
_Command = _Report | NodeStopped


@dataclass(slots=True)
class _Peer:
    """What the pings of one member's current incarnation have shown."""

    incarnation: str
    heard_at: float
    leased_until: float = 0.0  # when this node's last grant to the member ends
    is_leaving: bool = False
    is_silent: bool = False  # found silent, and not heard from since
    map_version: int = 0
    behind_since: float | None = None  # since when the member has been stuck at an outdated map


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
        self._incarnation = ""  # of this node; empty, as in the commands, unless it is UP
        self._map: TierMap | None = None
        self._monitored: list[Member] = []  # the other UP members, if this node is a grantor
        self._peers: dict[str, _Peer] = {}
        self._timeout_multiplier = TimeoutMultiplier(settings)
        self._ticked_at: float | None = None
        self._shard_reported_at: float | None = None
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
        return heard_at + self._timeout_s - LEASE_MARGIN_S

    # --- the shard's reports --------------------------------------------------------------------

    def ping_received(self, ping: PingReceived, is_behind: bool = False) -> None:
        """Restart a member's silence timer, and record the lease that was granted in reply.

        ``is_behind`` says that the member's map is older than this node's. A member that is stuck
        at such a map cannot serve, so its pings stop counting after MAX_MAP_LAG_S seconds.
        """
        peer = self._peers.get(ping.node)
        if peer is None or peer.incarnation != ping.incarnation:
            return  # The map does not list the sender's process.

        if ping.leaving:
            peer.is_leaving = True
        _track_map_lag(peer, ping, is_behind)

        stuck_limit_s = MAX_MAP_LAG_S * self._timeout_multiplier.factor(ping.at)
        is_stuck = peer.behind_since is not None and ping.at - peer.behind_since > stuck_limit_s
        if is_stuck:
            # A reply that granted no lease must not delay reporting the member.
            was_granted_lease = ping.leased_until > ping.at
            if was_granted_lease:
                peer.leased_until = max(peer.leased_until, ping.leased_until)
            return

        self._timeout_multiplier.silence_ended(ping.at - peer.heard_at, ping.at)
        peer.heard_at = max(peer.heard_at, ping.at)
        peer.leased_until = max(peer.leased_until, ping.leased_until)
        peer.is_silent = False

    def record_shard_report(self, report: ShardTurn) -> float:
        """Record an iteration of the shard's loop, and return for how many seconds it was stalled.

        Pings arrive through that loop, so a stalled shard makes all members look silent.
        """
        previous_report_at = self._shard_reported_at
        self._shard_reported_at = report.at
        self._withheld_by_shard = report.withheld
        return self._detect_local_stall(previous_report_at, report.at)

    def _detect_local_stall(self, last_ran_at: float | None, now: float) -> float:
        """Return for how many seconds one of this node's loops was stalled; 0 if it ran on time.

        After a local stall the silence of other members proves nothing, so their timers restart.
        """
        if last_ran_at is None:
            return 0.0
        gap_s = now - last_ran_at
        if gap_s <= self._settings.longest_gap_s:
            return 0.0

        self._timeout_multiplier.stalled(gap_s, now)
        for peer in self._peers.values():
            peer.heard_at = max(peer.heard_at, now)
            peer.behind_since = None
        return gap_s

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

        stalled_s = self._detect_local_stall(self._ticked_at, now)
        self._ticked_at = now
        self.timeout_multiplier = self._timeout_multiplier.factor(now)

        suspects = [
            member for member in self._monitored if self._must_deny_lease(member, now, in_flight)
        ]
        self.withheld = frozenset(member.id for member in suspects)

        reportable = [member for member in suspects if member.id not in in_flight]
        commands = self._choose_commands(reportable, tier_map, now)
        self.proposals = [self._make_proposal(command) for command in _batch_commands(commands)]
        return stalled_s

    def _choose_commands(
        self, suspects: list[Member], tier_map: TierMap, now: float
    ) -> list[_Command]:
        """Return the commands to propose now about the suspects, the members that get no leases.

        Reports of unreachable members are held back if they would only lose data, or if they can
        soon be combined with further reports.
        """
        commands = []
        for member in suspects:
            command = self._choose_command_about(member, now)
            if command is not None:
                commands.append(command)

        if not commands:
            return []

        if self._would_invalidate_disks_needlessly(tier_map, now):
            return [command for command in commands if not isinstance(command, ReportUnreachable)]
        if self._should_wait_for_more_timeouts(commands, now):
            return [command for command in commands if not _is_first_report(command)]
        return commands

    def _use_map(self, tier_map: TierMap, now: float) -> None:
        """Start monitoring the live members of a new tier map, if this node grants leases.

        A member that has rejoined gets a fresh silence timer. All members get one if this node has
        just joined or begun to grant leases, because they had no reason to ping it before.
        """
        self._map = tier_map
        me = tier_map.member(self._node)

        incarnation = me.incarnation if me is not None and me.state is NodeState.UP else ""
        if incarnation != self._incarnation:
            self._incarnation = incarnation
            self._peers = {}

        self._monitored = []
        if self._node in tier_map.lease_grantors:
            self._monitored = [
                member
                for member in tier_map.members
                if member.state is NodeState.UP and member is not me
            ]

        old_peers = self._peers
        self._peers = {}
        for member in self._monitored:
            peer = old_peers.get(member.id)
            if peer is None or peer.incarnation != member.incarnation:
                peer = _Peer(member.incarnation, heard_at=now)
            self._peers[member.id] = peer

    def _would_invalidate_disks_needlessly(self, tier_map: TierMap, now: float) -> bool:
        """Return whether reporting the silent members would lose data without restoring service.

        A member that is voted out loses its persistent values. That is pointless unless the rest
        can get leases, which takes a majority of the grantors. Two of four, for example, could vote
        the others out, but would still get no leases.
        """
        if not tier_map.has_ledgers or tier_map.is_stopped:
            return False

        grantors = tier_map.lease_grantors
        other_live_grantors = [
            member
            for member in self._monitored
            if member.id in grantors and not self._may_declare_gone(member, now)
        ]
        live_count = len(other_live_grantors) + 1  # including this node
        return live_count <= len(grantors) / 2

    def _should_wait_for_more_timeouts(self, commands: list[_Command], now: float) -> bool:
        """Return whether to delay new reports briefly, because another member is about to time out.

        The members of a dead host were last heard at slightly different times. Reporting them in
        one command saves map versions, each of which costs every node work.
        """
        newly_silent = [command.node for command in commands if _is_first_report(command)]
        if not newly_silent:
            return False

        # Members that were last heard within this window have probably failed together.
        window_s = BATCH_WINDOW_FRACTION * self._timeout_s
        window_start = min(self._peers[node].heard_at for node in newly_silent)
        window_end = window_start + window_s

        # Wait while any of them has yet to be reported, but only until all would have timed out.
        wait_until = window_start + self._timeout_s + window_s
        if now >= wait_until:
            return False
        return any(
            window_start <= peer.heard_at < window_end and not peer.is_silent
            for peer in self._peers.values()
        )

    def _may_declare_gone(self, member: Member, now: float) -> bool:
        """Return whether a member may be declared gone.

        Either it has announced its exit without a handover, or it has timed out and its lease has
        ended.
        """
        peer = self._peers[member.id]
        if peer.is_leaving and not member.handed_over:
            return True

        # Silence alone is not enough: the timeout may have become shorter since this node granted
        # a long lease.
        has_timed_out = now - peer.heard_at > self._timeout_s
        has_lease_ended = now > peer.leased_until + LEASE_MARGIN_S
        return has_timed_out and has_lease_ended

    def _must_deny_lease(self, member: Member, now: float, in_flight: frozenset[str]) -> bool:
        """Return whether to deny a member leases, because it is or soon will be reported as silent.

        ``in_flight`` has the members about which this node has proposed a report that is undecided.
        """
        silent_s = now - self._peers[member.id].heard_at
        is_about_to_time_out = silent_s > self._timeout_s - LEASE_MARGIN_S

        # A reported member gets no lease, even if it pings again. Otherwise:
        # 1. We report A. A pings again, and we grant it a lease.
        # 2. Our report is committed, and marks A as DOWN. B takes over its keys.
        # 3. A still has the lease, and serves the same keys.
        is_reported = member.id in in_flight or self._node in member.unreachable_by

        # A member that has announced its exit may be gone without ever having been silent.
        return is_about_to_time_out or is_reported or self._may_declare_gone(member, now)

    def _choose_command_about(self, member: Member, now: float) -> _Command | None:
        """Return the command to propose about a member that is denied leases, if one is needed.

        The command records the member's stop, reports it as unreachable, or withdraws that report.
        """
        peer = self._peers[member.id]

        if self._may_declare_gone(member, now):
            if peer.is_leaving:
                # Every node that received the member's last ping proposes this on its behalf.
                return NodeStopped(
                    id="", by=member.id, node=member.id, incarnation=member.incarnation
                )
            return self._report_unreachable(member, now)

        # Only a ping, which clears `is_silent`, shows that the member is alive. It may also have
        # stopped being overdue merely because this node stalled, or because the timeout grew.
        is_reported = self._node in member.unreachable_by
        if is_reported and not peer.is_silent:
            return ReportReachable(
                id="", by=self._node, node=member.id, incarnation=member.incarnation
            )
        return None

    def _report_unreachable(self, member: Member, now: float) -> ReportUnreachable | None:
        """Return the report that a member has timed out; None if it is redundant or not yet safe.

        A member is reported a second time, as "lost", after several timeouts without a ping.
        """
        peer = self._peers[member.id]
        silent_s = now - peer.heard_at
        is_lost = silent_s > TIMEOUTS_UNTIL_LOST * self._timeout_s

        is_reported = self._node in member.unreachable_by
        is_newly_lost = is_lost and self._node not in member.long_unreachable_by
        if is_reported and not is_newly_lost:
            return None

        # The shard grants the leases, so wait until it confirms that it has stopped. Otherwise:
        # 1. We order the shard to withhold A's leases, and report A at once.
        # 2. The shard first answers a queued ping of A, with a new lease.
        # 3. A is marked DOWN while that lease is still running.
        # The shard reports each grant before it confirms, so `leased_until` then covers them all.
        if member.id not in self._withheld_by_shard:
            return None

        peer.is_silent = True
        return ReportUnreachable(
            id="",
            by=self._node,
            node=member.id,
            incarnation=member.incarnation,
            by_incarnation=self._incarnation,
            lost=is_lost,
            evidence=evidence(silent_s=round(silent_s, 3)),
        )

    def _make_proposal(self, command: _Command) -> Proposal:
        """Wrap a command for the `Proposer`, with the member as its subject."""
        is_lost = isinstance(command, ReportUnreachable) and command.lost
        key = type(command).__name__, command.incarnation, self._incarnation, is_lost
        return Proposal(f"peer:{command.node}", key, command)


def _track_map_lag(peer: _Peer, ping: PingReceived, is_behind: bool) -> None:
    """Record since when a member has had the same outdated map, if it ``is_behind``."""
    has_new_map = ping.map_version != peer.map_version
    peer.map_version = ping.map_version

    if not is_behind:
        peer.behind_since = None
    elif has_new_map or peer.behind_since is None:
        peer.behind_since = ping.at
    else:
        peer.behind_since = min(peer.behind_since, ping.at)


def _is_first_report(command: _Command) -> bool:
    """Return whether the command reports a member as unreachable, but not yet as lost."""
    return isinstance(command, ReportUnreachable) and not command.lost


def _batch_commands(commands: list[_Command]) -> list[_Command]:
    """Combine the reports of the same kind (unreachable, lost or reachable) into single commands.

    One command for many members creates fewer tier map versions.
    """
    batched: list[_Command] = []
    reports_by_kind: dict[str, list[_Report]] = {}
    for command in commands:
        match command:
            case NodeStopped():
                batched.append(command)  # A stop cannot name several members.
            case ReportReachable():
                reports_by_kind.setdefault("reachable", []).append(command)
            case ReportUnreachable():
                kind = "lost" if command.lost else "unreachable"
                reports_by_kind.setdefault(kind, []).append(command)

    for reports in reports_by_kind.values():
        for start in range(0, len(reports), MAX_BATCH_SIZE):
            # The first report of a batch names the other members in its `also` field.
            first, *others = reports[start : start + MAX_BATCH_SIZE]
            other_members = tuple((report.node, report.incarnation) for report in others)
            batched.append(replace(first, also=other_members))
    return batched
