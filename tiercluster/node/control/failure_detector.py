"""Stops granting leases to members whose pings have stopped, then reports them as unreachable.

Only the grantors, a few members that every node pings, do this. A member that half of them report
is marked DOWN in the tier map.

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
        self._incarnation = ""  # the id of this node's current join; empty unless it is UP
        self._map: TierMap | None = None

        # The members whose pings this node monitors, and what those pings have shown.
        self._monitored: list[Member] = []
        self._peers: dict[str, _Peer] = {}

        # If this node's own loops run late, the host is busy, and all timeouts are lengthened.
        self._ticked_at: float | None = None
        self._shard_reported_at: float | None = None
        self._timeout_multiplier = TimeoutMultiplier(settings)
        self.timeout_multiplier = 1.0  # its value at the last tick

        self.withheld: frozenset[str] = frozenset()  # the members that must get no more leases
        # Those of them for which the thread that grants the leases has confirmed that it stopped.
        self._confirmed_withheld: frozenset[str] = frozenset()
        self.proposals: list[Proposal] = []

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
        """Record that a member is alive, and until when our reply has extended its lease.

        ``is_behind`` says that the member's tier map is older than ours. A member cannot serve with
        an outdated map. If it stays behind for long, it is treated as silent despite its pings.
        """
        peer = self._peers.get(ping.node)
        if peer is None or peer.incarnation != ping.incarnation:
            return  # The map does not list the sender's process.

        if ping.leaving:
            peer.is_leaving = True

        # Record since when the member has had the same outdated map.
        has_new_map = ping.map_version != peer.map_version
        peer.map_version = ping.map_version
        if not is_behind:
            peer.behind_since = None
        elif has_new_map or peer.behind_since is None:
            peer.behind_since = ping.at
        else:
            peer.behind_since = min(peer.behind_since, ping.at)

        max_lag_s = MAX_MAP_LAG_S * self._timeout_multiplier.factor(ping.at)
        if peer.behind_since is not None and ping.at - peer.behind_since > max_lag_s:
            # The ping does not count as a sign of life. But if our reply has granted a lease, we
            # must not report the member as unreachable before that lease ends.
            was_granted_lease = ping.leased_until > ping.at
            if was_granted_lease:
                peer.leased_until = max(peer.leased_until, ping.leased_until)
            return

        # The member is alive. The gaps between pings also show whether timeouts must be longer.
        silent_s = ping.at - peer.heard_at
        self._timeout_multiplier.silence_ended(silent_s, ping.at)
        peer.heard_at = max(peer.heard_at, ping.at)
        peer.leased_until = max(peer.leased_until, ping.leased_until)
        peer.is_silent = False

    def record_shard_report(self, report: ShardTurn) -> float:
        """Record an iteration of the shard's loop, and return for how many seconds it was stalled.

        Pings arrive through that loop, so a stalled shard makes all members look silent.

        The shard reports each lease before it confirms that it withholds further ones. So after the
        confirmation, `_Peer.leased_until` covers all of a member's leases.
        """
        previous_report_at = self._shard_reported_at
        self._shard_reported_at = report.at
        self._confirmed_withheld = report.withheld
        return self._detect_local_stall(previous_report_at, report.at)

    def _detect_local_stall(self, last_ran_at: float | None, now: float) -> float:
        """Return for how many seconds one of this node's threads was stalled; 0 if it ran on time.

        A stalled node hears no pings, so the others' silence proves nothing. Their timers restart.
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

    def tick(self, now: float, tier_map: TierMap, pending_reports: frozenset[str]) -> float:
        """Decide which members get no more leases, and which to report as unreachable.

        The results are stored in `withheld` and `proposals`. ``pending_reports`` names the members
        that this node has already reported, in commands that are not committed yet.

        Returns:
            For how many seconds this thread was stalled before the call; 0 if it ran on time.
        """
        if tier_map is not self._map:
            self._use_map(tier_map, now)

        stalled_s = self._detect_local_stall(self._ticked_at, now)
        self._ticked_at = now
        self.timeout_multiplier = self._timeout_multiplier.factor(now)

        suspects = [
            member
            for member in self._monitored
            if self._must_deny_lease(member, now, pending_reports)
        ]
        self.withheld = frozenset(member.id for member in suspects)

        reportable = [member for member in suspects if member.id not in pending_reports]
        commands = self._choose_commands(reportable, tier_map, now)
        self.proposals = [self._make_proposal(command) for command in _batch_commands(commands)]
        return stalled_s

    def _choose_commands(
        self, suspects: list[Member], tier_map: TierMap, now: float
    ) -> list[_Command]:
        """Return the commands to propose now about the members that no longer get leases."""
        commands = []
        for member in suspects:
            command = self._choose_command_about(member, now)
            if command is not None:
                commands.append(command)

        if not commands:
            return []

        # Report nobody as unreachable if that would only lose data.
        if self._would_invalidate_disks_needlessly(tier_map, now):
            return [command for command in commands if not isinstance(command, ReportUnreachable)]

        # Hold new reports back for a moment if more are about to follow, to send them together.
        if self._should_wait_for_more_timeouts(commands, now):
            return [command for command in commands if not _is_first_report(command)]
        return commands

    def _use_map(self, tier_map: TierMap, now: float) -> None:
        """Choose from a new tier map the members to monitor, and start timers for the new ones."""
        self._map = tier_map
        me = tier_map.member(self._node)

        # If this node has just joined, all timers restart: nobody had a reason to ping it before.
        incarnation = me.incarnation if me is not None and me.state is NodeState.UP else ""
        if incarnation != self._incarnation:
            self._incarnation = incarnation
            self._peers = {}

        # Only the few nodes that grant leases monitor the others.
        self._monitored = []
        if self._node in tier_map.lease_grantors:
            self._monitored = [member for member in tier_map.up if member is not me]

        # Keep what we know about each member, unless it is now a different run of that member.
        old_peers = self._peers
        self._peers = {}
        for member in self._monitored:
            peer = old_peers.get(member.id)
            if peer is None or peer.incarnation != member.incarnation:  # new, or has rejoined
                peer = _Peer(member.incarnation, heard_at=now)
            self._peers[member.id] = peer

    def _would_invalidate_disks_needlessly(self, tier_map: TierMap, now: float) -> bool:
        """Return whether reporting the silent members would lose data without restoring service.

        A member that is marked DOWN loses the persistent values on its disk. That is worthwhile
        only if the others can then serve, for which they need leases from a majority of the nodes
        that grant them. If two of four such nodes are silent, for example, nobody could serve.
        """
        has_persistent_values = tier_map.has_ledgers
        if not has_persistent_values or tier_map.is_stopped:
            return False

        grantors = tier_map.lease_grantors
        other_live_grantors = [
            member
            for member in self._monitored
            if member.id in grantors and not self._may_declare_gone(member, now)
        ]
        live_count = len(other_live_grantors) + 1  # including this node
        has_live_majority = live_count > len(grantors) / 2
        return not has_live_majority

    def _should_wait_for_more_timeouts(self, commands: list[_Command], now: float) -> bool:
        """Return whether to delay new reports briefly, because another member is about to time out.

        The members of a dead host were last heard at slightly different times. Reporting them in
        one command saves map versions, each of which costs every node work.
        """
        newly_silent = [command.node for command in commands if _is_first_report(command)]
        if not newly_silent:
            return False

        # Take the earliest last ping of the silent members. All members whose last pings came
        # within a short window after that have probably failed together.
        window_s = BATCH_WINDOW_FRACTION * self._timeout_s
        window_start = min(self._peers[node].heard_at for node in newly_silent)
        window_end = window_start + window_s

        latest_timeout_at = window_start + self._timeout_s + window_s
        if now >= latest_timeout_at:
            return False  # Even a member last heard at the end of the window has timed out by now.

        failed_together = [
            peer for peer in self._peers.values() if window_start <= peer.heard_at < window_end
        ]
        have_all_timed_out = all(peer.is_silent for peer in failed_together)
        return not have_all_timed_out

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

    def _must_deny_lease(self, member: Member, now: float, pending_reports: frozenset[str]) -> bool:
        """Return whether to deny a member leases, because it is or soon will be reported as silent.

        ``pending_reports`` names the members whose report by this node is not committed yet.
        """
        silent_s = now - self._peers[member.id].heard_at
        is_about_to_time_out = silent_s > self._timeout_s - LEASE_MARGIN_S

        # A reported member gets no lease, even if it pings again. Otherwise:
        # 1. We report A. A pings again, and we grant it a lease.
        # 2. Our report is committed, and marks A as DOWN. B takes over its keys.
        # 3. A still has the lease, and serves the same keys.
        is_reported = member.id in pending_reports or self._node in member.unreachable_by

        # A member that has announced its exit may be gone without ever having been silent.
        return is_about_to_time_out or is_reported or self._may_declare_gone(member, now)

    def _choose_command_about(self, member: Member, now: float) -> _Command | None:
        """Return the command, if any, to propose about a member that no longer gets leases."""
        peer = self._peers[member.id]
        is_gone = self._may_declare_gone(member, now)

        if is_gone and peer.is_leaving:
            # Its last ping has announced its exit. Each receiver records that on its behalf.
            return NodeStopped(id="", by=member.id, node=member.id, incarnation=member.incarnation)
        if is_gone:
            return self._report_unreachable(member, now)

        # If we have reported the member as unreachable, withdraw that once it pings again. It is
        # not enough that it is no longer overdue: the timeout may just have restarted or grown.
        is_reported_by_us = self._node in member.unreachable_by
        has_pinged_again = not peer.is_silent
        if is_reported_by_us and has_pinged_again:
            return ReportReachable(
                id="", by=self._node, node=member.id, incarnation=member.incarnation
            )
        return None

    def _report_unreachable(self, member: Member, now: float) -> ReportUnreachable | None:
        """Return the report that a member has timed out; None if it is redundant or not yet safe.

        A member is reported twice: after one timeout without a ping, and as "lost" after several.
        """
        peer = self._peers[member.id]
        silent_s = now - peer.heard_at
        is_lost = silent_s > TIMEOUTS_UNTIL_LOST * self._timeout_s

        is_reported = self._node in member.unreachable_by
        is_newly_lost = is_lost and self._node not in member.long_unreachable_by
        if is_reported and not is_newly_lost:
            return None  # We have nothing to add to our earlier report.

        # Another thread grants the leases. Wait until it confirms that it has stopped. Otherwise:
        # 1. We tell that thread to grant A no more leases, and report A at once.
        # 2. The thread first answers a queued ping of A, with a new lease.
        # 3. A is marked DOWN while that lease is still running.
        if member.id not in self._confirmed_withheld:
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
