"""The other members as this node sees them: silent, back, or with a different map. Pure."""

from __future__ import annotations

from tiercluster.node.messages import PeerHeard, PeerPaced, ShardReport, ShardStats, ShardTurn
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    Command,
    NodeStopped,
    ReportReachable,
    ReportUnreachable,
    TierMap,
    evidence,
)

from .failure_detector import Back, Detection, FailureDetector, Leaving, Silent
from .proposals import Desire


def may_wait(report: ShardReport) -> bool:
    """Whether the report is routine and need not wake the control worker."""
    match report:
        case PeerPaced() | ShardStats() | PeerHeard(leaving=False) | ShardTurn(is_news=False):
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

    def heard(self, heard: PeerHeard, mine: TierMap, has_quorum: bool) -> bool:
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

    def desires(self, incarnation: str) -> list[Desire]:
        """The reports and withdrawals that the map lacks; ``incarnation`` is this node's."""
        return [self._desire(finding, incarnation) for finding in self._detection.findings]

    def _desire(self, finding: Silent | Leaving | Back, incarnation: str) -> Desire:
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
        return Desire(f"peer:{node}", wish, command)
