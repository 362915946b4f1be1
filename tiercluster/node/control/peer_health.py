"""The other members as this node sees them: silent, back, or with a different map. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass

from tiercluster.node.membership.patience import Patience
from tiercluster.node.messages import PeerLatency, PingReceived, ShardReport, ShardStats, ShardTurn
from tiercluster.node.settings import DetectorSettings, NodeSettings
from tiercluster.tiermap import (
    Command,
    Member,
    NodeState,
    NodeStopped,
    ReportReachable,
    ReportUnreachable,
    TierMap,
    evidence,
)

from .proposals import Proposal


def may_wait(report: ShardReport) -> bool:
    """Whether the report is routine and need not wake the control worker."""
    match report:
        case PeerLatency() | ShardStats() | PingReceived(leaving=False) | ShardTurn(is_news=False):
            return True
        case _:
            return False


class PeerHealth:
    """Turns the detector's findings into proposals, and compares map digests."""

    def __init__(self, settings: NodeSettings) -> None:
        self._node = settings.id
        self._detector = FailureDetector(settings.detector, settings.id)
        self._detection = Detection((), frozenset(), 0.0)
        self._told_split_at = -1

    @property
    def withheld(self) -> frozenset[str]:
        """The members whose pings get no grant."""
        return self._detection.withheld

    @property
    def patience(self) -> float:
        """The current factor for all times of the detector and the lease."""
        return self._detection.patience

    def next_silence(self) -> float:
        """When the next member loses its grants if no member is heard any more."""
        return self._detector.next_silence()

    @property
    def is_at_ease(self) -> bool:
        """Whether no member is silent and the map needs no report or withdrawal."""
        return not (self._detection.withheld or self._detection.findings)

    def heard(self, heard: PingReceived, mine: TierMap, has_quorum: bool) -> bool:
        """True if the peer's map differs from ours at the same version, once for each version.
        Without a quorum nobody is behind: it could not be voted out, and we may need its grants."""
        is_behind = has_quorum and heard.map_version < mine.version
        self._detector.has_map(heard.node, heard.map_version, is_behind, heard.at)
        self._detector.heard(
            heard.node, heard.incarnation, heard.at, heard.leaving, heard.leased_until
        )
        if heard.map_version != mine.version or heard.digest == mine.digest:
            return False
        is_news, self._told_split_at = self._told_split_at != mine.version, mine.version
        return is_news

    def shard_turned(self, turn: ShardTurn) -> float:
        """How long the shard was stalled, 0 if it was not."""
        return self._detector.shard_turned(turn.at, turn.withheld)

    def tick(self, now: float, tier_map: TierMap, unsettled: frozenset[str]) -> float:
        """How long this node was stalled, 0 if it was not."""
        self._detection = self._detector.tick(now, tier_map, unsettled)
        return self._detection.stalled_s

    def desires(self, incarnation: str) -> list[Proposal]:
        """The reports and withdrawals that the map lacks; ``incarnation`` is this node's."""
        return [self._desire(finding, incarnation) for finding in self._detection.findings]

    def _desire(self, finding: Silent | Leaving | Back, incarnation: str) -> Proposal:
        node, theirs = finding.node, finding.incarnation
        command: Command
        match finding:
            case Silent(silent_s=silent_s, lost=lost):
                command = ReportUnreachable(
                    id="",
                    by=self._node,
                    node=node,
                    incarnation=theirs,
                    by_incarnation=incarnation,
                    lost=lost,
                    evidence=evidence(silent_s=round(silent_s, 3)),
                )
            case Leaving():
                command = NodeStopped(id="", by=node, node=node, incarnation=theirs)
            case Back():
                command = ReportReachable(id="", by=self._node, node=node, incarnation=theirs)
        is_lost = isinstance(finding, Silent) and finding.lost
        wish = (type(command).__name__, theirs, incarnation, is_lost)
        return Proposal(f"peer:{node}", wish, command)


# --- Failure detector -----------------------------------------------------------------------------
# Detects silent members, to withhold their grants and report them. Pure, one per node.
#
#     HEARD --silent for almost as long as we wait--> WITHHELD --silent for longer--> REPORTED
#     HEARD --it says that it leaves--> STOPPED
#     WITHHELD --heard--> HEARD
#     REPORTED --heard, our report's outcome known, our withdrawal applied--> HEARD
#
# We wait for down_after_s, and longer on a busy host (`patience`). The order keeps leases safe:
# first we stop granting, then the granted lease ends, then we report. Grants resume only when the
# applied map shows no report of ours and none in flight could still be applied.
#
# A member whose map stays behind ours serves nothing: no grant under a newer map counts for it.
# After STUCK_S its pings no longer count here, so it goes the way of a silent one.

LOST = 4.0  # times the silence that a report requires
LEAD_S = 0.05  # how long grants are withheld before the report
STUCK_S = 5.0  # enough for a follower to give up two members and hear a third
ETCD_BLIND_S = 3.5  # until a node has surely noticed that it no longer reaches etcd


@dataclass(frozen=True, slots=True)
class Silent:
    """Propose ReportUnreachable. ``lost``: the member has been silent for much longer than a report
    requires."""

    node: str
    incarnation: str
    silent_s: float
    lost: bool = False


@dataclass(frozen=True, slots=True)
class Leaving:
    """The member said that it no longer serves. Every node that heard this proposes NodeStopped."""

    node: str
    incarnation: str


@dataclass(frozen=True, slots=True)
class Back:
    """Propose ReportReachable."""

    node: str
    incarnation: str


@dataclass(frozen=True, slots=True)
class Detection:
    """The result of a tick: the reports and withdrawals that the map lacks, and the members that
    get no grants. ``stalled_s`` is above 0 if this node was stopped and all timers restarted;
    ``patience`` is the current factor for all times."""

    findings: tuple[Silent | Leaving | Back, ...]
    withheld: frozenset[str]
    stalled_s: float
    patience: float = 1.0


@dataclass(slots=True)
class _Peer:
    incarnation: str
    heard_at: float
    leased_until: float = 0.0  # by our grants
    alone_until: float = 0.0  # it may not know of this node, and then needs no grants
    is_leaving: bool = False
    is_silent: bool = False  # found silent, and not heard from since
    version: int = 0  # of its map
    behind_since: float = math.inf  # at that version


class FailureDetector:
    """``node`` is this node's id. Times are monotonic seconds."""

    def __init__(self, settings: DetectorSettings, node: str) -> None:
        self._settings = settings
        self._node = node
        self._peers: dict[str, _Peer] = {}
        self._patience = Patience(settings)
        self._patience_s = settings.down_after_s
        self._ticked_at: float | None = None
        self._my_incarnation = ""
        self._shard_turned_at: float | None = None
        self._obeyed: frozenset[str] = frozenset()

    def heard(
        self, node: str, incarnation: str, at: float, leaving: bool, leased_until: float = 0.0
    ) -> None:
        """A ping of ``node`` arrived at ``at``, and our answer lets it serve until
        ``leased_until``. Ignored if no map shows this incarnation."""
        peer = self._peers.get(node)
        if peer is None or peer.incarnation != incarnation:
            return
        peer.is_leaving |= leaving
        if at - peer.behind_since > STUCK_S * self._patience.factor(at):
            if leased_until > at:  # an answer without a grant must not put off the report
                peer.leased_until = max(peer.leased_until, leased_until)
            return
        self._patience.ended(at - peer.heard_at, at)
        peer.heard_at = max(peer.heard_at, at)
        peer.leased_until = max(peer.leased_until, leased_until)
        peer.is_silent, peer.alone_until = False, 0.0

    def has_map(self, node: str, version: int, is_behind: bool, at: float) -> None:
        """A ping shows this version of the map; call it before `heard`."""
        peer = self._peers.get(node)
        if peer is None:
            return
        if not is_behind or version != peer.version:
            peer.version, peer.behind_since = version, math.inf
        if is_behind:
            peer.behind_since = min(peer.behind_since, at)

    def shard_turned(self, at: float, withheld: frozenset[str]) -> float:
        """The shard's loop has run, and grants nothing to ``withheld``. Returns how long it was
        stalled, or 0. Pings arrive through this loop, so all timers restart after a stall."""
        before, self._shard_turned_at = self._shard_turned_at, at
        self._obeyed = withheld
        return self._notice_stall(before, at)

    def tick(self, now: float, tier_map: TierMap, unsettled: frozenset[str]) -> Detection:
        """``unsettled``: members about whom a report of ours is in flight."""
        others = [m for m in tier_map.members if m.state is NodeState.UP and m.id != self._node]
        self._follow(others, tier_map, now)
        stalled_s = self._notice_stall(self._ticked_at, now)
        self._ticked_at = now
        patience = self._patience.factor(now)
        self._patience_s = self._settings.down_after_s * patience
        withheld = frozenset(m.id for m in others if self._is_withheld(m, now, unsettled))
        findings = [self._finding(m, now) for m in others if m.id not in unsettled]
        return Detection(tuple(f for f in findings if f is not None), withheld, stalled_s, patience)

    def next_silence(self) -> float:
        """When the first member loses its grants if no member is heard from now on."""
        heard_at = min((peer.heard_at for peer in self._peers.values()), default=math.inf)
        return heard_at + self._patience_s - LEAD_S

    def _follow(self, others: list[Member], tier_map: TierMap, now: float) -> None:
        """Start a fresh timer for a member that has just come UP, or for all if this node has:
        before that, nobody pings us."""
        me = tier_map.member(self._node)
        incarnation = me.incarnation if me is not None and me.state is NodeState.UP else ""
        if incarnation != self._my_incarnation:
            self._my_incarnation, self._peers = incarnation, {}
        peers = {}
        for member in others:
            peer = self._peers.get(member.id)
            if peer is None or peer.incarnation != member.incarnation:
                peer = _Peer(member.incarnation, now)
                # With etcd a node can join without the knowledge of the only member.
                if me and member.since_version < me.since_version and tier_map.is_on_etcd:
                    peer.alone_until = now + ETCD_BLIND_S
            peers[member.id] = peer
        self._peers = peers

    def _notice_stall(self, before: float | None, now: float) -> float:
        """How long a loop that last ran at ``before`` was stalled, else 0. After a stall the
        others' silence proves nothing, so their timers restart."""
        late_s = now - before if before is not None else 0.0
        if late_s <= self._settings.stall_s:
            return 0.0
        self._patience.stalled(late_s, now)
        for peer in self._peers.values():
            peer.heard_at, peer.behind_since = max(peer.heard_at, now), math.inf
        return late_s

    def _may_be_reported(self, member: Member) -> bool:
        """Not before the shard has confirmed that it no longer grants anything to the member."""
        return member.id in self._obeyed

    def _silent_s(self, member: Member, now: float) -> float:
        return now - self._peers[member.id].heard_at

    def _is_overdue(self, member: Member, now: float) -> bool:
        peer = self._peers[member.id]
        serves_until = max(peer.leased_until, peer.alone_until)
        is_silent = now - peer.heard_at > self._patience_s and now > serves_until + LEAD_S
        return is_silent or (peer.is_leaving and not member.handed_over)

    def _is_withheld(self, member: Member, now: float, unsettled: frozenset[str]) -> bool:
        return (
            self._is_overdue(member, now)
            or self._silent_s(member, now) > self._patience_s - LEAD_S
            or member.id in unsettled
            or self._node in member.unreachable_by
        )

    def _finding(self, member: Member, now: float) -> Silent | Leaving | Back | None:
        is_overdue, is_reported = self._is_overdue(member, now), self._node in member.unreachable_by
        if is_overdue and self._peers[member.id].is_leaving:
            return Leaving(member.id, member.incarnation)
        silent_s = self._silent_s(member, now)
        is_lost = silent_s > LOST * self._patience_s
        is_news = not is_reported or (is_lost and self._node not in member.lost_by)
        if is_overdue and is_news and self._may_be_reported(member):
            self._peers[member.id].is_silent = True
            return Silent(member.id, member.incarnation, silent_s, is_lost)
        # Neither our own stall nor a longer timeout shows that the member is alive.
        if is_reported and not is_overdue and not self._peers[member.id].is_silent:
            return Back(member.id, member.incarnation)
        return None
