"""When a stopped cluster serves again. Pure and level-triggered.

    stopped --all awaited members are back, or `start_wait_s` is over--> ResumeCluster

A cluster stop cannot be committed once the quorum is gone, as when voters are stopped one by one.
The last members save their entries anyway, but the map still shows them as serving. Marking them
DOWN, or replacing their incarnations, would invalidate those disks. So a starting node that may
have found such a map first listens for pings, before it reports any member or rejoins:

    OPEN --the map may hide a stop--> DOUBTING --silence--> AwaitDisks
     |  '--it may, but only grantors can tell--> DEFERRING
     '--from any of these: pings show that it runs, or the map is stopped--> SETTLED

A crash of all leaves such a map, too, and so does a crash of half of the grantors or more: the
others have no lease then, and nobody writes. So once the members keep ledgers, each grantor that
starts listens in the same way, and one ping is no longer enough. Other members get few pings, and
wait until the grantors have decided.

A minority of the members may have kept running, and must not go on without the saved disks either.
In that case any node that knows that a serving member has closed its disk is CERTAIN, and proposes
`AwaitDisks` at once: the member's next process, or a node that got its last ping without a quorum.

`RULES` says what each `Belief` allows.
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
    process_of,
    relied_on,
)

from .actions import Action, log
from .failure_detector import LOST

LOG_EACH_S = 10.0  # between two log lines about the wait
SUBJECT = "start"  # of this module's proposals


class Belief(Enum):
    """Whether a starting process trusts a map that shows the cluster as running."""

    OPEN = auto()  # no reason to doubt it so far
    DEFERRING = auto()  # this node may have a ledger, but gets too few pings to tell
    DOUBTING = auto()  # the cluster may have stopped, so this node listens for pings
    CERTAIN = auto()  # the cluster has stopped: a member has closed its disk, and few still run
    SETTLED = auto()  # the map was found to be right; only CERTAIN can follow


class StartupRules(NamedTuple):
    """What a starting node may do, given how sure it is that the cluster is still running.

    Attributes:
        may_join: It may join while the tier map shows its previous process as serving, although
            that invalidates its disk.
        may_report: It may report members as unreachable, although their disks become invalid when
            they go DOWN.
        patience: After so many timeouts of the failure detector, it proposes to mark the cluster as
            stopped (`AwaitDisks`).
    """

    may_join: bool
    may_report: bool
    patience: float


RULES: Mapping[Belief, StartupRules] = {
    Belief.OPEN: StartupRules(may_join=True, may_report=True, patience=inf),
    Belief.DEFERRING: StartupRules(may_join=False, may_report=True, patience=inf),
    Belief.DOUBTING: StartupRules(may_join=False, may_report=False, patience=LOST),
    Belief.CERTAIN: StartupRules(may_join=False, may_report=False, patience=0.0),
    Belief.SETTLED: StartupRules(may_join=True, may_report=True, patience=inf),
}


class Resumption:
    """Detects a cluster stop that was never committed, and decides when a stopped cluster resumes.

    Attributes:
        holds_join: Whether this node must not join yet, because that could invalidate its disk.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._heard: dict[str, PingReceived] = {}  # each member's last ping
        self._closed: dict[str, str] = {}  # incarnations that announced their exit without a quorum
        self.belief = Belief.OPEN
        self._believed_since = 0.0
        self.holds_join = False
        # What any map has shown so far. A later one may not show it any more.
        self._is_settled = False
        self._follows_stop = False  # this node is a grantor, and a voter had stopped cleanly
        self._suspects_stop = False  # the last members may have stopped without a quorum
        self._waits_since: float | None = None
        self._log_at = 0.0

    @property
    def is_in_doubt(self) -> bool:
        """Whether the cluster may have stopped although the map does not say so.

        Meanwhile this node must report no member.
        """
        return not RULES[self.belief].may_report

    def held_up(self, seconds: float) -> None:
        """Extend the waits for other members by a time in which the control worker did not run."""
        self._believed_since += seconds
        if self._waits_since is not None:
            self._waits_since += seconds

    def ping_received(self, ping: PingReceived, has_quorum: bool) -> None:
        """Record that a member is alive, or that it exits while its stop cannot be committed."""
        self._heard[ping.node] = ping
        if ping.leaving and not has_quorum:
            self._closed[ping.node] = ping.incarnation

    def listen(
        self,
        tier_map: TierMap,
        incarnation: str,
        disk_of: str | None,
        timeout_multiplier: float,
        now: float,
    ) -> list[Proposal]:
        """Propose marking the cluster as stopped (`AwaitDisks`) if it stopped without a record.

        Such a stop is suspected in any of these cases:

        - The tier map shows the process that closed this node's disk as still serving.
        - A Raft voter has stopped, and the other serving members are no quorum.
        - The members keep persistent values on disk.

        Pings end the suspicion (`_is_running`), and a long silence confirms it.

        Call this only with a current map. ``disk_of`` is the incarnation (membership id) that
        closed this node's disk: empty if there is none, and None until the disk is open.
        """
        node = self._settings.id
        belief = self._believe(tier_map, incarnation, disk_of)
        if belief is not self.belief:
            self.belief = belief
            self._believed_since = now
        rules = RULES[belief]
        self.holds_join = not rules.may_join and _is_listed(tier_map.member(node), incarnation)
        wait_s = rules.patience * self._settings.detector.down_after_s * timeout_multiplier
        is_alone = belief is Belief.DOUBTING and not _others_serving(tier_map, node)
        if now < self._believed_since + wait_s and not is_alone:
            return []
        command = AwaitDisks(id="", by=node, known=tier_map.version)
        return [Proposal(SUBJECT, ("await", tier_map.ring_version), command)]

    def _believe(self, tier_map: TierMap, incarnation: str, disk_of: str | None) -> Belief:
        belief = Belief.SETTLED
        if not self._is_settled:
            belief = self._by_map(tier_map, incarnation, disk_of)
            is_moot = self._is_moot(belief, tier_map, incarnation, disk_of)
            is_running = self._is_running(tier_map, incarnation)
            self._is_settled = tier_map.is_stopped or is_moot or is_running
        if _is_only_minority_running(tier_map, self._closed | {self._settings.id: disk_of or ""}):
            return Belief.CERTAIN
        return Belief.SETTLED if self._is_settled else belief

    def _by_map(self, tier_map: TierMap, incarnation: str, disk_of: str | None) -> Belief:
        """Judge from the map and this node's disk, without pings, if the cluster may be stopped."""
        node = self._settings.id
        me = tier_map.member(node)
        others = _others_serving(tier_map, node)
        is_grantor = node in tier_map.grantors
        self._follows_stop |= is_grantor and any(map(_has_stopped, tier_map.voters))
        has_disk = me is not None and me.serves and me.incarnation == disk_of
        lacked_quorum = self._follows_stop and bool(others) and _lack_quorum(others, tier_map)
        self._suspects_stop |= has_disk or lacked_quorum
        if self._suspects_stop:
            return Belief.DOUBTING
        if not tier_map.has_ledgers:
            return Belief.OPEN
        if _is_listed(me, incarnation):
            return Belief.DOUBTING if is_grantor else Belief.DEFERRING
        # A grantor that had no slots joins at once, but must listen before it reports anybody:
        # 1. A, the only voter, is backfilling when the power fails. B serves, and has a ledger.
        # 2. Both start. B gets no pings, and waits for A to decide. A joins, and votes B out.
        is_up = _has_joined(me, incarnation) and me in tier_map.up
        return Belief.DOUBTING if is_grantor and is_up else Belief.OPEN

    def _is_moot(
        self, belief: Belief, tier_map: TierMap, incarnation: str, disk_of: str | None
    ) -> bool:
        """Return whether it no longer matters if the cluster stopped without recording that.

        It matters only while joining, or voting members out, could invalidate the entries saved on
        a disk.
        """
        me = tier_map.member(self._settings.id)
        # A voter that has crashed still serves in the map, until its next process has joined.
        if belief is not Belief.DOUBTING and not self._follows_stop:
            return _has_joined(me, incarnation)
        if _others_serving(tier_map, self._settings.id):
            return False
        if me is None or not _is_listed(me, incarnation):
            return True
        # The last member must not be sure before it knows its disk:
        # 1. It has the map first. Nobody else serves, so there seems to be nothing to wait for.
        # 2. Its disk opens, and it joins a running cluster, with no member left to backfill from.
        # 3. Those that are back serve at once, without the entries that are on that disk.
        return not (tier_map.has_ledgers or disk_of in (None, me.incarnation))

    def _is_running(self, tier_map: TierMap, incarnation: str) -> bool:
        """Return whether pings show that the cluster still runs, or can run without losing data."""
        node = self._settings.id
        grantors = tier_map.grantors
        others = _others_serving(tier_map, node)
        heard = {m.id: ping for m in others if (ping := self._last_ping(m))}
        # Only grantors hear all members. Another node must not declare a stop for lack of pings.
        counts_pings = tier_map.has_ledgers and (node in grantors or not self._suspects_stop)
        if not (heard and counts_pings):
            return bool(heard)
        # One ping proves nothing:
        # 1. A and B crash together. C runs on without a lease, so nobody writes.
        # 2. A starts, and hears C. It joins without its ledger, and they vote B out.
        # 3. The keys of A and B are lost, although both disks have their current values.
        if 2 * len(heard.keys() & grantors) > len(grantors):
            return True
        silent = [m.id for m in others if m.id not in heard]
        if _is_listed(tier_map.member(node), incarnation):
            silent.append(node)
        return not silent or (len(silent) == 1 and _have_copies(silent[0], heard, tier_map))

    def resume(
        self, tier_map: TierMap, timeout_multiplier: float, now: float
    ) -> tuple[list[Proposal], list[Action]]:
        """Propose `ResumeCluster` once all awaited members are back, or `start_wait_s` is over.

        Call this only while this node is a member, and is not stopping.
        """
        if not tier_map.is_stopped:
            self._waits_since = None
            return [], []
        late = tier_map.awaited
        back = [m for m in tier_map.up if tier_map.is_back(m)]
        # The timeout does not run while fewer members are back than are missing; new members do not
        # count. Otherwise one node that was started by mistake would end the stop, and invalidate
        # all other disks. Nor does the timeout run while members are still saving.
        placed = {node for node, *_ in tier_map.ring}
        are_few = sum(bool(m.disk_of) or m.id in placed for m in back) < len(late)
        is_held = are_few or any(m.stopping for m in tier_map.members)
        if self._waits_since is None or is_held:
            self._waits_since = now
        left_s = self._waits_since + self._settings.start_wait_s - now
        if late and (left_s > 0 or is_held):
            return [], self._log_wait(late, left_s, now)
        # The map does not prove that a member is back, and neither does an old ping:
        # 1. A comes back, pings us, and is stopped again while there is no quorum. It stays UP.
        # 2. The last awaited members come back, and we resume just before A's next process joins.
        # 3. That process joins a running cluster, and gives up its disk.
        # Grantors hear all members this often; other nodes may have to leave the proposal to them.
        since = now - self._settings.detector.down_after_s * timeout_multiplier
        others = (m for m in tier_map.up if m.id != self._settings.id)
        if not all(m in back and self._is_alive(m, since) for m in others):
            return [], []
        command = ResumeCluster(id="", by=self._settings.id, since=tier_map.stop.since, late=late)
        return [Proposal(SUBJECT, (tier_map.stop.since, late), command)], []

    def _last_ping(self, member: Member) -> PingReceived | None:
        """Return the member's last ping, if it came from the incarnation that the map shows."""
        ping = self._heard.get(member.id)
        return ping if ping and ping.incarnation == member.incarnation else None

    def _is_alive(self, member: Member, since: float) -> bool:
        """Return whether the member has pinged since that time, without announcing its exit."""
        ping = self._last_ping(member)
        return ping is not None and ping.at >= since and not ping.leaving

    def _log_wait(self, late: tuple[str, ...], left_s: float, now: float) -> list[Action]:
        """Tell the operator, every LOG_EACH_S, which members the cluster is waiting for."""
        if now < self._log_at:
            return []
        self._log_at = now + LOG_EACH_S
        return [log("info", "waits_for_members", members=", ".join(late), left_s=round(left_s))]


def _others_serving(tier_map: TierMap, node: str) -> list[Member]:
    return [m for m in tier_map.serving if m.id != node]


def _has_joined(me: Member | None, incarnation: str) -> bool:
    """Return whether the tier map lists this very process, not an earlier one, as the member."""
    return me is not None and me.process == process_of(incarnation)


def _is_listed(me: Member | None, incarnation: str) -> bool:
    """Whether the map still shows an earlier process of this node as serving."""
    return me is not None and me.serves and not _has_joined(me, incarnation)


def _has_stopped(member: Member) -> bool:
    """Whether the member is DOWN after a clean stop, rather than a failure."""
    return member.has_stopped_cleanly


def _is_only_minority_running(tier_map: TierMap, closed: dict[str, str]) -> bool:
    """Whether the cluster must count as stopped, because only a minority still runs.

    ``closed`` has, by node id, the incarnations (membership ids) known to have shut down. The
    result is True if the tier map still shows some of them as serving, and the other serving
    members are fewer than half of the cluster.
    """
    # If the rest went on without them:
    # 1. A and B hand over their keys to C and D, and stop. That was the quorum.
    # 2. C stops, with the only copies on its disk. D runs on.
    # 3. All start again. C is DOWN or backfilling, so D owns its keys, without their entries.
    rest = sum(closed.get(m.id) != m.incarnation for m in tier_map.serving)
    is_any_closed = rest < len(tier_map.serving)
    return is_any_closed and 2 * rest < len(tier_map.present) and not tier_map.is_stopped


def _have_copies(node: str, pings: Mapping[str, PingReceived], tier_map: TierMap) -> bool:
    """Whether the other serving members, whose pings these are, have all entries of ``node``."""
    return tier_map.copies > 1 and all(
        pings[m.id].fully_synced
        and pings[m.id].map_version >= tier_map.ring_version
        and node not in m.out_of_sync
        for m in relied_on(_others_serving(tier_map, node))
    )


def _lack_quorum(members: list[Member], tier_map: TierMap) -> bool:
    """Whether these members include no majority of the voters, and so could commit nothing."""
    return 2 * sum(m.votes for m in members) <= len(tier_map.raft_voters or tier_map.voters)
