"""Decides when a stopped cluster serves again, and detects stops that the tier map did not record.

After a crash, the map still shows members as running. Declaring them dead would discard their
disks, so a starting node first listens for their pings. Members ping mainly the grantors, which
give out the leases to serve.

    stopped --all awaited members are back, or `start_wait_s` is over--> ResumeCluster

A cluster stop cannot be committed once the quorum is gone, as when voters are stopped one by one.
The last members save their entries anyway, but the map still shows them as serving. Marking them
DOWN, or replacing their incarnations, would invalidate those disks. So a starting node that may
have found such a map first listens for pings, before it reports any member or rejoins:

    NO_SUSPICION --the map may hide a stop--> SUSPECTED --silence--> AwaitDisks
     |  '--it may, but only grantors can tell--> CANNOT_TELL
     '--from any of these: pings show that it runs, or the map is stopped--> CLEARED

A crash of all leaves such a map, too, and so does a crash of half of the grantors or more: the
others have no lease then, and nobody writes. So once the members keep ledgers, each grantor that
starts listens in the same way, and one ping is no longer enough. Other members get few pings, and
wait until the grantors have decided.

A minority of the members may have kept running, and must not go on without the saved disks either.
In that case any node that knows that a serving member has closed its disk is STOPPED, and proposes
`AwaitDisks` at once: the member's next process, or a node that got its last ping without a quorum.

`RULES` says what each `StopVerdict` allows.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from tiercluster.node.common.messages import PingReceived
from tiercluster.node.common.proposals import Proposal
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    AwaitDisks,
    Member,
    ResumeCluster,
    TierMap,
    members_that_must_sync,
    process_of,
)

from .actions import Action, log
from .failure_detector import TIMEOUTS_UNTIL_LOST

LOG_INTERVAL_S = 10.0  # between two log lines about the wait
SUBJECT = "start"  # of this module's proposals


class StopVerdict(Enum):
    """Whether a starting process trusts a map that shows the cluster as running."""

    NO_SUSPICION = auto()  # no reason to doubt it so far
    CANNOT_TELL = auto()  # this node may have a ledger, but gets too few pings to tell
    SUSPECTED = auto()  # the cluster may have stopped, so this node listens for pings
    STOPPED = auto()  # the cluster has stopped: a member has closed its disk, and few still run
    CLEARED = auto()  # the map was found to be right; only STOPPED can follow


class StartupRules(NamedTuple):
    """What a starting node may do, given how sure it is that the cluster is still running.

    Attributes:
        may_join: It may join while the tier map shows its previous process as serving, although
            that invalidates its disk.
        may_report: It may report members as unreachable, although their disks become invalid when
            they go DOWN.
        timeouts_to_wait: After so many timeouts of the failure detector, it proposes to mark the
            cluster as stopped (`AwaitDisks`).
    """

    may_join: bool
    may_report: bool
    timeouts_to_wait: float


RULES: Mapping[StopVerdict, StartupRules] = {
    StopVerdict.NO_SUSPICION: StartupRules(may_join=True, may_report=True, timeouts_to_wait=inf),
    StopVerdict.CANNOT_TELL: StartupRules(may_join=False, may_report=True, timeouts_to_wait=inf),
    StopVerdict.SUSPECTED: StartupRules(
        may_join=False, may_report=False, timeouts_to_wait=TIMEOUTS_UNTIL_LOST
    ),
    StopVerdict.STOPPED: StartupRules(may_join=False, may_report=False, timeouts_to_wait=0.0),
    StopVerdict.CLEARED: StartupRules(may_join=True, may_report=True, timeouts_to_wait=inf),
}


class Resumption:
    """Detects a cluster stop that was never committed, and decides when a stopped cluster resumes.

    Attributes:
        must_delay_join: Whether joining now could invalidate this node's disk.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._last_pings: dict[str, PingReceived] = {}  # by member
        # By member, the id of a run that announced its exit while the map could not record that.
        self._exited_incarnations: dict[str, str] = {}

        # Our current belief about whether the cluster has stopped although the map does not say so.
        self.verdict = StopVerdict.NO_SUSPICION
        self._verdict_since = 0.0
        self.must_delay_join = False

        # The evidence for that belief. It is kept here, because later maps may no longer show it.
        self._has_seen_stopped_voter = False
        self._has_sign_of_clean_stop = False
        self._is_suspicion_cleared = False

        # Since when a stopped cluster has been waiting for its missing members.
        self._waits_since: float | None = None
        self._next_log_at = 0.0

    @property
    def is_in_doubt(self) -> bool:
        """Whether the cluster may have stopped although the map does not say so.

        Meanwhile this node must report no member.
        """
        return not RULES[self.verdict].may_report

    def extend_timeouts(self, seconds: float) -> None:
        """Extend the waits for other members by a time in which the control worker did not run."""
        self._verdict_since += seconds
        if self._waits_since is not None:
            self._waits_since += seconds

    def ping_received(self, ping: PingReceived, has_quorum: bool) -> None:
        """Record that a member is alive, or that it exits while its stop cannot be committed."""
        self._last_pings[ping.node] = ping
        if ping.leaving and not has_quorum:
            self._exited_incarnations[ping.node] = ping.incarnation

    def detect_unrecorded_stop(
        self,
        tier_map: TierMap,
        incarnation: str,
        disk_saved_by: str | None,
        timeout_multiplier: float,
        now: float,
    ) -> list[Proposal]:
        """Propose marking the cluster as stopped, if it seems to have stopped without saying so.

        After a power cut, for example, the map still shows all members as running. A starting node
        listens for their pings. If none come, it has the cluster wait for those members' disks.

        Args:
            tier_map: The map, which must be current.
            incarnation: The id of this node's current run.
            disk_saved_by: The id of the run that saved this node's disk. It is empty if there is
                none, and None until the disk is open.
            timeout_multiplier: The factor by which waits are lengthened on a busy host.
            now: Monotonic seconds.
        """
        node = self._settings.id
        verdict = self._assess_cluster(tier_map, incarnation, disk_saved_by)
        if verdict is not self.verdict:
            self.verdict = verdict
            self._verdict_since = now

        # Joining in place of our previous process would invalidate the disk that it has left.
        would_replace_old_process = _is_previous_process_listed(tier_map.member(node), incarnation)
        self.must_delay_join = would_replace_old_process and not RULES[verdict].may_join

        if not self._has_given_up_on_pings(tier_map, timeout_multiplier, now):
            return []
        mark_as_stopped = AwaitDisks(id="", by=node, known_version=tier_map.version)
        return [Proposal(SUBJECT, key=("await", tier_map.ring_version), command=mark_as_stopped)]

    def _has_given_up_on_pings(
        self, tier_map: TierMap, timeout_multiplier: float, now: float
    ) -> bool:
        """Return whether this node has listened long enough to conclude that nobody is running."""
        is_stop_suspected = self.verdict is StopVerdict.SUSPECTED
        if is_stop_suspected and not _others_serving(tier_map, self._settings.id):
            return True  # There is nobody who could ping us.

        timeouts_to_wait = RULES[self.verdict].timeouts_to_wait  # infinite if nothing is suspected
        wait_s = timeouts_to_wait * self._settings.detector.down_after_s * timeout_multiplier
        return now >= self._verdict_since + wait_s

    def _assess_cluster(
        self, tier_map: TierMap, incarnation: str, disk_saved_by: str | None
    ) -> StopVerdict:
        """Work out whether the cluster may have stopped, although the map shows it as running.

        ``incarnation`` is the id of this node's current run. ``disk_saved_by`` is the id of the run
        that saved this node's disk when it shut down, if known.
        """
        # Once the suspicion is cleared, it stays so for the life of this process.
        suspicion = StopVerdict.CLEARED
        if not self._is_suspicion_cleared:
            verdict_from_map = self._assess_from_map(tier_map, incarnation, disk_saved_by)
            self._is_suspicion_cleared = (
                tier_map.is_stopped  # The map records the stop by now.
                or self._is_stop_irrelevant(verdict_from_map, tier_map, incarnation, disk_saved_by)
                or self._do_pings_show_running_cluster(tier_map, incarnation)
            )
            if not self._is_suspicion_cleared:
                suspicion = verdict_from_map

        # Whatever we suspect, the cluster has stopped if we know that most members have shut down.
        ended_incarnations = dict(self._exited_incarnations)
        ended_incarnations[self._settings.id] = disk_saved_by or ""
        if _is_only_minority_running(tier_map, ended_incarnations):
            return StopVerdict.STOPPED
        return suspicion

    def _assess_from_map(
        self, tier_map: TierMap, incarnation: str, disk_saved_by: str | None
    ) -> StopVerdict:
        """Work out from the map and this node's disk alone whether the cluster may have stopped."""
        # The members may have stopped cleanly, without a quorum to record that in the map.
        self._look_for_signs_of_clean_stop(tier_map, disk_saved_by)
        if self._has_sign_of_clean_stop:
            return StopVerdict.SUSPECTED

        # They may also have crashed. That matters only if there are persistent values to lose.
        has_persistent_values = tier_map.has_ledgers
        if not has_persistent_values:
            return StopVerdict.NO_SUSPICION

        # This node would check for a crash by listening for pings. But the members ping only the
        # few nodes that grant their leases, so any other node cannot tell.
        me = tier_map.member(self._settings.id)
        hears_all_pings = self._settings.id in tier_map.lease_grantors

        # If our previous process has crashed, the others may have too.
        if _is_previous_process_listed(me, incarnation):
            return StopVerdict.SUSPECTED if hears_all_pings else StopVerdict.CANNOT_TELL

        # A node whose previous process had no keys rejoins at once, as it has no disk to protect.
        # It must still listen for pings, to protect the other members' disks. Otherwise:
        # 1. The power fails. All nodes restart, and A waits for its disk before it rejoins.
        # 2. We hear no pings from A's old process, and have it marked DOWN.
        # 3. That invalidates A's disk.
        has_rejoined = _has_joined(me, incarnation) and me in tier_map.up
        if hears_all_pings and has_rejoined:
            return StopVerdict.SUSPECTED
        return StopVerdict.NO_SUSPICION

    def _look_for_signs_of_clean_stop(self, tier_map: TierMap, disk_saved_by: str | None) -> None:
        """Look for signs that the cluster was shut down, but the map failed to record that.

        Changing the map takes a quorum. So if the nodes are stopped one by one, the last ones still
        appear in it as serving. ``disk_saved_by`` is the id of this node's run that saved its disk.
        """
        node = self._settings.id

        # Sign 1: our previous run has shut down cleanly, yet the map shows it as serving.
        me = tier_map.member(node)
        if me is not None and me.serves and me.incarnation == disk_saved_by:
            self._has_sign_of_clean_stop = True

        # Remember if the map shows a voter as cleanly stopped, because later maps may not. Only a
        # grantor does so, as no other node gets enough pings to check whether the members run.
        is_grantor = self._settings.id in tier_map.lease_grantors
        if is_grantor and any(voter.has_stopped_cleanly for voter in tier_map.voters):
            self._has_seen_stopped_voter = True

        # Sign 2: a voter was stopped, and the remaining members are too few to record their stops.
        others = _others_serving(tier_map, node)
        do_others_lack_quorum = bool(others) and not _form_quorum(others, tier_map)
        if self._has_seen_stopped_voter and do_others_lack_quorum:
            self._has_sign_of_clean_stop = True

    def _is_stop_irrelevant(
        self,
        verdict: StopVerdict,
        tier_map: TierMap,
        incarnation: str,
        disk_saved_by: str | None,
    ) -> bool:
        """Return whether a starting node may stop asking if the whole cluster has stopped.

        The question matters only because treating a stopped cluster as running discards the entries
        on its members' disks.

        Args:
            verdict: Whether the map and this node's disk suggest a stop.
            tier_map: The current map.
            incarnation: The id of this node's current run.
            disk_saved_by: The id of the run that saved this node's disk. It is empty if there is
                none, and None until the disk is open.
        """
        me = tier_map.member(self._settings.id)

        # If nothing suggests a stop, keep watching until we have joined. A sign may yet appear, as
        # the map may still show a crashed voter as serving.
        is_stop_suggested = verdict is StopVerdict.SUSPECTED or self._has_seen_stopped_voter
        if not is_stop_suggested:
            return _has_joined(me, incarnation)

        are_other_disks_at_risk = bool(_others_serving(tier_map, self._settings.id))
        if are_other_disks_at_risk:
            return False

        # Our own disk is at risk only if our previous process was the last one to serve.
        is_own_disk_at_risk = (
            me is not None
            and _is_previous_process_listed(me, incarnation)
            and _may_disk_have_entries(me, tier_map, disk_saved_by)
        )
        return not is_own_disk_at_risk

    def _do_pings_show_running_cluster(self, tier_map: TierMap, incarnation: str) -> bool:
        """Return whether a starting node has heard enough pings to treat the cluster as running.

        One ping may come from the only survivor of a crash. If this node joined then, the crashed
        members would lose the persistent values on their disks.
        """
        node = self._settings.id

        # Collect the last ping of each other serving member from which this node has heard.
        pings = {}
        for member in _others_serving(tier_map, self._settings.id):
            ping = self._last_ping(member)
            if ping is not None:
                pings[member.id] = ping

        if not pings:
            return False

        has_persistent_values = tier_map.has_ledgers
        if not has_persistent_values:
            return True  # Nothing can be lost, so one ping is enough.

        # Members ping mainly the nodes that grant leases (the grantors). If we are not one of them,
        # and suspect a clean stop rather than a crash, we have to make do with one ping too.
        grantors = tier_map.lease_grantors
        if self._has_sign_of_clean_stop and node not in grantors:
            return True

        live_grantors = pings.keys() & grantors
        if len(live_grantors) > len(grantors) / 2:
            return True  # A majority of the grantors is running.

        # Otherwise the members that have pinged must hold all entries between them.
        silent_members = [m.id for m in _others_serving(tier_map, node) if m.id not in pings]
        if _is_previous_process_listed(tier_map.member(node), incarnation):
            silent_members.append(node)  # Our own previous process is gone too.

        if not silent_members:
            return True
        if len(silent_members) > 1:
            return False  # Together they may have all copies of some entry.
        return _do_others_have_copies(silent_members[0], pings, tier_map)

    def resume(
        self, tier_map: TierMap, timeout_multiplier: float, now: float
    ) -> tuple[list[Proposal], list[Action]]:
        """Propose that a stopped cluster resumes, once all members are back or the wait is over.

        Call this only while this node is a member, and is not stopping.

        Returns:
            The proposal, if it is due, and any log line about the wait.
        """
        if not tier_map.is_stopped:
            self._waits_since = None
            return [], []

        # Start the timer for the missing members. It keeps restarting while too few are back.
        is_timeout_suspended = _is_resume_timeout_suspended(tier_map)
        if self._waits_since is None or is_timeout_suspended:
            self._waits_since = now
        remaining_s = self._waits_since + self._settings.start_wait_s - now

        late_members = tier_map.awaited
        should_keep_waiting = is_timeout_suspended or remaining_s > 0
        if late_members and should_keep_waiting:
            return [], self._log_wait(late_members, remaining_s, now)

        # A member that has come back may have exited again, without the map showing it.
        if not self._are_up_members_alive(tier_map, timeout_multiplier, now):
            return [], []

        stop_version = tier_map.stop.since
        command = ResumeCluster(id="", by=self._settings.id, since=stop_version, late=late_members)
        return [Proposal(SUBJECT, key=(stop_version, late_members), command=command)], []

    def _are_up_members_alive(
        self, tier_map: TierMap, timeout_multiplier: float, now: float
    ) -> bool:
        """Return whether each other UP member has rejoined since the stop, and has just pinged.

        The map alone does not prove that a member is back, and neither does an old ping:

        1. A comes back, pings us, and is stopped again while there is no quorum. It stays UP.
        2. The last awaited members come back, and we resume just before A's next process joins.
        3. That process joins a running cluster, and so has to discard its disk.

        Only the grantors are sure to hear all members this often, so it is usually they who resume.
        """
        oldest_ping_at = now - self._settings.detector.down_after_s * timeout_multiplier
        return all(
            tier_map.is_back(member) and self._is_alive(member, since=oldest_ping_at)
            for member in tier_map.up
            if member.id != self._settings.id
        )

    def _last_ping(self, member: Member) -> PingReceived | None:
        """Return the member's last ping, if it came from the incarnation that the map shows."""
        ping = self._last_pings.get(member.id)
        return ping if ping and ping.incarnation == member.incarnation else None

    def _is_alive(self, member: Member, since: float) -> bool:
        """Return whether the member has pinged since that time, without announcing its exit."""
        ping = self._last_ping(member)
        return ping is not None and ping.at >= since and not ping.leaving

    def _log_wait(
        self, late_members: tuple[str, ...], remaining_s: float, now: float
    ) -> list[Action]:
        """Tell the operator periodically which members the cluster is waiting for."""
        if now < self._next_log_at:
            return []
        self._next_log_at = now + LOG_INTERVAL_S

        names = ", ".join(late_members)
        return [log("info", "waits_for_members", members=names, left_s=round(remaining_s))]


def _is_resume_timeout_suspended(tier_map: TierMap) -> bool:
    """Return whether a stopped cluster must wait for its missing members without a time limit.

    Resuming without a member invalidates that member's disk. So the time limit applies only once at
    least half of the members are back. One node that was started by mistake then does no harm.
    """
    is_any_still_saving = any(member.stopping for member in tier_map.members)
    if is_any_still_saving:
        return True

    # Count the members that are back. One that has only now joined the cluster does not count.
    ids_in_ring = tier_map.ids_in_ring
    returned_count = 0
    for member in tier_map.up:
        was_member_before_stop = member.has_saved_disk or member.id in ids_in_ring
        if was_member_before_stop and tier_map.is_back(member):
            returned_count += 1

    missing_count = len(tier_map.awaited)
    return returned_count < missing_count


def _others_serving(tier_map: TierMap, node: str) -> list[Member]:
    return [member for member in tier_map.serving if member.id != node]


def _has_joined(me: Member | None, incarnation: str) -> bool:
    """Return whether the tier map lists this very process, not an earlier one, as the member."""
    return me is not None and me.process == process_of(incarnation)


def _is_previous_process_listed(me: Member | None, incarnation: str) -> bool:
    """Whether the map still shows an earlier process of this node as serving."""
    return me is not None and me.serves and not _has_joined(me, incarnation)


def _may_disk_have_entries(me: Member, tier_map: TierMap, disk_saved_by: str | None) -> bool:
    """Return whether this node's previous process may have left entries on its disk."""
    if disk_saved_by is None:
        return True  # The disk is not open yet, so we cannot tell.

    was_saved_cleanly = disk_saved_by == me.incarnation
    has_persistent_values = tier_map.has_ledgers  # These survive a crash too.
    return was_saved_cleanly or has_persistent_values


def _is_only_minority_running(tier_map: TierMap, ended_incarnations: dict[str, str]) -> bool:
    """Return whether so many members have shut down that the cluster must count as stopped.

    If a minority went on alone, it would take over the keys of the others without their values. A
    stopped cluster waits for their disks instead.

    Args:
        tier_map: The map, which may still show members as serving that have shut down.
        ended_incarnations: For each node, the id of a run that is known to have shut down.
    """
    if tier_map.is_stopped:
        return False

    still_running = [
        member
        for member in tier_map.serving
        if ended_incarnations.get(member.id) != member.incarnation
    ]
    has_unrecorded_shutdown = len(still_running) < len(tier_map.serving)
    is_minority = len(still_running) < len(tier_map.present) / 2
    return has_unrecorded_shutdown and is_minority


def _do_others_have_copies(node: str, pings: Mapping[str, PingReceived], tier_map: TierMap) -> bool:
    """Return whether the other serving members have copies of all entries of ``node``.

    ``pings`` has the last ping of each of those members.
    """
    if tier_map.copies <= 1:
        return False

    for member in members_that_must_sync(_others_serving(tier_map, node)):
        ping = pings[member.id]
        is_synced = ping.fully_synced and ping.map_version >= tier_map.ring_version
        has_missed_writes = node in member.out_of_sync
        if not is_synced or has_missed_writes:
            return False
    return True


def _form_quorum(members: list[Member], tier_map: TierMap) -> bool:
    """Return whether these members include a majority of the voters, and so can commit."""
    included_voters = [member for member in members if member.votes]
    all_voters = tier_map.raft_voters or tier_map.voters
    return len(included_voters) > len(all_voters) / 2
