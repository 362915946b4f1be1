"""Decides when a stopped cluster serves again, and detects stops that the tier map did not record.

After a crash, the map still shows members as running. Declaring them dead would discard their
disks, so a starting node first listens for their pings. Members ping mainly the *grantors*, which
give out the leases to serve. Each join of a process is an *incarnation*.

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
        self._last_pings: dict[str, PingReceived] = {}
        # By member, the incarnation that announced its exit while there was no quorum.
        self._exited_incarnations: dict[str, str] = {}

        self.verdict = StopVerdict.NO_SUSPICION
        self._verdict_since = 0.0
        self.must_delay_join = False

        # What any map has shown so far. A later map may not show it any more.
        self._is_suspicion_cleared = False
        self._has_seen_stopped_voter = False  # while this node was a grantor
        self._suspects_stop = False  # the last members may have stopped without a quorum

        # The wait for late members of a stopped cluster.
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
        saved_incarnation: str | None,
        timeout_multiplier: float,
        now: float,
    ) -> list[Proposal]:
        """Propose marking the cluster as stopped, if it has stopped without recording that.

        Pings from other members end the suspicion of such a stop, and a long silence confirms it.

        Args:
            tier_map: The map, which must be current.
            incarnation: This process's incarnation.
            saved_incarnation: The incarnation that closed this node's disk. It is empty if
                there is none, and None until the disk is open.
            timeout_multiplier: The factor by which waits are lengthened on a busy host.
            now: Monotonic seconds.
        """
        node = self._settings.id
        verdict = self._assess_cluster(tier_map, incarnation, saved_incarnation)
        if verdict is not self.verdict:
            self.verdict = verdict
            self._verdict_since = now
        rules = RULES[verdict]  # whether to join meanwhile, and how long to listen for pings

        # Joining in place of our previous process would invalidate the disk that it has left.
        would_replace_old_process = _lists_earlier_process(tier_map.member(node), incarnation)
        self.must_delay_join = would_replace_old_process and not rules.may_join

        # Listen for pings first, unless there is no other member that could send any.
        wait_s = rules.timeouts_to_wait * self._settings.detector.down_after_s * timeout_multiplier
        is_stop_suspected = verdict is StopVerdict.SUSPECTED
        has_nobody_to_hear = is_stop_suspected and not _others_serving(tier_map, node)
        if now < self._verdict_since + wait_s and not has_nobody_to_hear:
            return []

        # This command marks the cluster as stopped, so that it waits for the members' disks.
        command = AwaitDisks(id="", by=node, known_version=tier_map.version)
        return [Proposal(SUBJECT, key=("await", tier_map.ring_version), command=command)]

    def _assess_cluster(
        self, tier_map: TierMap, incarnation: str, saved_incarnation: str | None
    ) -> StopVerdict:
        """Work out whether the cluster may have stopped, although the map shows it as running.

        The map and this node's disk may raise that suspicion. Once it has been cleared, for example
        by pings from other members, it is not raised again.

        Args:
            tier_map: The current map.
            incarnation: This process's incarnation.
            saved_incarnation: The incarnation that closed this node's disk, if known.
        """
        verdict = StopVerdict.CLEARED
        if not self._is_suspicion_cleared:
            suspicion = self._assess_from_map(tier_map, incarnation, saved_incarnation)
            self._is_suspicion_cleared = (
                tier_map.is_stopped
                or self._is_stop_irrelevant(suspicion, tier_map, incarnation, saved_incarnation)
                or self._do_pings_show_running_cluster(tier_map, incarnation)
            )
            if not self._is_suspicion_cleared:
                verdict = suspicion

        # Knowing that members have shut down overrides even a cleared suspicion.
        closed_incarnations = dict(self._exited_incarnations)
        closed_incarnations[self._settings.id] = saved_incarnation or ""
        if _is_only_minority_running(tier_map, closed_incarnations):
            return StopVerdict.STOPPED
        return verdict

    def _assess_from_map(
        self, tier_map: TierMap, incarnation: str, saved_incarnation: str | None
    ) -> StopVerdict:
        """Work out from the map and this node's disk alone whether the cluster may have stopped.

        It may have stopped cleanly without a quorum to record that, or it may have crashed. A crash
        is possible whenever the map still lists this node's previous process, but only a grantor
        gets enough pings to find out.
        """
        self._look_for_signs_of_stop(tier_map, saved_incarnation)
        if self._suspects_stop:
            return StopVerdict.SUSPECTED

        # A crash of the cluster matters only if there are persistent values to lose.
        if not tier_map.has_ledgers:
            return StopVerdict.NO_SUSPICION

        # Only the lease grantors get enough pings to decide.
        me = tier_map.member(self._settings.id)
        is_grantor = self._settings.id in tier_map.lease_grantors
        if _lists_earlier_process(me, incarnation):
            return StopVerdict.SUSPECTED if is_grantor else StopVerdict.CANNOT_TELL

        # A grantor that had no keys has joined at once, but must still listen for pings. Otherwise:
        # 1. The power fails. All nodes restart, and A waits for its disk before it rejoins.
        # 2. This grantor hears no pings from A's old incarnation, and votes it out.
        # 3. A's disk is invalid now.
        is_up = _has_joined(me, incarnation) and me in tier_map.up
        return StopVerdict.SUSPECTED if is_grantor and is_up else StopVerdict.NO_SUSPICION

    def _look_for_signs_of_stop(self, tier_map: TierMap, saved_incarnation: str | None) -> None:
        """Remember any sign that the last members stopped cleanly, but could not commit that.

        ``saved_incarnation`` is the incarnation that closed this node's disk, if known.
        """
        node = self._settings.id

        # The map shows the process that has closed this node's disk as still serving.
        me = tier_map.member(node)
        if me is not None and me.serves and me.incarnation == saved_incarnation:
            self._suspects_stop = True

        # A voter has stopped, and the other serving members are too few for a quorum.
        has_any_voter_stopped = any(voter.has_stopped_cleanly for voter in tier_map.voters)
        if node in tier_map.lease_grantors and has_any_voter_stopped:
            self._has_seen_stopped_voter = True
        others = _others_serving(tier_map, node)
        if self._has_seen_stopped_voter and others and not _form_quorum(others, tier_map):
            self._suspects_stop = True

    def _is_stop_irrelevant(
        self,
        verdict: StopVerdict,
        tier_map: TierMap,
        incarnation: str,
        saved_incarnation: str | None,
    ) -> bool:
        """Return whether it no longer matters if the cluster has stopped without recording that.

        It matters only while joining, or voting members out, could invalidate a disk's entries.

        Args:
            verdict: Whether the map and this node's disk suggest such a stop.
            tier_map: The current map.
            incarnation: This process's incarnation.
            saved_incarnation: The incarnation that closed this node's disk. It is empty if
                there is none, and None until the disk is open.
        """
        me = tier_map.member(self._settings.id)

        # Without any suspicion, keep watching until this process has joined. Until then the map may
        # still show a crashed voter as serving.
        has_any_suspicion = verdict is StopVerdict.SUSPECTED or self._has_seen_stopped_voter
        if not has_any_suspicion:
            return _has_joined(me, incarnation)

        # The disks of other serving members could still be lost.
        if _others_serving(tier_map, self._settings.id):
            return False
        if me is None or not _lists_earlier_process(me, incarnation):
            return True  # No previous process of this node has left a disk to protect either.

        # This node was the last to serve, so there is no member to copy entries from. The stop
        # matters if its disk may have any: unless the cluster is marked as stopped, the members
        # that are back would serve at once, without those entries.
        is_disk_unknown = saved_incarnation is None
        has_saved_entries = saved_incarnation == me.incarnation
        may_disk_have_entries = is_disk_unknown or has_saved_entries or tier_map.has_ledgers
        return not may_disk_have_entries

    def _do_pings_show_running_cluster(self, tier_map: TierMap, incarnation: str) -> bool:
        """Return whether pings show that the cluster still runs, or can run without losing data."""
        node = self._settings.id
        others = _others_serving(tier_map, node)
        pings = {}
        for member in others:
            ping = self._last_ping(member)
            if ping is not None:
                pings[member.id] = ping
        if not pings:
            return False

        # One ping is enough if there are no persistent values to lose. It is also enough for a node
        # that suspects a stop but is not a grantor, because few members ping such a node.
        grantors = tier_map.lease_grantors
        has_persistent_values = tier_map.has_ledgers
        is_suspicious_non_grantor = self._suspects_stop and node not in grantors
        if not has_persistent_values or is_suspicious_non_grantor:
            return True

        # The sender of a single ping may be the only survivor of a crash. If this node joined
        # then, it and the other crashed members would lose the persistent values on their disks.
        # So require pings from a majority of the grantors.
        live_grantors = pings.keys() & grantors
        if len(live_grantors) > len(grantors) / 2:
            return True

        # The cluster can also run if at most one member is missing, and that one has replicas.
        missing = [member.id for member in others if member.id not in pings]
        if _lists_earlier_process(tier_map.member(node), incarnation):
            missing.append(node)
        if not missing:
            return True
        return len(missing) == 1 and _do_others_have_copies(missing[0], pings, tier_map)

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

        is_timeout_suspended = _is_resume_timeout_suspended(tier_map)
        if self._waits_since is None or is_timeout_suspended:
            self._waits_since = now
        remaining_s = self._waits_since + self._settings.start_wait_s - now

        late_members = tier_map.awaited
        if late_members and (remaining_s > 0 or is_timeout_suspended):
            return [], self._log_wait(late_members, remaining_s, now)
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
    """Return whether a stopped cluster has to wait for its missing members without a time limit.

    That is so while members are still saving their entries, or while fewer members are back than
    are missing. Otherwise one node that was started by mistake would resume the cluster, and so
    invalidate all other disks.
    """
    if any(member.stopping for member in tier_map.members):
        return True

    # New members have neither a saved disk nor a position in the ring, and do not count.
    ring_nodes = {node for node, *_ in tier_map.ring}
    returned_members = [
        member
        for member in tier_map.up
        if tier_map.is_back(member) and (member.saved_incarnation or member.id in ring_nodes)
    ]
    return len(returned_members) < len(tier_map.awaited)


def _others_serving(tier_map: TierMap, node: str) -> list[Member]:
    return [member for member in tier_map.serving if member.id != node]


def _has_joined(me: Member | None, incarnation: str) -> bool:
    """Return whether the tier map lists this very process, not an earlier one, as the member."""
    return me is not None and me.process == process_of(incarnation)


def _lists_earlier_process(me: Member | None, incarnation: str) -> bool:
    """Whether the map still shows an earlier process of this node as serving."""
    return me is not None and me.serves and not _has_joined(me, incarnation)


def _is_only_minority_running(tier_map: TierMap, closed_incarnations: dict[str, str]) -> bool:
    """Return whether the cluster must count as stopped, because only a minority still runs.

    A member that has shut down may have the only copies of some values on its disk. If a minority
    went on alone, it would take over that member's keys without the values. A stopped cluster
    waits for that disk instead.

    Args:
        tier_map: The map, which may still show members as serving that have shut down.
        closed_incarnations: By node id, the incarnation that is known to have shut down.
    """
    if tier_map.is_stopped:
        return False

    still_running = [
        member
        for member in tier_map.serving
        if closed_incarnations.get(member.id) != member.incarnation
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
