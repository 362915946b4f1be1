"""Gray failure: takes out a tier of this node that is much slower than those of its peers. Pure.

    IN STEP --above its bar--> LAGGING --for sustain_s, without a break--> SLOW
       ^-----not above it, or not to be judged------+----------------------+

    SLOW --two peers, none of the class out--> TierFailed proposed until the map shows it
         --otherwise--> logged once, and used as before
    taken out --a probe within the bar--> comes back as after any outage
              --a slower probe--> that probe has failed

The threshold (the bar) is ``factor`` times the peers' median, but at least ``floor_s``. Reads and
writes are compared separately. A tier is judged only if it and its peers have enough operations,
and a slowdown of all nodes does not count as SLOW. One peer is enough for a verdict, but two are
needed to act on it: with only two members, nobody can tell which one is slow.

The shard uses the tier until the map says DOWN.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from tiercluster.node.common.latency import Pace
from tiercluster.node.common.messages import PeerLatency
from tiercluster.node.common.proposals import Proposal
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    SLOW,
    TIERS,
    Command,
    Evidence,
    NodeState,
    Outcome,
    OutcomeCode,
    Tier,
    TierFailed,
    TierMap,
    TierRef,
    brief,
    evidence,
    refusal_of_slow,
)

FRESH_S = 3.0  # latency reports arrive once a second; older ones are ignored
PEERS_TO_ACT = 2
WORK = ("reads", "writes")


@dataclass(frozen=True, slots=True)
class Slow:
    """A finding that a tier's read or write latency has long exceeded the threshold ``bar_s``."""

    tier: Tier
    work: str  # reads or writes
    mine: Pace
    peers_s: float  # the median of the peers' 95th percentiles
    peers: int
    bar_s: float

    @property
    def may_act(self) -> bool:
        """Whether enough peers were compared to justify taking the tier out of service."""
        return self.peers >= PEERS_TO_ACT

    @property
    def text(self) -> str:
        mine = self.mine.p95_s * 1000
        theirs = self.peers_s * 1000
        return f"p95 of {self.work} {mine:.1f} ms, compared with {theirs:.1f} ms on its peers"

    @property
    def evidence(self) -> Evidence:
        return evidence(
            work=self.work,
            p95_ms=round(self.mine.p95_s * 1000, 1),
            peers_p95_ms=round(self.peers_s * 1000, 1),
            bar_ms=round(self.bar_s * 1000, 1),
            peers=self.peers,
            operations=self.mine.operations,
        )


@dataclass(slots=True)
class _Measurement:
    """The latest read and write latencies of one member's tier, and when they arrived."""

    incarnation: str
    paces: tuple[Pace, Pace]
    at: float


class SlowTiers:
    """Finds this node's tiers that work, but too slowly. Without errors, no breaker would open.

    Attributes:
        found: The number of findings since the start.
        refused: How many of those left the tier in service.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._node = settings.id
        self._settings = settings.slowness
        self._measurements: dict[tuple[str, Tier], _Measurement] = {}
        self._above_since: dict[tuple[Tier, str], float] = {}
        # For each slow tier, the last reported reason why it stays in service; empty if there is
        # none.
        self._refusals: dict[Tier, str] = {}
        self._limits: dict[Tier, float] = {}  # the slowest acceptable probe of each ejected tier
        self._wanted: dict[Tier, Slow] = {}
        self.found = self.refused = 0

    # --- events ---------------------------------------------------------------------------------

    def measured(self, paces: Sequence[tuple[Pace, Pace]], incarnation: str, now: float) -> None:
        """Record the latencies of our own tiers, in the order of TIERS."""
        for tier, pair in zip(TIERS, paces, strict=True):
            self._measurements[self._node, tier] = _Measurement(incarnation, pair, now)

    def peer_measured(self, measured: PeerLatency, now: float) -> None:
        """Record the latencies that a peer reports for its tier."""
        self._measurements[measured.node, measured.tier] = _Measurement(
            measured.incarnation, measured.paces, now
        )

    def decided(self, command: Command, outcome: Outcome) -> tuple[Tier, Evidence] | None:
        """Return the tier and the evidence if this outcome has taken a slow tier out of service."""
        if not isinstance(command, TierFailed) or not command.is_slow:
            return None
        is_done = outcome.code is OutcomeCode.DONE and command.ref.tier in self._wanted
        return (command.ref.tier, command.evidence) if is_done else None

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, tier_map: TierMap, now: float) -> list[tuple[Slow, str]]:
        """Judge all tiers, and return the new or changed findings, for the log.

        Each comes with a refusal, which says why the tier stays in service. If the refusal is
        empty, `proposals` takes the tier out.
        """
        slow = {s.tier: s for s in self.judge(tier_map, now)}
        before = self._refusals
        self._refusals = refusals = {tier: self._refusal(s, tier_map) for tier, s in slow.items()}
        self._wanted = {tier: s for tier, s in slow.items() if not refusals[tier]}
        findings = [
            (slow[tier], refusal)
            for tier, refusal in refusals.items()
            if before.get(tier) != refusal
        ]
        self.found += len(findings)
        self.refused += sum(bool(refusal) for _, refusal in findings)
        self._update_limits(tier_map, now)
        return findings

    def _update_limits(self, tier_map: TierMap, now: float) -> None:
        """Set how fast probes must be for a tier that was taken out as slow.

        Without a limit the tier would pass its probes and return as slow as before. The threshold
        is also read from the evidence in the map, so a restart does not forget it.
        """
        me = tier_map.member(self._node)
        if me is None:
            return
        for record in me.tiers:
            tier = record.tier
            if record.is_usable:
                self._limits.pop(tier, None)
            elif tier in self._limits or record.reason.startswith(SLOW):
                bar_ms = dict(record.evidence).get("bar_ms")
                then_s = bar_ms / 1000 if isinstance(bar_ms, float) else 0.0
                now_s = self._bar_s(tier_map, tier, now)
                self._limits[tier] = max(self._limits.get(tier, 0.0), then_s, now_s)

    def _refusal(self, slow: Slow, tier_map: TierMap) -> str:
        """Why a slow tier has to stay in service; empty if it may be taken out."""
        if not self._settings.eject:
            return "slowness.eject is off"
        if not slow.may_act:
            return "one peer alone cannot tell which of the two is slow"
        return refusal_of_slow(tier_map, TierRef(self._node, slow.tier))

    def proposals(self, tier_map: TierMap) -> list[Proposal]:
        """Propose `TierFailed` for each slow tier that the last `tick` chose to take out."""
        me = tier_map.member(self._node)
        if me is None:
            return []
        return [self._proposal(s, me.tier(s.tier).generation) for s in self._wanted.values()]

    def _proposal(self, slow: Slow, generation: int) -> Proposal:
        command = TierFailed(
            id="",
            by=self._node,
            ref=TierRef(self._node, slow.tier),
            generation=generation,
            reason=brief(SLOW + slow.text),
            evidence=slow.evidence,
        )
        return Proposal(str(command.ref), ("slow", generation), command)

    def too_slow(self, tier: Tier, took_s: float) -> str:
        """Why a successful probe was too slow to count, in words; empty if it counts."""
        limit_s = self._limits.get(tier)
        if limit_s is None or took_s <= limit_s:
            return ""
        return f"{SLOW}it took {took_s * 1000:.1f} ms, the limit is {limit_s * 1000:.1f} ms"

    # --- who is slow ----------------------------------------------------------------------------

    def judge(self, tier_map: TierMap, now: float) -> list[Slow]:
        """Return a finding for each tier of this node that has long been slower than its peers.

        If both reads and writes are too slow, the finding is about those that exceed their
        threshold more.
        """
        self._forget(tier_map)
        found: list[Slow] = []
        for tier in TIERS:
            works = [self._judge_work(tier_map, tier, at, now) for at in range(len(WORK))]
            if slow := [work for work in works if work is not None]:
                found += sorted(slow, key=lambda s: s.mine.p95_s / s.bar_s)[-1:]
        return found

    def _bar_s(self, tier_map: TierMap, tier: Tier, now: float) -> float:
        """Return the latency threshold for probes of a tier that was taken out as slow.

        The threshold is based on the slower of the peers' reads and writes.
        """
        paces = (self._peer_latencies(tier_map, tier, at, now) for at in range(len(WORK)))
        return self._bar(max((median(theirs) for theirs in paces if theirs), default=0.0))

    def _judge_work(self, tier_map: TierMap, tier: Tier, at: int, now: float) -> Slow | None:
        """Return a finding if a tier's latency has exceeded the threshold for `sustain_s`.

        ``at`` selects reads or writes, as an index into WORK.
        """
        work = WORK[at]
        mine = self._pace(tier_map, self._node, tier, at, now)
        may_be_slow = mine is not None and mine.p95_s > self._settings.floor_s
        theirs = self._peer_latencies(tier_map, tier, at, now) if may_be_slow else []
        bar_s = self._bar(median(theirs)) if theirs else float("inf")
        if mine is None or mine.p95_s <= bar_s:
            self._above_since.pop((tier, work), None)
            return None
        since = self._above_since.setdefault((tier, work), now)
        if now - since < self._settings.sustain_s:
            return None
        return Slow(tier, work, mine, median(theirs), len(theirs), bar_s)

    def _bar(self, peers_s: float) -> float:
        """Return the latency above which a tier is slow, given the median of its peers."""
        return max(self._settings.floor_s, self._settings.factor * peers_s)

    def _peer_latencies(self, tier_map: TierMap, tier: Tier, at: int, now: float) -> list[float]:
        """Return this tier's p95 latency on each other member that has a usable measurement."""
        others = (m.id for m in tier_map.members if m.id != self._node)
        paces = (self._pace(tier_map, node, tier, at, now) for node in others)
        return [pace.p95_s for pace in paces if pace is not None]

    def _pace(self, tier_map: TierMap, node: str, tier: Tier, at: int, now: float) -> Pace | None:
        """Return a member's read or write latency for one tier, if it is fit for comparison.

        Return None if the tier is out of service or nearly idle, or the measurement is outdated.
        """
        measured = self._measurements.get((node, tier))
        member = tier_map.member(node)
        if measured is None or member is None or member.state is not NodeState.UP:
            return None
        if measured.incarnation != member.incarnation or now - measured.at > FRESH_S:
            return None
        pace = measured.paces[at]
        is_in_use = member.tier(tier).is_usable and pace.operations >= self._settings.samples
        return pace if is_in_use else None

    def _forget(self, tier_map: TierMap) -> None:
        """Drop the measurements of nodes that the map no longer lists."""
        known = {m.id for m in tier_map.members}
        if any(node not in known for node, _ in self._measurements):
            self._measurements = {
                key: measured for key, measured in self._measurements.items() if key[0] in known
            }
